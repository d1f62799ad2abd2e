//! The position at which a repeated delete by filter continues, and its text form, `resume_after`.

use super::parts::Part;
use crate::routing::error::RequestError;
use crate::routing::scope::ShardTarget;
use atoll_proto::{EntryKey, Generation, GroupId};
use sha2::{Digest, Sha256};
use std::collections::BTreeSet;

/// Identifies a group's primary. A failover changes the generation.
pub(super) type Primary = (GroupId, Generation);

/// The key that a delete's earlier requests have reached.
///
/// A failover can lose batches that have less than `quorum` durability. The text form therefore starts
/// with a hash of the primaries, and a delete on other primaries starts again at the first key.
pub(super) struct ResumePoint {
    /// The primaries at the start of this request.
    primaries: BTreeSet<Primary>,
    /// `None` for the first request. An empty key precedes all others.
    key: Option<String>,
}

impl ResumePoint {
    /// Decodes the `resume_after` of a request that consists of `parts`.
    pub(super) fn parse(resume_after: Option<&str>, parts: &[Part]) -> Result<Self, RequestError> {
        Self::for_primaries(resume_after, parts.iter().map(|part| primary_of(&part.target)).collect())
    }

    fn for_primaries(resume_after: Option<&str>, primaries: BTreeSet<Primary>) -> Result<Self, RequestError> {
        let Some(resume_after) = resume_after else { return Ok(Self { primaries, key: None }) };

        let fields = resume_after.split_once('.').filter(|(_, key)| key.is_empty() || EntryKey::parse(key).is_ok());
        let Some((hash, key)) = fields else {
            return Err(RequestError::invalid("", "resume_after must be the value from the last delete-incomplete"));
        };

        let key = if hash == hash_of(&primaries) { key } else { "" };
        Ok(Self { primaries, key: Some(key.to_owned()) })
    }

    pub(super) fn key(&self) -> Option<&str> {
        self.key.as_deref()
    }

    /// Returns the key after which a batch on `primary` starts.
    pub(super) fn key_on(&self, primary: Primary) -> Option<&str> {
        self.key().map(|key| if self.primaries.contains(&primary) { key } else { "" })
    }

    /// Returns the `resume_after` for the next request, if this one has reached `key`.
    pub(super) fn encode(&self, key: &str) -> String {
        format!("{}.{key}", hash_of(&self.primaries))
    }
}

pub(super) fn primary_of(target: &ShardTarget) -> Primary {
    (target.route.group, target.route.group_generation)
}

fn hash_of(primaries: &BTreeSet<Primary>) -> String {
    let digest = Sha256::digest(serde_json::json!(primaries).to_string());
    digest[..4].iter().map(|byte| format!("{byte:02x}")).collect()
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;

    const OLD_PRIMARY: Primary = (GroupId(1), Generation(1));
    const NEW_PRIMARY: Primary = (GroupId(1), Generation(2));

    fn parse(resume_after: Option<&str>, primary: Primary) -> Result<ResumePoint, RequestError> {
        ResumePoint::for_primaries(resume_after, BTreeSet::from([primary]))
    }

    #[test]
    fn delete_starts_again_after_a_failover() {
        let resume_after = parse(None, OLD_PRIMARY).unwrap().encode("a.b");

        let resumed = parse(Some(&resume_after), OLD_PRIMARY).unwrap();
        assert_eq!(resumed.key_on(OLD_PRIMARY), Some("a.b"));
        assert_eq!(resumed.key_on(NEW_PRIMARY), Some(""));

        assert_eq!(parse(Some(&resume_after), NEW_PRIMARY).unwrap().key(), Some(""));
    }

    #[test]
    fn malformed_value_is_rejected() {
        for malformed in ["", "key", "0.\0"] {
            assert!(parse(Some(malformed), OLD_PRIMARY).is_err(), "{malformed:?}");
        }
    }
}
