//! Decides which roles to revoke and how to change a table's privileges. No I/O.

use atoll_proto::SqlLoginName;
use atoll_proto::api::sql::SQL_ROLE_PREFIX;
use atoll_proto::internal::sql_access::SqlLogin;
use serde::Deserialize;
use std::collections::BTreeMap;

/// The role whose members read all namespaces. It cannot log in, and is never dropped.
pub(super) const GROUP_ROLE: &str = "atoll_sql";
/// Matches the names of the roles that this module owns.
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
        self.name == name.role()
            && self.comment == Some(role_comment(login))
            && self.can_login
            && !self.is_privileged
            && self.member_of == [GROUP_ROLE]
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

/// The current access to a collection's table.
#[derive(Debug, Default, Deserialize)]
pub(super) struct TableAccess {
    pub(super) schema: String,
    pub(super) name: String,
    /// True if an administrator's row-level security applies. No login then gets access, because a
    /// policy could silently hide rows.
    pub(super) has_row_security: bool,
    /// Atoll's SQL roles with any privilege. The value is true if that is only `SELECT`.
    grants: BTreeMap<String, bool>,
}

/// The changes to one table's privileges.
#[derive(Debug, Default, PartialEq, Eq)]
pub(super) struct TableChange<'a> {
    /// The roles that lose all privileges.
    pub(super) revoke: Vec<&'a str>,
    /// True if [`GROUP_ROLE`] then gets `SELECT`.
    pub(super) grant: bool,
}

impl TableChange<'_> {
    pub(super) fn is_empty(&self) -> bool {
        self.revoke.is_empty() && !self.grant
    }
}

/// Returns the changes after which the only privilege of Atoll's SQL roles is [`GROUP_ROLE`]'s `SELECT`.
pub(super) fn plan_table(table: &TableAccess) -> TableChange<'_> {
    let should_read = !table.has_row_security;
    let is_current = should_read && table.grants.get(GROUP_ROLE) == Some(&true);

    let roles = table.grants.keys().map(String::as_str);
    let revoke = roles.filter(|role| *role != GROUP_ROLE || !is_current).collect();
    TableChange { revoke, grant: should_read && !is_current }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;
    use atoll_proto::internal::sql_access::ScramVerifier;

    const ADA: &str = "atoll_sql_ada";

    fn table(grants: &[(&str, bool)]) -> TableAccess {
        let grants = grants.iter().map(|(role, is_intact)| ((*role).to_owned(), *is_intact)).collect();
        TableAccess { grants, ..TableAccess::default() }
    }

    #[test]
    fn only_the_group_role_keeps_a_privilege() {
        assert_eq!(plan_table(&table(&[])), TableChange { revoke: Vec::new(), grant: true });
        assert!(plan_table(&table(&[(GROUP_ROLE, true)])).is_empty());

        let tampered = table(&[(GROUP_ROLE, false), (ADA, true)]);
        assert_eq!(plan_table(&tampered), TableChange { revoke: vec![GROUP_ROLE, ADA], grant: true });
    }

    #[test]
    fn row_security_withholds_the_table() {
        let protected = TableAccess { has_row_security: true, ..table(&[(GROUP_ROLE, true)]) };
        assert_eq!(plan_table(&protected), TableChange { revoke: vec![GROUP_ROLE], grant: false });
    }

    #[test]
    fn role_of_an_earlier_login_or_with_more_privileges_is_not_current() {
        let login = |salt: &str| SqlLogin {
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
            member_of: vec![GROUP_ROLE.to_owned()],
        };
        let name = "ada".parse().unwrap();
        assert!(role().implements(&name, &login("first")));
        assert!(!role().implements(&name, &login("second")));
        assert!(!ActualRole { is_privileged: true, ..role() }.implements(&name, &login("first")));
        assert!(!ActualRole { member_of: vec!["atoll_rw".to_owned()], ..role() }.implements(&name, &login("first")));
    }
}
