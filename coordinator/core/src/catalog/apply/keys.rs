//! Applies the commands that create and remove API keys.
//!
//! Invariant: while any key exists, at least one is an unrestricted admin key that never expires,
//! so the clock alone cannot lock operators out. An operator who loses all such keys can create a
//! new one with the cluster secret.

use crate::catalog::api_key::ApiKey;
use crate::catalog::{Catalog, CommandOutcome, CommandRejection};
use atoll_proto::api::api_key::{KeyId, MAX_API_KEYS};

impl Catalog {
    /// Returns the number of keys that count towards [`MAX_API_KEYS`].
    pub fn unexpired_key_count(&self, now_s: i64) -> usize {
        self.keys.values().filter(|key| !key.is_expired(now_s)).count()
    }

    /// Adds a key on behalf of `caller`, which is not checked for the first key. Removes the keys that had expired
    /// when the new one was created.
    pub(super) fn create_key(&mut self, caller: Option<KeyId>, id: KeyId, key: ApiKey) -> CommandOutcome {
        match self.keys.get(&id) {
            // The command was retried.
            Some(existing) if *existing == key => return CommandOutcome::Unchanged,
            Some(_) => return CommandOutcome::Rejected(CommandRejection::KeyTaken { id }),
            None => {}
        }

        if !self.keys.is_empty() && !caller.is_some_and(|caller| self.can_manage_keys(caller)) {
            return CommandOutcome::Rejected(CommandRejection::KeyNotValid);
        }
        if self.keys.is_empty() && !key.is_permanent_admin() {
            return CommandOutcome::Rejected(CommandRejection::FirstKeyNotAdmin);
        }

        let now_s = key.created_s;
        if self.unexpired_key_count(now_s) >= MAX_API_KEYS {
            return CommandOutcome::Rejected(CommandRejection::TooManyKeys);
        }

        self.keys.retain(|_, other| !other.is_expired(now_s));
        self.keys.insert(id, key);
        debug_assert!(self.keys.values().any(ApiKey::is_permanent_admin), "some admin key never expires");
        CommandOutcome::Done
    }

    /// Adds a permanent admin key after a lockout. Needs no authorizing key and ignores the key
    /// limit.
    pub(super) fn recover_key(&mut self, id: KeyId, key: ApiKey) -> CommandOutcome {
        match self.keys.get(&id) {
            Some(existing) if *existing == key => CommandOutcome::Unchanged,
            Some(_) => CommandOutcome::Rejected(CommandRejection::KeyTaken { id }),
            None if !key.is_permanent_admin() => CommandOutcome::Rejected(CommandRejection::FirstKeyNotAdmin),
            None => {
                self.keys.insert(id, key);
                CommandOutcome::Done
            }
        }
    }

    /// Removes a key. `open` allows removing the last one, which turns authentication off.
    pub(super) fn remove_key(&mut self, caller: KeyId, id: KeyId, open: bool) -> CommandOutcome {
        if !self.keys.contains_key(&id) {
            return CommandOutcome::Unchanged;
        }
        if !self.can_manage_keys(caller) {
            return CommandOutcome::Rejected(CommandRejection::KeyNotValid);
        }

        let mut others = self.keys.iter().filter(|(other, _)| **other != id).peekable();
        let is_last = others.peek().is_none();
        if is_last && !open {
            return CommandOutcome::Rejected(CommandRejection::LastKey { id });
        }
        if !is_last && !others.any(|(_, key)| key.is_permanent_admin()) {
            return CommandOutcome::Rejected(CommandRejection::LastAdminKey { id });
        }

        self.keys.remove(&id);
        CommandOutcome::Done
    }

    /// Returns whether a key may create and remove keys. The request handler checks expiry, because
    /// the state machine has no clock.
    fn can_manage_keys(&self, id: KeyId) -> bool {
        self.keys.get(&id).is_some_and(ApiKey::is_cluster_admin)
    }
}

#[cfg(test)]
#[path = "keys_tests.rs"]
mod tests;
