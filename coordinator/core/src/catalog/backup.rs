//! Selects the parts of the catalog that a logical backup has in its header.

use super::Catalog;
use atoll_proto::api::backup::{BackupCatalog, BackupCredentials};
use std::collections::BTreeMap;

impl Catalog {
    /// Returns everything but the collections that clients depend on, and that suits any cluster. Omits the
    /// keys and logins that have expired at the Unix time `now_s`.
    pub fn for_backup(&self, has_credentials: bool, now_s: i64) -> BackupCatalog {
        let mut dedicated_namespaces = BTreeMap::new();
        for namespace in self.layout.resharded.values().filter_map(|shard| shard.range.namespace()) {
            *dedicated_namespaces.entry(namespace.clone()).or_default() += 1;
        }

        let keys: BTreeMap<_, _> = self.keys.iter().filter(|(_, key)| !key.is_expired(now_s)).collect();
        let logins: BTreeMap<_, _> = self.sql_logins.iter().filter(|(_, login)| !login.is_expired(now_s)).collect();
        let credentials = has_credentials
            .then(|| BackupCredentials { api_keys: serde_json::json!(keys), sql_logins: serde_json::json!(logins) });

        BackupCatalog {
            aliases: self.aliases.clone(),
            dedicated_namespaces,
            rebalance_policy: self.schedule.as_ref().map(|schedule| schedule.policy.clone()),
            api_keys: keys.values().map(|key| key.name.clone()).collect(),
            sql_logins: logins.keys().map(ToString::to_string).collect(),
            credentials,
        }
    }
}
