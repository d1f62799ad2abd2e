//! Coordinators that get no answer from workers which others hear.

use atoll_proto::finding::{Finding, FindingCode, Severity};

/// What is known of a coordinator that is [cut off](crate::reach).
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct KnownCut {
    /// Its id.
    pub coordinator: u64,
    /// Whether it is the one that judges. Then it knows nothing of these workers.
    pub is_this: bool,
    /// Whether it leads the catalog.
    pub leads: bool,
    /// Names of the workers.
    pub workers: Vec<String>,
    /// Whether a primary is among them.
    pub lacks_a_primary: bool,
}

pub(super) fn of_a_cut(cut: &KnownCut) -> Finding {
    let KnownCut { coordinator, is_this, leads, workers, lacks_a_primary } = cut;
    let (severity, meaning) = match (lacks_a_primary, leads) {
        (false, _) => (Severity::Warning, "it serves as long as none of them is a primary"),
        (true, false) => (Severity::Error, "it is not ready"),
        (true, true) => {
            (Severity::Error, "it is not ready, and as it leads, moves and changes of collections do not get on")
        }
    };
    let mut action = "mend the network between them (its log says why there is no answer), or stop it".to_owned();
    if *is_this {
        action.push_str("; ask another coordinator how these workers are");
    }
    Finding {
        severity,
        code: FindingCode::CoordinatorCutOff,
        subject: format!("coordinator {coordinator}"),
        detail: format!("coordinator {coordinator} does not hear {}, and others do: {meaning}", workers.join(", ")),
        action,
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::findings::{Known, KnownGroup, KnownMember, KnownWorker, findings};

    #[test]
    fn who_is_cut_off_says_that_and_not_that_all_is_lost() {
        let codes = |is_this, is_standby| {
            let name = "w1".to_owned();
            let members = vec![KnownMember { name: name.clone(), in_sync: true, ..KnownMember::default() }];
            let known = Known {
                has_leader: true,
                workers: vec![KnownWorker {
                    name: name.clone(),
                    is_standby,
                    pgvector: "9.0.0".to_owned(),
                    ..Default::default()
                }],
                replicated: vec![KnownGroup { members, ..KnownGroup::default() }],
                cuts: vec![KnownCut { is_this, workers: vec![name], lacks_a_primary: true, ..KnownCut::default() }],
                ..Known::default()
            };
            findings(&known).into_iter().map(|finding| finding.code).collect::<Vec<_>>()
        };
        assert_eq!(codes(true, false), [FindingCode::CoordinatorCutOff]);
        assert_eq!(codes(true, true), [FindingCode::CoordinatorCutOff, FindingCode::NoPrimary], "that it can tell");
        assert_eq!(
            codes(false, false),
            [FindingCode::CoordinatorCutOff, FindingCode::WorkerDown, FindingCode::NoPrimary]
        );
    }
}
