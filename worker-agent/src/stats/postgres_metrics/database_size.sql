select pg_database_size(current_database())::float8 as postgres_database_bytes
