//! Stores the recall estimates from rechecks of live searches, by collection and search class. A
//! recheck repeats a search as an exact scan and compares the hits.

use crate::routing::scope::CollectionScope;
use atoll_core::diagnostics::RecallShortfall;
use atoll_core::routing::RoutingTable;
use atoll_core::search::params::recall_target;
use atoll_core::search::recall_estimate::{RecallTracker, RecallTransition};
use atoll_proto::api::recall::RecallEstimate;
use atoll_proto::api::search::SearchProfile;
use atoll_proto::{CatalogVersion, CollectionName};
use parking_lot::{Mutex, MutexGuard};
use std::collections::BTreeMap;
use std::time::Duration;
use tokio::time::Instant;

/// Older estimates are not reported.
const MAX_ESTIMATE_AGE: Duration = Duration::from_hours(1);

/// The estimates of all collections.
#[derive(Default)]
pub(super) struct LiveEstimates(Mutex<BTreeMap<(CollectionName, SearchClass), LiveEstimate>>);

/// A class of live searches with its own estimate.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct SearchClass {
    pub(super) profile: SearchProfile,
    pub(super) filtered: bool,
}

struct LiveEstimate {
    /// The catalog version of the collection's last change. A later change, such as a different
    /// index kind, invalidates the estimate.
    changed_at: CatalogVersion,
    tracker: RecallTracker,
    updated_at: Instant,
}

impl LiveEstimates {
    /// Returns the profiles whose live recall is significantly below their target.
    pub(super) fn shortfalls(&self, routing: &RoutingTable) -> Vec<RecallShortfall> {
        let below_target = self.current(routing).into_iter().filter(|(_, estimate)| estimate.below_target);
        let to_shortfall = |(collection, estimate): (CollectionName, RecallEstimate)| RecallShortfall {
            collection: collection.to_string(),
            profile: estimate.profile,
            filtered: estimate.filtered,
            target_recall: estimate.target_recall,
            recall: estimate.recall,
        };

        below_target.map(to_shortfall).collect()
    }

    /// Returns the estimates that are recent and refer to their collection's current settings.
    pub(super) fn current(&self, routing: &RoutingTable) -> Vec<(CollectionName, RecallEstimate)> {
        let estimates = self.lock();

        let mut current = Vec::new();
        for ((name, class), live) in estimates.iter() {
            if live.is_current(routing, name)
                && let Some(estimate) = live.report(*class)
            {
                current.push((name.clone(), estimate));
            }
        }

        current
    }

    /// Records a live search that returned `found` of its `expected` true nearest neighbours.
    /// Returns the resulting transition and the updated tracker.
    pub(super) fn add_recheck(
        &self,
        scope: &CollectionScope,
        class: SearchClass,
        found: u32,
        expected: u32,
    ) -> (RecallTransition, RecallTracker) {
        let mut estimates = self.lock();
        estimates.retain(|(name, _), live| live.is_current(&scope.routing, name));

        let live = estimates.entry((scope.name.clone(), class)).or_insert_with(|| LiveEstimate {
            changed_at: scope.collection.changed_at,
            tracker: RecallTracker::new(recall_target(class.profile)),
            updated_at: Instant::now(),
        });
        live.updated_at = Instant::now();

        let transition = live.tracker.add(found, expected);
        (transition, live.tracker)
    }

    fn lock(&self) -> MutexGuard<'_, BTreeMap<(CollectionName, SearchClass), LiveEstimate>> {
        self.0.lock()
    }
}

impl LiveEstimate {
    /// Returns `None` until the tracker has an estimate.
    fn report(&self, class: SearchClass) -> Option<RecallEstimate> {
        Some(RecallEstimate {
            profile: class.profile,
            filtered: class.filtered,
            target_recall: self.tracker.target_recall(),
            recall: self.tracker.recall()?,
            samples: self.tracker.searches().round() as u32,
            below_target: self.tracker.is_below_target(),
        })
    }

    fn is_current(&self, routing: &RoutingTable, name: &CollectionName) -> bool {
        routing.collection(name).is_some_and(|collection| collection.changed_at == self.changed_at)
            && self.updated_at.elapsed() < MAX_ESTIMATE_AGE
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;
    use atoll_core::catalog::{Catalog, CatalogCommand, testing};
    use atoll_core::routing::grants::NamespaceGrant;
    use atoll_proto::CollectionSettings;
    use std::sync::Arc;

    fn resolve_scope(catalog: &Catalog) -> CollectionScope {
        let routing = Arc::new(RoutingTable::new(Arc::new(catalog.clone()), None));
        let collection = Arc::new(routing.catalog.collections.values().next().unwrap().clone());
        CollectionScope {
            routing,
            name: collection.name.clone(),
            collection,
            grant: NamespaceGrant::unrestricted(),
            requested_durability: None,
        }
    }

    #[tokio::test(start_paused = true)]
    async fn estimate_expires_on_collection_change_or_age() {
        let estimates = LiveEstimates::default();
        let mut catalog = testing::two_groups(&["w1", "w2"]);
        let before = resolve_scope(&catalog);
        for _ in 0..40 {
            estimates.add_recheck(&before, SearchClass { profile: SearchProfile::Speed, filtered: false }, 5, 10);
        }
        let counts = |routing: &RoutingTable| (estimates.shortfalls(routing).len(), estimates.current(routing).len());
        assert_eq!(counts(&before.routing), (1, 1));

        let settings = CollectionSettings { ttl_seconds: Some(60), ..before.collection.settings.clone() };
        catalog.apply(9, CatalogCommand::PutCollection { name: before.name.clone(), settings });
        assert_eq!(counts(&resolve_scope(&catalog).routing), (0, 0), "the collection has changed");
        assert_eq!(counts(&RoutingTable::new(Arc::default(), None)), (0, 0), "the collection was dropped");
        tokio::time::advance(MAX_ESTIMATE_AGE).await;
        assert_eq!(counts(&before.routing), (0, 0), "the estimate is too old");
    }
}
