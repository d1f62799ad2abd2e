//! The simulated clients, whose coordinators may have any earlier routing table, and the checks of
//! what they observe.

use super::bugs::MoveBug;
use super::scenario::row_name;
use super::servers::{Rows, Servers, set_row};
use crate::catalog::Catalog;
use crate::routing::{RoutingTable, ShardRoute};
use std::collections::BTreeSet;
use std::sync::Arc;

pub(super) struct Clients {
    bug: Option<MoveBug>,
    /// A routing table for each set of placements that the cluster has had, oldest first.
    pub(super) tables: Vec<RoutingTable>,
    /// The result of all acknowledged writes.
    acknowledged: Rows,
    last_write: u64,
}

impl Clients {
    pub(super) fn new(catalog: &Arc<Catalog>, bug: Option<MoveBug>) -> Self {
        Self { bug, tables: vec![RoutingTable::new(catalog.clone(), None)], acknowledged: Rows::new(), last_write: 0 }
    }

    pub(super) fn latest(&self) -> &RoutingTable {
        self.tables.last().unwrap()
    }

    /// Adds a routing table if the placements have changed.
    pub(super) fn observe(&mut self, catalog: &Arc<Catalog>) {
        if self.latest().catalog.placements != catalog.placements {
            let table = RoutingTable::new(catalog.clone(), Some(self.latest()));
            self.tables.push(table);
        }
    }

    /// Writes or deletes a row with the routing table at position `table`. A write that is blocked or
    /// finds no table is not acknowledged. Fails if the row has 2 writable tables.
    pub(super) fn write(&mut self, servers: &mut Servers, table: usize, row: u8, deletes: bool) -> Result<(), String> {
        let (namespace, key) = row_name(row);
        let routes: Vec<&ShardRoute> =
            self.tables.iter().map(|routing| self.follow(servers, routing.route(namespace, key).unwrap())).collect();

        let writable = routes.iter().filter(|route| servers.is_writable(route, self.bug));
        let writable: BTreeSet<_> = writable.map(|route| (route.group, route.shard, route.generation)).collect();
        if writable.len() > 1 {
            return Err(format!("row {row} has several writable tables: {writable:?}"));
        }

        if servers.is_writable(routes[table], self.bug) {
            let value = (!deletes).then_some(self.last_write + 1);
            servers.write(routes[table], row, value);
            self.last_write += 1;
            set_row(&mut self.acknowledged, row, value);
        }
        Ok(())
    }

    /// Reads all shards of the routing table at position `table`. Returns false if a shard is
    /// unavailable. Fails unless the result has exactly the acknowledged rows, each once.
    pub(super) fn read(&self, servers: &Servers, table: usize) -> Result<bool, String> {
        let mut found: Vec<(&u8, &u64)> = Vec::new();
        for route in self.tables[table].shards() {
            let Some(rows) = servers.table(self.follow(servers, route)) else { return Ok(false) };
            found.extend(rows);
        }

        found.sort_unstable();
        if !found.iter().copied().eq(&self.acknowledged) {
            return Err(format!("a read with routing table {table} found {found:?}, not {:?}", self.acknowledged));
        }
        Ok(true)
    }

    /// Checks that the latest routing table reaches every acknowledged row in the row's own shard.
    pub(super) fn check_final_state(&self, servers: &Servers) -> Result<(), String> {
        if !self.read(servers, self.tables.len() - 1)? {
            return Err("a shard has no table".to_owned());
        }

        for row in self.acknowledged.keys() {
            let (namespace, key) = row_name(*row);
            let rows = servers.table(self.latest().route(namespace, key).unwrap());
            if !rows.is_some_and(|rows| rows.contains_key(row)) {
                return Err(format!("row {row} is in the wrong shard"));
            }
        }
        Ok(())
    }

    /// Returns the route that a request ends up with. If its table is missing, it follows the shard to
    /// its latest placement, provided that the shard's range is unchanged.
    fn follow<'a>(&'a self, servers: &Servers, route: &'a ShardRoute) -> &'a ShardRoute {
        if servers.table(route).is_some() {
            return route;
        }

        let ignores_range = self.bug == Some(MoveBug::RequestIgnoresRange);
        let may_follow = |latest: &&ShardRoute| ignores_range || latest.range_version == route.range_version;
        self.latest().shard(route.shard).filter(may_follow).unwrap_or(route)
    }
}
