//! Adds the key in `cluster.first_key_file` to a catalog that has no API keys.

use super::token::NewApiKey;
use crate::config::{Config, ConfigError};
use atoll_core::catalog::{ApiKey, CatalogCommand, CommandOutcome};
use atoll_proto::api::api_key::KeyAccess;
use atoll_proto::api::key_scope::KeyNamespaces;
use atoll_raft::CatalogNode;
use jiff::Timestamp;
use std::time::Duration;
use tokio::time::{Instant, sleep};

const KEY_NAME: &str = "first key";
const PROPOSE_TIMEOUT: Duration = Duration::from_secs(5);
const RETRY_DELAY: Duration = Duration::from_millis(500);

/// The admin key that the operator has supplied for a new cluster.
pub(crate) struct FirstKey(NewApiKey);

impl FirstKey {
    /// Reads the key. Returns `None` if none is configured.
    pub(crate) fn load(config: &Config) -> Result<Option<Self>, ConfigError> {
        let Some(text) = config.first_key()? else { return Ok(None) };

        let key = NewApiKey::parse(text).ok_or_else(|| ConfigError::InvalidValue {
            key: "cluster.first_key_file",
            detail:
                "the key is malformed; generate one with: echo atoll_$(openssl rand -hex 6)_$(openssl rand -hex 32)"
                    .to_owned(),
        })?;
        Ok(Some(Self(key)))
    }

    /// Proposes the key until the catalog has any key. The catalog rejects the proposal if it already has
    /// one, so a revoked key does not return while another exists.
    pub(crate) async fn add_unless_keys_exist(&self, node: &CatalogNode) {
        let id = self.0.id;
        let key = ApiKey {
            name: KEY_NAME.to_owned(),
            access: KeyAccess::Admin,
            namespaces: KeyNamespaces::default(),
            digest: self.0.digest(),
            created_s: Timestamp::now().as_second(),
            expires_s: None,
            rate_limit: None,
        };

        while node.routing_table().catalog.keys.is_empty() {
            let command = CatalogCommand::CreateKey { caller: None, id, key: key.clone() };
            match node.propose(command, Instant::now() + PROPOSE_TIMEOUT).await {
                Ok(committed) if matches!(committed.outcome, CommandOutcome::Done) => {
                    tracing::info!(%id, "added the API key in cluster.first_key_file");
                }
                // Another coordinator has added a key first.
                Ok(_) => {}
                Err(error) => tracing::debug!(%error, "failed to add the first API key; will retry"),
            }

            sleep(RETRY_DELAY).await;
        }
    }
}
