//! Values that statements are given.

use tokio_postgres::types::{PgLsn, ToSql, Type};

/// A value whose type is known here. To ask the server for the types that a statement takes would be another round trip: moves consist of many
/// small statements, and writers wait for some of them.
pub trait Parameter: ToSql + Sync {
    /// As PostgreSQL calls it.
    fn sql_type(&self) -> Type;
}

macro_rules! parameters {
    ($($value:ty => $sql_type:ident,)*) => {
        $(impl Parameter for $value {
            fn sql_type(&self) -> Type {
                Type::$sql_type
            }
        })*
    };
}

parameters! {
    i32 => INT4,
    i64 => INT8,
    f64 => FLOAT8,
    PgLsn => PG_LSN,
    &str => TEXT,
    String => TEXT,
    Option<&str> => TEXT,
    &[i32] => INT4_ARRAY,
    Vec<i32> => INT4_ARRAY,
    Vec<i64> => INT8_ARRAY,
    Vec<&str> => TEXT_ARRAY,
    Vec<Option<&str>> => TEXT_ARRAY,
    &[String] => TEXT_ARRAY,
    Vec<String> => TEXT_ARRAY,
}
