//! Decides which roles to revoke and how to change a table's privileges and policies. No I/O.

use atoll_proto::api::sql::SQL_ROLE_PREFIX;
use atoll_proto::internal::sql_access::SqlLogin;
use atoll_proto::{Namespace, SqlLoginName};
use serde::Deserialize;
use std::collections::BTreeMap;

/// The role whose members read all namespaces. It cannot log in, and is never dropped.
pub(super) const GROUP_ROLE: &str = "atoll_sql";
/// Matches the names of the roles and policies that this module owns.
pub(super) const NAME_PATTERN: &str = "^atoll_sql(_|$)";

/// A role whose name matches [`NAME_PATTERN`].
#[derive(Debug, Deserialize)]
pub(super) struct ActualRole {
    oid: u32,
    pub(super) name: String,
    comment: Option<String>,
    can_login: bool,
    /// True if the role has an attribute such as `BYPASSRLS`.
    is_privileged: bool,
    member_of: Vec<String>,
}

impl ActualRole {
    /// Returns true if the role was created for this login and has gained no other privileges.
    pub(super) fn implements(&self, name: &SqlLoginName, login: &SqlLogin) -> bool {
        let groups: &[&str] = if login.prefix.is_some() { &[] } else { &[GROUP_ROLE] };
        self.name == name.role()
            && self.comment == Some(role_comment(login))
            && self.can_login
            && !self.is_privileged
            && self.member_of == groups
    }

    /// Returns the name that the role has between its revocation and its drop. No login has such a
    /// name, because login names start with a letter.
    pub(super) fn revoked_name(&self) -> String {
        format!("{SQL_ROLE_PREFIX}{}", self.oid)
    }
}

/// Returns the comment that distinguishes a login's role from that of an earlier login with the same
/// name.
pub(super) fn role_comment(login: &SqlLogin) -> String {
    format!("atoll SQL login {}", login.verifier.salt())
}

/// A role that should hold privileges on the tables: a limited login, or [`GROUP_ROLE`].
#[derive(Debug, PartialEq, Eq)]
pub(super) struct Reader {
    pub(super) role: String,
    /// `None` for all namespaces.
    pub(super) prefix: Option<Namespace>,
}

/// The current access to a collection's table.
#[derive(Debug, Default, Deserialize)]
pub(super) struct TableAccess {
    pub(super) schema: String,
    pub(super) name: String,
    row_security: bool,
    /// True if a long transaction, such as a backup, holds a lock on the table.
    pub(super) is_busy: bool,
    has_foreign_policy: bool,
    /// Atoll's SQL roles with any privilege. The value is true if that is only `SELECT`.
    grants: BTreeMap<String, bool>,
    /// Atoll's policies, which are named after their roles. The value is true if a policy is unaltered.
    policies: BTreeMap<String, bool>,
}

/// The changes to one table, which must commit together.
#[derive(Debug, Default, PartialEq, Eq)]
pub(super) struct TableChange<'a> {
    /// True if an administrator's row-level security applies, so that no login gets access. A foreign
    /// policy could widen or narrow what a login sees.
    pub(super) is_withheld: bool,
    /// `Some(true)` enables row-level security, and gives each role in `grant` a policy.
    /// `Some(false)` disables it.
    pub(super) row_security: Option<bool>,
    pub(super) drop_policies: Vec<&'a str>,
    pub(super) revoke: Vec<&'a str>,
    pub(super) grant: Vec<&'a Reader>,
}

impl TableChange<'_> {
    pub(super) fn needs_exclusive_lock(&self) -> bool {
        self.row_security.is_some() || !self.drop_policies.is_empty()
    }

    pub(super) fn is_empty(&self) -> bool {
        !self.needs_exclusive_lock() && self.revoke.is_empty() && self.grant.is_empty()
    }
}

