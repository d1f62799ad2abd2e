//! Limits that must be at least as high on a standby as on its primary. Otherwise PostgreSQL pauses
//! WAL replay and then refuses to start ("insufficient parameter settings").
//!
//! A standby's control file records the primary's values, so the primary need not be reachable.

use super::SettingsEnforcer;
use crate::server::install::environment::clean_environment;
use futures::future::join_all;
use std::process::Stdio;
use std::time::Duration;

const COMMAND_TIMEOUT: Duration = Duration::from_secs(10);

/// Each setting, and its label in the output of `pg_controldata`.
const LIMITS: [(&str, &str); 5] = [
    ("max_connections", "max_connections setting:"),
    ("max_worker_processes", "max_worker_processes setting:"),
    ("max_wal_senders", "max_wal_senders setting:"),
    ("max_prepared_transactions", "max_prepared_xacts setting:"),
    ("max_locks_per_transaction", "max_locks_per_xact setting:"),
];

/// A limit whose configured value is lower than the primary's.
#[derive(Debug)]
pub(super) struct LimitBelowPrimary {
    pub(super) name: &'static str,
    pub(super) configured: u32,
    pub(super) primary: u32,
}

impl SettingsEnforcer {
    /// Returns each limit's name and the primary's value. The list is empty if the server is not a
    /// standby, or if its control file is unreadable.
    pub(crate) async fn primary_limits(&self) -> Vec<(&'static str, u32)> {
        if !self.layout.standby_signal().exists() {
            return Vec::new();
        }

        let control = self.output_of("pg_controldata", &[]).await.unwrap_or_default();
        let value = |label: &str| control.lines().find_map(|line| line.strip_prefix(label)?.trim().parse().ok());
        LIMITS.into_iter().filter_map(|(name, label)| Some((name, value(label)?))).collect()
    }

    /// Returns the limits that a standby would start with too low a value for.
    pub(super) async fn limits_below_primary(&self) -> Vec<LimitBelowPrimary> {
        let compared = self.primary_limits().await.into_iter().map(async |(name, primary)| {
            let configured = self.output_of("postgres", &["-C", name]).await?.trim().parse().ok()?;
            (configured < primary).then_some(LimitBelowPrimary { name, configured, primary })
        });
        join_all(compared).await.into_iter().flatten().collect()
    }

    /// Runs a PostgreSQL binary on the data directory. Returns its standard output, or `None` if it
    /// fails or times out.
    async fn output_of(&self, binary: &str, arguments: &[&str]) -> Option<String> {
        let mut command = std::process::Command::new(self.install.bin.join(binary));
        command.args(arguments).arg("-D").arg(self.layout.data_dir()).stdin(Stdio::null());
        clean_environment(&mut command);
        if let Some(account) = &self.account {
            account.apply_to(&mut command);
        }

        let running = tokio::process::Command::from(command).kill_on_drop(true).output();
        let output = tokio::time::timeout(COMMAND_TIMEOUT, running).await.ok()?.ok()?;
        output.status.success().then(|| String::from_utf8_lossy(&output.stdout).into_owned())
    }
}
