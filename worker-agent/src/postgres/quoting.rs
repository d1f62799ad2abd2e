//! Quoting that `postgres_protocol::escape` does not provide.

use postgres_protocol::escape::escape_identifier;

/// Returns the quoted, schema-qualified name of a table or an index.
pub fn qualified(schema: &str, name: &str) -> String {
    format!("{}.{}", escape_identifier(schema), escape_identifier(name))
}

/// Quotes a value for a libpq connection string, whose syntax differs from that of SQL literals.
pub fn conninfo_value(value: &str) -> String {
    format!("'{}'", value.replace('\\', "\\\\").replace('\'', "\\'"))
}