/// Returns the changes after which exactly `readers` can read the table. Row-level security is on
/// only while a reader is limited.
pub(super) fn plan_table<'a>(table: &'a TableAccess, readers: &'a [Reader]) -> TableChange<'a> {
    let has_limited = readers.iter().any(|reader| reader.prefix.is_some());
    let is_withheld = table.has_foreign_policy || (table.row_security && table.policies.is_empty() && !has_limited);
    let readers: &[Reader] = if is_withheld { &[] } else { readers };
    let needs_policies = has_limited && !is_withheld;
    let is_current = |role: &str| {
        readers.iter().any(|reader| reader.role == role)
            && table.grants.get(role) == Some(&true)
            && (!needs_policies || table.policies.get(role) == Some(&true))
    };
    let grant: Vec<&Reader> = readers.iter().filter(|reader| !is_current(&reader.role)).collect();
    let row_security = match needs_policies {
        // A grant always enables it, because the table may have been replaced since it was read.
        true => (!table.row_security || !grant.is_empty()).then_some(true),
        false => (table.row_security && !is_withheld).then_some(false),
    };
    let policies = table.policies.keys().map(String::as_str);
    let drop_policies = policies.filter(|role| !needs_policies || !is_current(role)).collect();
    let revoke = table.grants.keys().map(String::as_str).filter(|role| !is_current(role)).collect();
    TableChange { is_withheld, row_security, drop_policies, revoke, grant }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;
    use atoll_proto::internal::sql_access::ScramVerifier;

    const ADA: &str = "atoll_sql_ada";

    /// Returns the group role and one limited login.
    fn readers() -> [Reader; 2] {
        [(GROUP_ROLE, None), (ADA, Some("a:".parse().unwrap()))]
            .map(|(role, prefix)| Reader { role: role.to_owned(), prefix })
    }

    /// Returns a table that matches [`readers`].
    fn protected_table() -> TableAccess {
        let both = BTreeMap::from([GROUP_ROLE, ADA].map(|role| (role.to_owned(), true)));
        TableAccess { row_security: true, grants: both.clone(), policies: both, ..TableAccess::default() }
    }

    #[test]
    fn row_security_is_enabled_only_for_a_limited_reader() {
        let (table, readers) = (TableAccess::default(), readers());
        let unlimited = plan_table(&table, &readers[..1]);
        assert_eq!(unlimited, TableChange { grant: vec![&readers[0]], ..TableChange::default() });
        let limited = plan_table(&table, &readers);
        assert_eq!((limited.row_security, limited.grant.len()), (Some(true), 2));
        assert!(plan_table(&protected_table(), &readers).is_empty());
    }

    #[test]
    fn last_limited_reader_loses_its_privilege_when_row_security_is_disabled() {
        let (table, readers) = (protected_table(), readers());
        let expected = TableChange {
            row_security: Some(false),
            drop_policies: vec![GROUP_ROLE, ADA],
            revoke: vec![ADA],
            ..TableChange::default()
        };
        assert_eq!(plan_table(&table, &readers[..1]), expected);
    }

    #[test]
    fn tampering_is_repaired() {
        let readers = readers();
        let disabled = TableAccess { row_security: false, ..protected_table() };
        assert_eq!(plan_table(&disabled, &readers), TableChange { row_security: Some(true), ..TableChange::default() });
        let mut altered = protected_table();
        altered.policies.insert(ADA.to_owned(), false);
        let change = plan_table(&altered, &readers);
        assert_eq!((change.drop_policies, change.grant), (vec![ADA], vec![&readers[1]]));
    }

    #[test]
    fn foreign_row_security_withholds_the_table_and_stays_enabled() {
        let readers = readers();
        let with_policy = TableAccess { has_foreign_policy: true, ..protected_table() };
        let change = plan_table(&with_policy, &readers);
        assert_eq!((change.row_security, change.revoke, change.grant.len()), (None, vec![GROUP_ROLE, ADA], 0));
        let enabled = TableAccess { row_security: true, ..TableAccess::default() };
        assert_eq!(plan_table(&enabled, &readers[..1]), TableChange { is_withheld: true, ..TableChange::default() });
    }

    #[test]
    fn role_of_an_earlier_login_or_with_more_privileges_is_not_current() {
        let login = |salt: &str| SqlLogin {
            prefix: Some("a:".parse().unwrap()),
            verifier: ScramVerifier(format!("SCRAM-SHA-256$4096:{salt}$a:b")),
            created_s: 0,
            expires_s: None,
        };
        let role = || ActualRole {
            oid: 1,
            name: ADA.to_owned(),
            comment: Some(role_comment(&login("first"))),
            can_login: true,
            is_privileged: false,
            member_of: Vec::new(),
        };
        let name = "ada".parse().unwrap();
        assert!(role().implements(&name, &login("first")));
        assert!(!role().implements(&name, &login("second")));
        assert!(!ActualRole { is_privileged: true, ..role() }.implements(&name, &login("first")));
        assert!(!ActualRole { member_of: vec![GROUP_ROLE.to_owned()], ..role() }.implements(&name, &login("first")));
    }
}
