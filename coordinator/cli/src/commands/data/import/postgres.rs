//! Streams a PostgreSQL table or view from one read-only snapshot.
//!
//! No message contains the URL, because it may hold a password.

use super::field::EntryField;
use super::reader::ImportInputError;
use super::table::{Record, Schema, TabularInput};
use crate::output::error::CommandError;
use atoll_common::{PostgresTls, TrustRoots};
use atoll_proto::error_chain;
use futures::StreamExt;
use postgres_protocol::escape::escape_identifier;
use std::time::Duration;
use std::{env, io};
use tokio::runtime::Handle;
use tokio_postgres::config::SslMode;
use tokio_postgres::{Client, Config};

const CONNECT_TIMEOUT: Duration = Duration::from_secs(15);
/// The types that are read as text. An array becomes a JSON array without a cast.
const EXTENSION_VECTOR_TYPES: [&str; 3] = ["vector", "halfvec", "ruvector"];
const ARRAY_VECTOR_TYPES: [&str; 2] = ["_float4", "_float8"];

const BEGIN: &str = "begin isolation level repeatable read read only;
    set local statement_timeout = 0;
    set local extra_float_digits = 3;
    set local timezone = 'UTC'";
/// PostgreSQL may choose a RuVector index to count a table's rows, and that scan returns none.
const AVOID_RUVECTOR_INDEXES: &str = "select set_config(name, 'off', true)
    from pg_extension, unnest(array['enable_indexscan', 'enable_indexonlyscan', 'enable_bitmapscan']) as name
    where extname = 'ruvector'";
const FIND_TABLE: &str = "select oid, oid::regclass::text, relname::text, relnamespace::regnamespace::text
    from pg_class where oid = to_regclass($1::text)";
/// Omits `tsvector` columns, which are derived from the text.
const LIST_COLUMNS: &str = "select a.attname::text, t.typname::text,
        exists (select from pg_constraint c
            where c.conrelid = a.attrelid and c.contype = 'p' and a.attnum = any (c.conkey))
    from pg_attribute a join pg_type t on t.oid = a.atttypid
    where a.attrelid = $1 and a.attnum > 0 and not a.attisdropped and t.typname <> 'tsvector'
    order by a.attnum";

/// The layout of langchain-postgres's `PGVector`, after the join with its collection table.
const PGVECTOR_LAYOUT: &[(EntryField, &str)] = &[
    (EntryField::Namespace, "collection"),
    (EntryField::Key, "id"),
    (EntryField::Value, "document"),
    (EntryField::Vector, "embedding"),
    (EntryField::Metadata, "cmetadata"),
];
/// The layout of langchain-postgres's `PGVectorStore`.
const PGVECTOR_STORE_LAYOUT: &[(EntryField, &str)] = &[
    (EntryField::Key, "langchain_id"),
    (EntryField::Value, "content"),
    (EntryField::Vector, "embedding"),
    (EntryField::Metadata, "langchain_metadata"),
];

/// Returns whether a URL scheme denotes PostgreSQL, with or without an SQLAlchemy driver name.
pub(super) fn is_postgres_scheme(scheme: &str) -> bool {
    matches!(scheme.split('+').next(), Some("postgres" | "postgresql"))
}

