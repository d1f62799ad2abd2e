//! SQL logins as the catalog stores them and as agents receive them.

use crate::{GroupId, SqlLoginName};
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;
use std::fmt;
use std::time::Duration;

/// Agent endpoint: `PUT` takes a [`DesiredState`](super::agent::DesiredState), applies its SQL logins
/// and returns a [`SqlAccessAck`].
pub const SQL_ACCESS_PATH: &str = "/agent/v1/sql-access";

/// Agent endpoint: `POST` takes a [`GroupRemoval`], and returns null once the server admits no login.
pub const GROUP_REMOVAL_PATH: &str = "/agent/v1/group-removal";

/// The `application_name` of the session in which an agent watches the logins' sessions. The session
/// exists only while the agent runs, and so while it would stop a primary that has been replaced.
pub const WATCHDOG_APPLICATION_NAME: &str = "atoll-watchdog";

/// Replaces [`WATCHDOG_APPLICATION_NAME`] while the agent has no membership lease.
pub const ISOLATED_WATCHDOG_APPLICATION_NAME: &str = "atoll-watchdog-isolated";

/// The time for which an agent assumes that its group has not been removed, from the start of a
/// registration that a coordinator in the quorum has accepted. It spans 2 registration intervals.
pub const MEMBERSHIP_LEASE: Duration = Duration::from_secs(12);

/// Names a group that the catalog has removed. A removal is permanent, so a late message does no harm.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct GroupRemoval {
    pub cluster_id: String,
    pub group: GroupId,
}

/// A PostgreSQL login that reads all namespaces. It never changes: a replacement has a new verifier.
///
/// Unknown fields are rejected, because ignoring a restriction would widen the login's access.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct SqlLogin {
    pub verifier: ScramVerifier,
    /// The creation time, in Unix seconds.
    pub created_s: i64,
    /// The expiry time, in Unix seconds. `None` if the login never expires.
    pub expires_s: Option<i64>,
}

impl SqlLogin {
    pub fn is_expired(&self, now_s: i64) -> bool {
        self.expires_s.is_some_and(|expires_s| now_s >= expires_s)
    }
}

/// A password's verifier in PostgreSQL's format, `SCRAM-SHA-256$iterations:salt$key:key`. Its debug
/// output is redacted.
#[derive(Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(transparent)]
pub struct ScramVerifier(pub String);

impl ScramVerifier {
    /// Returns the random salt, which identifies the verifier. SCRAM sends it to every client.
    pub fn salt(&self) -> &str {
        self.0.split(['$', ':']).nth(2).unwrap_or_default()
    }
}

impl fmt::Debug for ScramVerifier {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("ScramVerifier(redacted)")
    }
}

/// Confirms that the server's primary admits exactly the desired logins.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct SqlAccessAck {
    /// The logins that cannot read every table yet, each with the reason.
    pub incomplete: BTreeMap<SqlLoginName, String>,
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn verifier_reveals_only_its_salt() {
        let verifier = ScramVerifier("SCRAM-SHA-256$4096:c2FsdA==$stored:server".to_owned());
        assert_eq!(verifier.salt(), "c2FsdA==");
        assert!(!format!("{verifier:?}").contains("stored"));
    }

    #[test]
    fn stored_login_with_a_restriction_is_rejected() {
        let login = r#"{"prefix":"a:","verifier":"v","created_s":1,"expires_s":null}"#;
        assert!(serde_json::from_str::<SqlLogin>(login).is_err());
    }
}
