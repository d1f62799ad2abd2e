//! Chooses the connection to close when a listener is full: the one that has been idle longest, of
//! the owner that has the most. If all of that owner's connections are busy, it loses the one with
//! the oldest request. A new connection is always accepted, because its key is not known yet.
//!
//! A connection belongs to the API key of its latest authenticated request. All other connections
//! share one owner, so a flood of unauthenticated clients mostly displaces itself.

use atoll_proto::api::api_key::KeyId;
use std::collections::{BTreeMap, BTreeSet};

/// The open connections of one listener. `T` is the caller's handle to a connection.
#[derive(Debug)]
pub struct ConnectionTable<T> {
    capacity: usize,
    /// A logical clock, which advances with each change. It also supplies the IDs.
    clock: u64,
    connections: BTreeMap<u64, Connection<T>>,
    by_owner: BTreeMap<Option<KeyId>, BTreeSet<EvictionRank>>,
}

#[derive(Debug)]
struct Connection<T> {
    owner: Option<KeyId>,
    /// The number of requests whose response has not ended.
    requests: usize,
    changed_at: u64,
    handle: T,
}

/// Orders an owner's connections. The smallest is closed first.
#[derive(Debug, PartialEq, Eq, PartialOrd, Ord)]
struct EvictionRank {
    is_busy: bool,
    changed_at: u64,
    id: u64,
}

impl<T> ConnectionTable<T> {
    pub fn new(capacity: usize) -> Self {
        Self { capacity, clock: 0, connections: BTreeMap::new(), by_owner: BTreeMap::new() }
    }

    /// Adds an unauthenticated connection. Returns its ID and, if the table was full, the handle of
    /// the connection that the caller must close.
    pub fn open(&mut self, handle: T) -> (u64, Option<T>) {
        let is_full = self.connections.len() >= self.capacity;
        let evicted = if is_full { self.evict() } else { None };

        let id = self.clock;
        self.insert(id, Connection { owner: None, requests: 0, changed_at: id, handle });
        debug_assert!(self.connections.len() <= self.capacity.max(1), "a full table evicts before it grows");
        (id, evicted)
    }

    /// Records that a request on the connection was authenticated with `key`.
    pub fn assign(&mut self, id: u64, key: KeyId) {
        if self.connections.get(&id).is_some_and(|connection| connection.owner != Some(key)) {
            self.update(id, |connection| connection.owner = Some(key));
        }
    }

    /// Marks the connection as busy until the matching [`Self::end_request`].
    pub fn begin_request(&mut self, id: u64) {
        self.update(id, |connection| connection.requests += 1);
    }

    pub fn end_request(&mut self, id: u64) {
        self.update(id, |connection| connection.requests -= 1);
    }

    /// Removes a connection. Returns `None` if it has been evicted.
    pub fn close(&mut self, id: u64) -> Option<T> {
        self.remove(id).map(|connection| connection.handle)
    }

    fn update(&mut self, id: u64, change: impl FnOnce(&mut Connection<T>)) {
        let Some(mut connection) = self.remove(id) else { return };

        change(&mut connection);
        connection.changed_at = self.clock;
        self.insert(id, connection);
    }

    fn insert(&mut self, id: u64, connection: Connection<T>) {
        self.clock += 1;
        self.by_owner.entry(connection.owner).or_default().insert(connection.rank(id));
        self.connections.insert(id, connection);
    }

    fn remove(&mut self, id: u64) -> Option<Connection<T>> {
        let connection = self.connections.remove(&id)?;

        if let Some(ranks) = self.by_owner.get_mut(&connection.owner) {
            let was_ranked = ranks.remove(&connection.rank(id));
            debug_assert!(was_ranked, "a connection's rank changes only through `update`");
            if ranks.is_empty() {
                self.by_owner.remove(&connection.owner);
            }
        }

        Some(connection)
    }

    fn evict(&mut self) -> Option<T> {
        // Unauthenticated connections lose a tie.
        let (_, ranks) = self.by_owner.iter().max_by_key(|(owner, ranks)| (ranks.len(), owner.is_none()))?;
        self.close(ranks.first()?.id)
    }
}

impl<T> Connection<T> {
    fn rank(&self, id: u64) -> EvictionRank {
        EvictionRank { is_busy: self.requests > 0, changed_at: self.changed_at, id }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Opens a connection whose handle is `name`, and returns the name of the evicted one.
    fn open(table: &mut ConnectionTable<&'static str>, name: &'static str, key: Option<u64>) -> Option<&'static str> {
        let (id, evicted) = table.open(name);
        if let Some(key) = key {
            table.assign(id, KeyId::from_u64(key));
        }
        evicted
    }

    #[test]
    fn unauthenticated_flood_displaces_its_own_oldest_connections() {
        let mut table = ConnectionTable::new(4);
        for (name, key) in [("key", Some(1)), ("key", Some(1)), ("first", None), ("second", None)] {
            assert_eq!(open(&mut table, name, key), None);
        }
        assert_eq!(["third", "fourth"].map(|name| open(&mut table, name, None)), [Some("first"), Some("second")]);
    }

    #[test]
    fn key_with_the_most_connections_loses_one() {
        let mut table = ConnectionTable::new(4);
        for (name, key) in [("backup", Some(1)), ("new", None), ("oldest", Some(2)), ("newest", Some(2))] {
            open(&mut table, name, key);
        }
        assert_eq!(open(&mut table, "doctor", Some(1)), Some("oldest"));
    }

    #[test]
    fn busy_and_recently_used_connections_outlive_idle_ones() {
        let mut table = ConnectionTable::new(3);
        let [backup, raft, _] = ["backup", "raft", "unused"].map(|name| table.open(name).0);
        table.begin_request(backup);
        table.begin_request(raft);
        table.end_request(raft);
        let evicted = ["first", "second", "third"].map(|name| open(&mut table, name, None));
        assert_eq!(evicted, [Some("unused"), Some("raft"), Some("first")]);
    }

    #[test]
    fn closed_connection_frees_its_place() {
        let mut table = ConnectionTable::new(1);
        let (id, _) = table.open("first");
        assert_eq!((table.close(id), table.close(id)), (Some("first"), None));
        table.assign(id, KeyId::from_u64(1));
        assert!(table.by_owner.is_empty());
        assert_eq!(open(&mut table, "second", None), None);
    }
}
