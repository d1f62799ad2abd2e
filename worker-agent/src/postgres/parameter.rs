//! Statement parameters whose PostgreSQL types are known at compile time.

use std::time::SystemTime;
use tokio_postgres::types::{PgLsn, ToSql, Type};

/// A statement parameter that supplies its own PostgreSQL type.
///
/// This saves the round trip that asks the server for a statement's parameter types. A move runs
/// many small statements, and some of them run while writes are paused.
pub trait TypedParameter: ToSql + Sync {
    fn sql_type(&self) -> Type;
}

macro_rules! parameters {
    ($($value:ty => $sql_type:ident,)*) => {
        $(impl TypedParameter for $value {
            fn sql_type(&self) -> Type {
                Type::$sql_type
            }
        })*
    };
}

parameters! {
    bool => BOOL,
    i32 => INT4,
    i64 => INT8,
    f64 => FLOAT8,
    PgLsn => PG_LSN,
    SystemTime => TIMESTAMPTZ,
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
