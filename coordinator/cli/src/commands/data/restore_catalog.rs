//! Restores the parts of the catalog in a backup's header: dedicated namespaces, aliases, the rebalancing
//! policy, API keys and SQL logins. Nothing that the cluster already has is changed.

use crate::commands::admin::moves::poll_until_terminal;
use crate::output::error::CommandError;
use crate::output::print_stderr;
use atoll_client::Client;
use atoll_proto::Namespace;
use atoll_proto::api::admin::ShardList;
use atoll_proto::api::backup::{BackupCatalog, RestoreCredentialsResponse};
use atoll_proto::api::moves::{DEFAULT_MAX_WRITE_PAUSE_MS, MoveInfo, MovePhase, NewShardRequest, SpreadRequest};
use atoll_proto::api::rebalance::{RebalancePolicy, RebalancePolicyInfo};
use indicatif::ProgressBar;

const POLICY_PATH: &str = "/v1/admin/rebalance/policy";

/// Restores a backup's catalog, and collects what it leaves out.
pub(super) struct CatalogRestore<'a> {
    client: &'a Client,
    saved: BackupCatalog,
    /// A description of each part that was not restored, with the reason.
    left_out: Vec<String>,
}

impl<'a> CatalogRestore<'a> {
    pub(super) fn new(client: &'a Client, saved: BackupCatalog) -> Self {
        Self { client, saved, left_out: Vec::new() }
    }

    /// Leaves out everything but the credentials, for a restore of some collections or namespaces.
    pub(super) fn skip_settings(&mut self) {
        let aliases = std::mem::take(&mut self.saved.aliases);
        let namespaces = std::mem::take(&mut self.saved.dedicated_namespaces);
        let policy = self.saved.rebalance_policy.take();

        if !aliases.is_empty() || !namespaces.is_empty() || policy.is_some() {
            let parts = "aliases, dedicated namespaces and the rebalancing policy";
            self.left_out.push(format!("{parts}: only a restore without --collection and --namespace has them"));
        }
    }

    /// Isolates and spreads the namespaces. Call this before the entries are restored, so that the jobs
    /// have nothing to copy.
    pub(super) async fn restore_namespaces(&mut self) -> Result<(), CommandError> {
        if self.saved.dedicated_namespaces.is_empty() {
            return Ok(());
        }
        let ShardList { shards } = self.client.get("/v1/admin/shards").await?.json()?;

        for (namespace, wanted) in &self.saved.dedicated_namespaces {
            let existing = shards.iter().filter(|shard| shard.namespace.as_ref() == Some(namespace)).count();
            let result = match existing {
                0 => dedicate_shards(self.client, namespace, *wanted).await.map_err(|error| error.to_string()),
                _ if existing == *wanted as usize => Ok(()),
                _ => Err(format!("it keeps its {existing} dedicated shard(s)")),
            };
            if let Err(reason) = result {
                self.left_out.push(format!("the {wanted} dedicated shard(s) of namespace {namespace}: {reason}"));
            }
        }
        Ok(())
    }

    /// Restores the remaining parts once the collections exist, and prints what was left out.
    pub(super) async fn finish(mut self, restores_credentials: bool) -> Result<(), CommandError> {
        self.restore_aliases().await?;
        self.restore_policy().await?;
        // This comes last, because the client may have no key for the cluster afterwards.
        self.restore_credentials(restores_credentials).await?;

        for part in &self.left_out {
            print_stderr(format_args!("not restored: {part}"));
        }
        print_stderr("not in any backup: idempotency records, shard splits and shard placement");
        Ok(())
    }

    async fn restore_aliases(&mut self) -> Result<(), CommandError> {
        if self.saved.aliases.is_empty() {
            return Ok(());
        }
        let existing = self.client.list_aliases().await?.aliases;

        for (name, collection) in &self.saved.aliases {
            if let Some(alias) = existing.iter().find(|alias| alias.name == *name) {
                if alias.collection != *collection {
                    let current = &alias.collection;
                    self.left_out.push(format!("alias {name} of {collection}: it keeps pointing to {current}"));
                }
                continue;
            }

            match self.client.put_alias(name, collection).await {
                Ok(_) => {}
                Err(error) if error.is_final() => self.left_out.push(format!("alias {name} of {collection}: {error}")),
                Err(error) => return Err(error.into()),
            }
        }
        Ok(())
    }

    async fn restore_policy(&mut self) -> Result<(), CommandError> {
        let Some(saved) = &self.saved.rebalance_policy else { return Ok(()) };
        let RebalancePolicyInfo { policy: existing, .. } = self.client.get(POLICY_PATH).await?.json()?;

        if existing == RebalancePolicy::default() {
            self.client.put(POLICY_PATH, saved).await?;
        } else if existing != *saved {
            self.left_out.push("the rebalancing policy: the cluster keeps its own".to_owned());
        }
        Ok(())
    }

    async fn restore_credentials(&mut self, is_requested: bool) -> Result<(), CommandError> {
        let reason = match &self.saved.credentials {
            Some(credentials) if is_requested => {
                let response = self.client.post("/v1/admin/backup/credentials", credentials).await?;
                self.left_out.extend(response.json::<RestoreCredentialsResponse>()?.skipped);
                return Ok(());
            }
            Some(_) => "pass --credentials to restore them",
            None => "the backup was taken without --credentials",
        };

        for (kind, names) in [("API keys", &self.saved.api_keys), ("SQL logins", &self.saved.sql_logins)] {
            if !names.is_empty() {
                self.left_out.push(format!("the {kind} {}: {reason}", names.join(", ")));
            }
        }
        Ok(())
    }
}

/// Gives a namespace `shards` shards of its own, and waits for the job.
async fn dedicate_shards(client: &Client, namespace: &Namespace, shards: u32) -> Result<(), CommandError> {
    print_stderr(format_args!("giving namespace {namespace} {shards} dedicated shard(s)"));
    let max_write_pause_ms = DEFAULT_MAX_WRITE_PAUSE_MS;
    let started = match shards {
        1 => client.isolate_namespace(namespace, &NewShardRequest { to: None, max_write_pause_ms }).await?,
        _ => client.spread_namespace(namespace, &SpreadRequest { shards, max_write_pause_ms }).await?,
    };

    let job: MoveInfo = poll_until_terminal(started.id.0, client, &ProgressBar::hidden()).await?.json()?;
    if job.phase != MovePhase::Done {
        return Err(CommandError::Failed(job.error.unwrap_or_else(|| format!("job {} was cancelled", job.id))));
    }
    Ok(())
}
