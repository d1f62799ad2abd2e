//! Enforces the PostgreSQL settings that durability, fencing and promotion depend on.
//!
//! `required.rs` lists the settings. [`Enforcer::prepare_start`] pins them before each start, and
//! [`monitor()`] checks their effective values while the server runs. The protocol is described
//! under "Required settings" in `docs/failover.md`.

mod effective;
mod files;
mod monitor;
mod primary_limits;
mod required;

pub use monitor::monitor;

use crate::issues::{Check, IssueLog};
use crate::pg::account::Account;
use crate::pg::find::Install;
use crate::pg::layout::Layout;
use atoll_proto::chain;
use atoll_proto::issue::IssueKind;
use required::Required;

/// The managed server whose settings are enforced.
#[derive(Debug, Clone)]
pub struct Enforcer {
    /// The server's files.
    pub layout: Layout,
    /// The server's binaries.
    pub install: Install,
    /// The user that runs the server, if it is not the agent's user.
    pub account: Option<Account>,
    /// The agent's `postgres.fsync` setting.
    pub fsync: bool,
}

impl Enforcer {
    /// Removes overrides from the configuration files, and returns the `name=value` pairs that the
    /// server must get on its command line.
    ///
    /// A failure is logged and does not prevent the start. [`monitor()`] then finds the override.
    pub async fn prepare_start(&self, issues: &IssueLog) -> Vec<String> {
        let required = self.required();
        match self.correct_files(&required, files::Reload::NotRunning) {
            Ok(corrections) => corrections.removed.into_iter().for_each(|issue| issues.record_correction(issue)),
            Err(error) => tracing::error!(error = chain(&error), "failed to correct PostgreSQL's configuration files"),
        }
        let mut arguments: Vec<String> =
            required.iter().filter_map(|setting| Some(format!("{}={}", setting.name, setting.value?))).collect();
        let mut raised = Vec::new();
        for limit in self.limits_below_primary().await {
            arguments.push(format!("{}={}", limit.name, limit.primary));
            let name = limit.name.to_owned();
            raised.push(IssueKind::SettingRaised { name, configured: limit.configured, effective: limit.primary });
        }
        issues.set(Check::Startup, raised);
        arguments
    }

    fn required(&self) -> Vec<Required> {
        required::list(self.fsync, self.layout.replica_settings().exists(), self.install.major)
    }
}
