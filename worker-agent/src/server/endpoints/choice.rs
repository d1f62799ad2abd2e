//! Chooses the worker's primary among the probed endpoints, and rejects servers that hold other
//! data. This is a pure function of the probe results.
//!
//! The *claim* is a row in `atoll.worker` with the UID of the worker that owns the database.

use super::probe::EndpointProbe;
use crate::state::identity::WorkerIdentity;
use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};

/// The classification of the endpoints that responded. Values are indexes into the configured
/// endpoint list.
#[derive(Debug, Default, PartialEq, Eq)]
pub(super) struct PrimaryChoice {
    /// The endpoint to connect to. `None` if no acceptable server is writable.
    pub(super) primary: Option<usize>,
    /// Further writable endpoints, such as an old primary that has not been demoted.
    pub(super) other_primaries: Vec<usize>,
    /// Endpoints that must never be used.
    pub(super) rejected: BTreeMap<usize, EndpointRejection>,
}

/// The reason that a server does not belong to this worker. Each message includes the remedy.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub(super) enum EndpointRejection {
    /// Another worker's agent has claimed the database.
    #[error(
        "the database belongs to another worker: list only this worker's servers; if it is this worker's \
         and `identity_file` was lost, recreate the file from the table atoll.worker (see docs/how-to/)"
    )]
    OtherWorker,
    /// The server belongs to a different PostgreSQL cluster.
    #[error(
        "the server holds different data (system identifier {actual}, expected {expected}): list only \
         servers of one PostgreSQL cluster"
    )]
    SystemIdentifierMismatch { actual: String, expected: String },
    /// The system identifiers cannot be compared, and the database has no claim.
    #[error(
        "cannot verify that the server holds this worker's data: `grant execute on function \
         pg_control_system()` to the agent's user, or wait for replication to catch up"
    )]
    Unclaimed,
    /// The worker is not bound to a cluster yet, and the endpoints may belong to different
    /// clusters.
    #[error(
        "the endpoints hold different data, and this worker has none yet: list only servers of one \
         PostgreSQL cluster"
    )]
    EndpointsDisagree,
}

/// Chooses the writable server with the highest timeline among those that hold the worker's data.
/// `previous` is the endpoint that is currently in use.
pub(super) fn choose_primary(
    probes: &BTreeMap<usize, EndpointProbe>,
    identity: &WorkerIdentity,
    previous: Option<usize>,
) -> PrimaryChoice {
    let Some(expected) = expected_data(probes, identity) else {
        let rejected = probes.keys().map(|index| (*index, EndpointRejection::EndpointsDisagree)).collect();
        return PrimaryChoice { rejected, ..PrimaryChoice::default() };
    };

    let rejected: BTreeMap<_, _> = probes
        .iter()
        .filter_map(|(index, probe)| Some((*index, check_endpoint(probe, identity, &expected)?)))
        .collect();

    let is_candidate =
        |(index, probe): &(&usize, &EndpointProbe)| probe.accepts_writes && !rejected.contains_key(index);
    let mut primaries: Vec<_> = probes.iter().filter(is_candidate).collect();
    // Each promotion starts a new timeline. Two primaries on one timeline are presumably two
    // addresses of one server, so prefer the previous endpoint, then the first one listed.
    primaries.sort_by_key(|(index, probe)| Reverse((probe.timeline, Some(**index) == previous, Reverse(**index))));

    let mut primaries = primaries.into_iter().map(|(index, _)| *index);
    PrimaryChoice { primary: primaries.next(), other_primaries: primaries.collect(), rejected }
}

/// The data that a server must hold to be accepted.
enum ExpectedData {
    /// A system identifier. If it was unreadable, this holds the worker's UID instead, and only the
    /// claim is checked.
    Identifier(String),
    /// The worker is not bound to a cluster yet.
    Any,
}

