//! All statements that run in the source database.

mod connection;
mod pager;
mod slot;
mod table;

pub(super) use connection::{Connection, WalPosition};
pub(super) use pager::Pager;
pub(super) use slot::Slot;
pub(super) use table::SourceTable;

use super::error::FollowError;
use atoll_proto::{Lsn, error_chain};
use tokio_postgres::error::SqlState;

impl From<tokio_postgres::Error> for FollowError {
    /// Only a missing privilege is fatal. The next session finds the cause of any other lasting error
    /// when it checks the table and the slot.
    fn from(error: tokio_postgres::Error) -> Self {
        let Some(server_error) = error.as_db_error() else {
            return Self::transient(format!("the connection to the source failed: {}", error_chain(&error)));
        };

        let mut message = format!("the source database reported: {}", server_error.message());
        for addition in [server_error.detail(), server_error.hint()].into_iter().flatten() {
            message.push_str(&format!(" ({addition})"));
        }

        if *server_error.code() == SqlState::INSUFFICIENT_PRIVILEGE {
            return Self::fatal(format!(
                "{message}; the user must be able to read all rows, and to follow the table it must also own it, \
                 and have REPLICATION and the database's CREATE privilege"
            ));
        }
        Self::transient(message)
    }
}

fn parse_lsn(text: &str) -> Result<Lsn, FollowError> {
    text.parse().map_err(|_| FollowError::fatal(format!("the source returned the invalid LSN {text}")))
}
