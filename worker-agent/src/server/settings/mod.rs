//! Enforces the PostgreSQL settings that durability, fencing (cutting a standby off from further
//! WAL) and promotion depend on.
//!
//! `required.rs` lists the settings. [`SettingsEnforcer::prepare_start`] pins them before each
//! start, and `replication::settings_monitor` checks their effective values while the server runs.
//! See `docs/explanation/failover.md` for the protocol. [`conf`] generates the managed server's
//! configuration files.

pub mod conf;
pub(crate) mod effective;
pub(crate) mod files;
mod primary_limits;
mod required;

use crate::server::account::ServerAccount;
use crate::server::install::find::PostgresInstall;
use crate::server::layout::ServerLayout;
use crate::state::issues::{IssueLog, IssueSource};
use atoll_proto::error_chain;
use atoll_proto::internal::server_issue::IssueKind;
use required::RequiredSetting;

/// Enforces the required settings of one managed server.
#[derive(Debug, Clone)]
pub struct SettingsEnforcer {
    pub layout: ServerLayout,
    pub install: PostgresInstall,
    /// The user that runs the server, if it is not the agent's user.
    pub account: Option<ServerAccount>,
    /// The agent's `postgres.fsync` setting.
    pub fsync: bool,
}

impl SettingsEnforcer {
    /// Removes overrides from the configuration files, and returns the `name=value` pairs that the
    /// server must get on its command line.
    ///
    /// A failure is logged and does not prevent the start. The monitor then finds the override.
    pub async fn prepare_start(&self, issues: &IssueLog) -> Vec<String> {
        let required = self.required();
        match self.correct_files(&required, files::ReloadMode::NotRunning) {
            Ok(corrections) => corrections.removed.into_iter().for_each(|issue| issues.record_correction(issue)),
            Err(error) => {
                tracing::error!(error = error_chain(&error), "failed to correct PostgreSQL's configuration files")
            }
        }

        let mut arguments: Vec<String> =
            required.iter().filter_map(|setting| Some(format!("{}={}", setting.name, setting.value?))).collect();
        let mut raised = Vec::new();
        for limit in self.limits_below_primary().await {
            arguments.push(format!("{}={}", limit.name, limit.primary));
            let name = limit.name.to_owned();
            raised.push(IssueKind::SettingRaised { name, configured: limit.configured, effective: limit.primary });
        }

        issues.set(IssueSource::Startup, raised);
        arguments
    }

    pub(crate) fn required(&self) -> Vec<RequiredSetting> {
        required::list(self.fsync, self.layout.replica_settings_file().exists(), self.install.major)
    }
}