/// Returns `None` if the worker is not bound to a cluster yet and the endpoints disagree about the
/// data.
fn expected_data(probes: &BTreeMap<usize, EndpointProbe>, identity: &WorkerIdentity) -> Option<ExpectedData> {
    if let Some(identifier) = &identity.system_identifier {
        return Some(ExpectedData::Identifier(identifier.clone()));
    }

    let is_claimed = |probe: &&EndpointProbe| probe.claimed_by.as_ref() == Some(&identity.uid);
    let any_claimed = probes.values().any(|probe| is_claimed(&probe));
    let candidates: Vec<_> = probes.values().filter(|probe| !any_claimed || is_claimed(probe)).collect();
    let identifiers: BTreeSet<_> = candidates.iter().map(|probe| &probe.system_identifier).collect();
    if identifiers.len() > 1 {
        return None;
    }

    let primaries = candidates.iter().filter(|probe| probe.accepts_writes).count();
    match identifiers.first() {
        Some(Some(identifier)) if any_claimed => Some(ExpectedData::Identifier(identifier.clone())),
        Some(None) if any_claimed => Some(ExpectedData::Identifier(identity.uid.clone())),
        Some(None) if primaries > 1 => None,
        Some(_) | None => Some(ExpectedData::Any),
    }
}

/// Returns the reason to reject the server, or `None` if it is acceptable.
fn check_endpoint(
    probe: &EndpointProbe,
    identity: &WorkerIdentity,
    expected_data: &ExpectedData,
) -> Option<EndpointRejection> {
    let is_claimed = probe.claimed_by.as_ref() == Some(&identity.uid);
    if probe.claimed_by.is_some() && !is_claimed {
        return Some(EndpointRejection::OtherWorker);
    }

    let ExpectedData::Identifier(expected) = expected_data else { return None };
    match &probe.system_identifier {
        Some(actual) if actual == expected => None,
        Some(actual) if *expected != identity.uid => {
            Some(EndpointRejection::SystemIdentifierMismatch { actual: actual.clone(), expected: expected.clone() })
        }
        Some(_) | None => (!is_claimed).then_some(EndpointRejection::Unclaimed),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const UID: &str = "uid";

    fn identity(server: Option<&str>) -> WorkerIdentity {
        WorkerIdentity {
            uid: UID.to_owned(),
            membership: None,
            server_info: None,
            system_identifier: server.map(str::to_owned),
            provisioned: false,
            coordinators: Vec::new(),
        }
    }

    /// Builds a probe result. A `timeline` makes the server writable, and `worker` is its claim.
    fn probe(timeline: Option<u32>, identifier: Option<&str>, worker: Option<&str>) -> EndpointProbe {
        EndpointProbe {
            accepts_writes: timeline.is_some(),
            system_identifier: identifier.map(str::to_owned),
            claimed_by: worker.map(str::to_owned),
            timeline,
        }
    }

    fn choose_from(probes: &[EndpointProbe], identity: &WorkerIdentity, previous: Option<usize>) -> PrimaryChoice {
        choose_primary(&probes.iter().cloned().enumerate().collect(), identity, previous)
    }

    #[test]
    fn writable_server_is_chosen() {
        let primary = probe(Some(3), Some("7"), None);
        let standby = probe(None, Some("7"), None);
        for worker_identity in [identity(None), identity(Some("7"))] {
            let choice = choose_from(&[standby.clone(), primary.clone(), standby.clone()], &worker_identity, Some(0));
            assert_eq!(choice, PrimaryChoice { primary: Some(1), ..PrimaryChoice::default() });
            assert_eq!(
                choose_from(std::slice::from_ref(&standby), &worker_identity, Some(0)),
                PrimaryChoice::default()
            );
            assert_eq!(choose_from(&[], &worker_identity, None), PrimaryChoice::default());
        }
    }

    #[test]
    fn primary_with_highest_timeline_is_chosen() {
        let primary = |timeline| probe(Some(timeline), Some("7"), Some(UID));
        let worker_identity = identity(Some("7"));
        let choice = choose_from(&[primary(1), primary(2), primary(1)], &worker_identity, Some(0));
        assert_eq!((choice.primary, choice.other_primaries), (Some(1), vec![0, 2]));
        // Equal timelines look like aliases of one server, so there is no reason to switch.
        for previous in [0, 1, 2] {
            assert_eq!(
                choose_from(&[primary(2), primary(2), primary(2)], &worker_identity, Some(previous)).primary,
                Some(previous)
            );
        }
        assert_eq!(choose_from(&[primary(2), primary(2)], &worker_identity, None).primary, Some(0));
    }

    #[test]
    fn foreign_server_is_never_chosen() {
        let worker_identity = identity(Some("7"));
        let standby = probe(None, Some("7"), Some(UID));
        for (foreign, rejection) in [
            (
                probe(Some(9), Some("8"), None),
                EndpointRejection::SystemIdentifierMismatch { actual: "8".to_owned(), expected: "7".to_owned() },
            ),
            // A logical copy (a restored dump) contains the claim, but is a different cluster.
            (
                probe(Some(9), Some("8"), Some(UID)),
                EndpointRejection::SystemIdentifierMismatch { actual: "8".to_owned(), expected: "7".to_owned() },
            ),
            (probe(Some(9), Some("7"), Some("other")), EndpointRejection::OtherWorker),
            (probe(Some(9), None, Some("other")), EndpointRejection::OtherWorker),
            (probe(Some(9), None, None), EndpointRejection::Unclaimed),
        ] {
            let choice = choose_from(&[standby.clone(), foreign.clone()], &worker_identity, Some(1));
            assert_eq!(
                choice,
                PrimaryChoice { rejected: [(1, rejection)].into(), ..PrimaryChoice::default() },
                "{foreign:?}"
            );
        }
    }

    #[test]
    fn claim_is_used_when_system_identifier_is_unreadable() {
        let claimed = probe(Some(2), None, Some(UID));
        for worker_identity in [identity(Some("7")), identity(Some(UID)), identity(None)] {
            assert_eq!(choose_from(std::slice::from_ref(&claimed), &worker_identity, None).primary, Some(0));
        }
        // The system identifier has become readable.
        assert_eq!(choose_from(&[probe(Some(2), Some("7"), Some(UID))], &identity(Some(UID)), None).primary, Some(0));
        let unclaimed = choose_from(&[probe(Some(2), Some("7"), None), claimed.clone()], &identity(Some(UID)), None);
        assert_eq!((unclaimed.primary, unclaimed.rejected), (Some(1), [(0, EndpointRejection::Unclaimed)].into()));
        // The claim is written before the identity file is updated.
        let before_identity_saved = choose_from(&[probe(Some(9), None, None), claimed], &identity(None), None);
        assert_eq!(
            (before_identity_saved.primary, before_identity_saved.rejected),
            (Some(1), [(0, EndpointRejection::Unclaimed)].into())
        );
    }

    #[test]
    fn new_worker_rejects_endpoints_that_disagree() {
        let worker_identity = identity(None);
        for differing in [
            [probe(Some(1), Some("7"), None), probe(None, Some("8"), None)],
            [probe(Some(1), Some("7"), Some(UID)), probe(Some(1), Some("8"), Some(UID))],
            [probe(Some(1), None, None), probe(Some(1), None, None)],
        ] {
            let choice = choose_from(&differing, &worker_identity, None);
            let rejected =
                [(0, EndpointRejection::EndpointsDisagree), (1, EndpointRejection::EndpointsDisagree)].into();
            assert_eq!(choice, PrimaryChoice { rejected, ..PrimaryChoice::default() }, "{differing:?}");
        }
        // One of them has the claim.
        let claimed = [probe(Some(1), Some("7"), Some(UID)), probe(Some(2), Some("8"), None)];
        let choice = choose_from(&claimed, &worker_identity, None);
        assert_eq!((choice.primary, choice.rejected.len()), (Some(0), 1));
    }
}