/// Starts to read `table`. `address` is the URL after `://`.
///
/// The rows must be consumed on a blocking thread, while the runtime drives the connection.
pub(super) async fn open(address: &str, table: &str) -> Result<TabularInput, CommandError> {
    let client = connect(address).await?;
    let failed = |error: tokio_postgres::Error| {
        CommandError::Failed(format!("failed to read table {table}: {}", error_chain(&error)))
    };

    client.batch_execute(BEGIN).await.map_err(failed)?;
    client.batch_execute(AVOID_RUVECTOR_INDEXES).await.map_err(failed)?;
    let Some((schema, query)) = plan_query(&client, table).await.map_err(failed)? else {
        return Err(CommandError::Failed(format!(
            "the source database has no table {table}; pass --table as SCHEMA.TABLE, with double quotes around \
             names that have capital letters or hyphens"
        )));
    };

    let count_query = format!("select count(*) from ({query}) source_row");
    let count: i64 = client.query_one(count_query.as_str(), &[]).await.map_err(failed)?.get(0);

    let row_query = format!("select to_json(source_row.*)::text from ({query}) source_row");
    let mut rows = Box::pin(client.query_raw(row_query.as_str(), Vec::<String>::new()).await.map_err(failed)?);
    let runtime = Handle::current();
    let records = (1_u64..).map_while(move |position| {
        // The connection stays open for as long as its client exists.
        let _client = &client;
        let record = match runtime.block_on(rows.next())? {
            Ok(row) => Ok(Record::from_json(position, row.get::<_, &str>(0).as_bytes())),
            Err(error) => {
                Err(ImportInputError::ReadRow { row: position, source: io::Error::other(error_chain(&error)) })
            }
        };
        Some(record)
    });

    Ok(TabularInput { schema, rows: u64::try_from(count).ok(), records: Box::new(records) })
}

/// Returns a table's columns and the query that selects them, or `None` if it does not exist.
async fn plan_query(client: &Client, table: &str) -> Result<Option<(Schema, String)>, tokio_postgres::Error> {
    let Some(found) = client.query_opt(FIND_TABLE, &[&table]).await? else {
        return Ok(None);
    };
    let oid: u32 = found.get(0);
    let quoted_table: &str = found.get(1);
    let table_name: &str = found.get(2);
    let quoted_schema: &str = found.get(3);

    let mut schema = Schema::default();
    let mut expressions = Vec::new();
    for column in client.query(LIST_COLUMNS, &[&oid]).await? {
        let name: String = column.get(0);
        let type_name: &str = column.get(1);
        let is_key: bool = column.get(2);

        let is_extension_type = EXTENSION_VECTOR_TYPES.contains(&type_name);
        expressions.push(escape_identifier(&name) + if is_extension_type { "::text" } else { "" });
        if is_extension_type || ARRAY_VECTOR_TYPES.contains(&type_name) {
            schema.vector_columns.push(name.clone());
        }
        if is_key {
            schema.primary_key.push(name.clone());
        }
        schema.columns.push(name);
    }

    let has = |name: &str| schema.columns.iter().any(|column| column == name);
    if table_name == "langchain_pg_embedding" && has("collection_id") {
        // Tables from before langchain-postgres have `custom_id` and `uuid` instead of `id`.
        let id = if has("id") { "e.id" } else { "coalesce(e.custom_id, e.uuid::text)" };
        let query = format!(
            "select c.name as collection, {id} as id, e.document, e.embedding::text, e.cmetadata
            from {quoted_table} e left join {quoted_schema}.langchain_pg_collection c on c.uuid = e.collection_id"
        );
        let columns = PGVECTOR_LAYOUT.iter().map(|(_, name)| (*name).to_owned()).collect();
        return Ok(Some((Schema { columns, langchain_layout: PGVECTOR_LAYOUT, ..Schema::default() }, query)));
    }

    if has("langchain_id") && has("content") && has("embedding") {
        schema.langchain_layout = PGVECTOR_STORE_LAYOUT;
    }

    Ok(Some((schema, format!("select {} from {quoted_table}", expressions.join(", ")))))
}

/// A parsed URL. The driver rejects `sslrootcert` and most values of `sslmode`, so they are apart.
struct Address {
    config: Config,
    ssl_mode: Option<String>,
    ssl_root_cert: Option<String>,
}

