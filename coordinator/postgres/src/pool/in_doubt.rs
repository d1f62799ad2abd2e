//! Detects commits whose wait for synchronous replication was cancelled.
//!
//! PostgreSQL commits locally before it waits for its standbys. If a cancel request or a shutdown
//! interrupts the wait, `COMMIT` succeeds with only a warning, and the write must not be
//! acknowledged. tokio-postgres delivers warnings only to the task that drives the connection, so
//! that task sets a flag. The warning precedes the commit's response, so the flag is set in time.

use atoll_proto::error_chain;
use deadpool_postgres::ClientWrapper;
use std::future::poll_fn;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use tokio_postgres::error::{DbError, Severity};
use tokio_postgres::tls::MakeTlsConnect;
use tokio_postgres::{AsyncMessage, Config, Error, Socket};

/// The PostgreSQL function that raises the warning. Unlike the message, its name is not localized.
const SYNC_REP_WAIT_ROUTINE: &str = "SyncRepWaitForLSN";

/// Records that a commit on one connection is in doubt. Clones share the flag.
#[derive(Debug, Clone, Default)]
pub(crate) struct InDoubtFlag(Arc<AtomicBool>);

impl InDoubtFlag {
    /// Returns true if a wait for synchronous replication was ever cancelled on this connection.
    pub(super) fn is_set(&self) -> bool {
        self.0.load(Ordering::Acquire)
    }

    fn observe(&self, notice: &DbError) {
        if is_cancelled_sync_wait(notice.parsed_severity(), notice.routine(), notice.message()) {
            self.0.store(true, Ordering::Release);
        }
    }
}

fn is_cancelled_sync_wait(severity: Option<Severity>, routine: Option<&str>, message: &str) -> bool {
    severity == Some(Severity::Warning)
        && (routine == Some(SYNC_REP_WAIT_ROUTINE) || message.contains("wait for synchronous replication"))
}

/// A client whose connection task monitors the server's warnings.
pub(crate) struct MonitoredClient {
    pub(crate) client: ClientWrapper,
    pub(crate) in_doubt_flag: InDoubtFlag,
    /// True if the server was a standby at connection time.
    pub(crate) is_standby: bool,
    /// The server's major version, or 0 if it reported none.
    pub(crate) major_version: u32,
}

/// Connects and spawns the task that drives the connection and monitors its warnings.
pub(super) async fn connect<T>(config: &Config, tls: T) -> Result<MonitoredClient, Error>
where
    T: MakeTlsConnect<Socket>,
    T::Stream: Send + 'static,
{
    // Boxed, because this large and rarely used future would enlarge that of every read and write.
    let (client, mut connection) = Box::pin(config.connect(tls)).await?;

    let is_standby = connection.parameter("in_hot_standby") == Some("on");
    let version =
        connection.parameter("server_version").and_then(|text| text.split(|c: char| !c.is_ascii_digit()).next());
    let major_version = version.and_then(|major| major.parse().ok()).unwrap_or(0);

    let in_doubt_flag = InDoubtFlag::default();
    let task_flag = in_doubt_flag.clone();
    // A connection error also fails the pending statement, so the task only logs it.
    let task = tokio::spawn(async move {
        while let Some(message) = poll_fn(|context| connection.poll_message(context)).await {
            match message {
                Ok(AsyncMessage::Notice(notice)) => task_flag.observe(&notice),
                Ok(_) => {}
                Err(error) => {
                    tracing::debug!(error = error_chain(&error), "lost a connection to a worker");
                    return;
                }
            }
        }
    });

    Ok(MonitoredClient { client: ClientWrapper::new(client, task), in_doubt_flag, is_standby, major_version })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn cancelled_sync_wait_is_detected_in_any_locale() {
        let english = "canceling wait for synchronous replication due to user request";
        let german = "Warten auf synchrone Replikation wird storniert";
        let warning = Some(Severity::Warning);
        assert!(is_cancelled_sync_wait(warning, Some(SYNC_REP_WAIT_ROUTINE), german));
        assert!(is_cancelled_sync_wait(warning, None, english), "the message is matched if the routine is omitted");
        assert!(!is_cancelled_sync_wait(warning, Some("CheckMyDatabase"), "database has a collation version mismatch"));
        assert!(!is_cancelled_sync_wait(Some(Severity::Notice), Some(SYNC_REP_WAIT_ROUTINE), english));
    }
}
