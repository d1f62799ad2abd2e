//! Finds the reason why a subscription fails. PostgreSQL writes that only to the server's log.

use crate::postgres::session::PgSession;
use atoll_proto::internal::moves::MoveSpec;
use std::collections::HashSet;

/// The starts of the warnings that a launcher logs if it cannot start a subscription's worker.
const NO_WORKER_WARNINGS: [&str; 2] = ["out of logical replication worker slots", "out of background worker slots"];

/// Returns PostgreSQL's latest error about the move's subscription. Returns `None` if there is none,
/// or if the agent may not read the log.
pub async fn last_error(session: &PgSession, spec: &MoveSpec) -> Option<String> {
    let row = session.query_one("read its log", include_str!("log_tail.sql"), &[]).await.ok()?;
    let tail: Vec<u8> = row.get::<_, Option<Vec<u8>>>(0)?;
    find_last_error(&String::from_utf8_lossy(&tail), &spec.replication_name())
}

/// Searches a log whose `log_line_prefix` contains `[%p]`, as the default does. Each worker names its
/// subscription when it starts. Lines of `DETAIL` are skipped, because they can quote rows.
fn find_last_error(log: &str, subscription: &str) -> Option<String> {
    let start_message = format!("worker for subscription \"{subscription}\"");
    let mut worker_pids = HashSet::new();
    let mut last_error = None;

    for line in log.lines() {
        let Some((pid, rest)) = line.split_once('[').and_then(|(_, rest)| rest.split_once(']')) else { continue };
        let message_at = |level: &str| rest.split_once(level).map(|(_, message)| message.trim());

        if rest.contains(&start_message) {
            worker_pids.insert(pid);
        }
        let error = message_at("ERROR:").filter(|_| worker_pids.contains(pid));
        let warning =
            message_at("WARNING:").filter(|text| NO_WORKER_WARNINGS.iter().any(|start| text.starts_with(start)));
        last_error = error.or(warning).or(last_error);
    }
    last_error.map(str::to_owned)
}

#[cfg(test)]
mod tests {
    use super::*;

    const LOG: &str = "\
        12:00 UTC [7] LOG:  logical replication table synchronization worker for subscription \"m_1\", table \"c\" has started
        12:00 UTC [7] ERROR:  could not create replication slot \"s\": ERROR:  all replication slots are in use
        12:00 UTC [7] DETAIL:  Key (key)=(private) already exists.
        12:00 UTC [8] LOG:  logical replication apply worker for subscription \"m_12\" has started
        12:00 UTC [8] ERROR:  could not connect to the publisher
        12:00 UTC [9] psql ERROR:  division by zero";

    #[test]
    fn only_errors_of_the_subscriptions_own_workers_are_found() {
        let no_slot = "could not create replication slot \"s\": ERROR:  all replication slots are in use";
        assert_eq!(find_last_error(LOG, "m_1").as_deref(), Some(no_slot));
        assert_eq!(find_last_error(LOG, "m_12").as_deref(), Some("could not connect to the publisher"));
        assert_eq!(find_last_error(LOG, "m_2"), None);
    }
}