fn parse_address(address: &str) -> Result<Address, CommandError> {
    // The driver's error could quote a part of the password.
    let invalid = || {
        let message = "the PostgreSQL URL is invalid or has an unsupported parameter; percent-encode special \
            characters, or pass the password in PGPASSWORD";
        CommandError::Usage(message.to_owned())
    };

    if address.matches('@').count() > 1 {
        return Err(invalid());
    }

    let (base, query) = address.rsplit_once('?').filter(|(_, query)| !query.contains('@')).unwrap_or((address, ""));
    let mut ssl_mode = None;
    let mut ssl_root_cert = None;
    let mut others = Vec::new();
    for parameter in query.split('&') {
        match parameter.split_once('=') {
            Some(("sslmode", mode)) => ssl_mode = Some(mode.to_owned()),
            Some(("sslrootcert", file)) => ssl_root_cert = Some(file.replace("%2F", "/")),
            Some(_) | None => others.push(parameter),
        }
    }

    let url = format!("postgresql://{base}?{}", others.join("&"));
    let config = url.trim_end_matches('?').parse::<Config>().map_err(|_| invalid())?;
    Ok(Address { config, ssl_mode, ssl_root_cert })
}

/// Connects like libpq, except that TLS always verifies the server's certificate and host name.
async fn connect(address: &str) -> Result<Client, CommandError> {
    let Address { mut config, ssl_mode, ssl_root_cert } = parse_address(address)?;

    if config.get_user().is_none()
        && let Ok(user) = env::var("PGUSER")
    {
        config.user(user);
    }
    if config.get_password().is_none()
        && let Ok(password) = env::var("PGPASSWORD")
    {
        config.password(password);
    }
    if config.get_connect_timeout().is_none() {
        config.connect_timeout(CONNECT_TIMEOUT);
    }

    let roots = match ssl_root_cert.or_else(|| env::var("PGSSLROOTCERT").ok()) {
        Some(file) if file != "system" => TrustRoots::File(file.into()),
        Some(_) | None => TrustRoots::System,
    };
    let modes: &[SslMode] = match ssl_mode.or_else(|| env::var("PGSSLMODE").ok()).as_deref() {
        Some("disable") => &[SslMode::Disable],
        None | Some("allow" | "prefer") => &[SslMode::Require, SslMode::Disable],
        Some("require" | "verify-ca" | "verify-full") => &[SslMode::Require],
        Some(_) => {
            return Err(CommandError::Usage("sslmode must be disable, prefer, require or verify-full".to_owned()));
        }
    };

    let mut failures = Vec::new();
    for mode in modes {
        let (label, tls) = if *mode == SslMode::Disable {
            ("without TLS", Ok(PostgresTls::off()))
        } else {
            ("with TLS", PostgresTls::with_roots(roots.clone(), "sslrootcert"))
        };
        let reason = match tls {
            Err(error) => error_chain(&error),
            Ok(tls) => match config.ssl_mode(*mode).connect(tls).await {
                Ok((client, connection)) => {
                    tokio::spawn(connection);
                    return Ok(client);
                }
                Err(error) => error_chain(&error),
            },
        };
        failures.push(format!("{label}: {reason}"));
    }

    Err(CommandError::Failed(format!(
        "failed to connect to the source database ({}); check the URL and PGPASSWORD, and pass a private CA as \
         sslrootcert=FILE",
        failures.join("; ")
    )))
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;

    #[test]
    fn tls_parameters_are_separated_from_the_url() {
        let address = parse_address("u:p?w@h/db?sslmode=verify-full&application_name=a&sslrootcert=/ca.pem").unwrap();
        assert_eq!(address.ssl_mode.as_deref(), Some("verify-full"));
        assert_eq!(address.ssl_root_cert.as_deref(), Some("/ca.pem"));
        assert_eq!(address.config.get_password(), Some(&b"p?w"[..]));
        assert_eq!(address.config.get_application_name(), Some("a"));
    }

    #[test]
    fn invalid_url_is_not_quoted() {
        for address in ["u:a@secret@h/db", "h/db?password=a&secret=b"] {
            assert!(!parse_address(address).err().unwrap().to_string().contains("secret"));
        }
    }
}
