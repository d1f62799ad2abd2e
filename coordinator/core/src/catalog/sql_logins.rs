//! Applies the commands that create and remove SQL logins.

use super::{Catalog, CommandOutcome, CommandRejection};
use atoll_proto::SqlLoginName;
use atoll_proto::api::sql::MAX_SQL_LOGINS;
use atoll_proto::internal::sql_access::SqlLogin;

impl Catalog {
    /// Adds a login, and forgets those that had expired when it was created.
    pub(super) fn put_sql_login(&mut self, name: SqlLoginName, login: SqlLogin) -> CommandOutcome {
        let now_s = login.created_s;
        match self.sql_logins.get(&name) {
            // The command was retried.
            Some(existing) if *existing == login => return CommandOutcome::Unchanged,
            Some(existing) if !existing.is_expired(now_s) => {
                return CommandOutcome::Rejected(CommandRejection::SqlLoginTaken { name });
            }
            Some(_) | None => {}
        }

        if self.sql_logins.values().filter(|other| !other.is_expired(now_s)).count() >= MAX_SQL_LOGINS {
            return CommandOutcome::Rejected(CommandRejection::TooManySqlLogins);
        }

        self.sql_logins.retain(|_, other| !other.is_expired(now_s));
        self.sql_logins.insert(name, login);
        CommandOutcome::Done
    }

    pub(super) fn remove_sql_login(&mut self, name: &SqlLoginName) -> CommandOutcome {
        match self.sql_logins.remove(name) {
            Some(_) => CommandOutcome::Done,
            None => CommandOutcome::Unchanged,
        }
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;
    use atoll_proto::internal::sql_access::ScramVerifier;

    /// Adds a login that lives for 100 s.
    fn put(catalog: &mut Catalog, name: &str, created_s: i64) -> CommandOutcome {
        let verifier = ScramVerifier(created_s.to_string());
        let login = SqlLogin { verifier, created_s, expires_s: Some(created_s + 100) };
        catalog.put_sql_login(name.parse().unwrap(), login)
    }

    #[test]
    fn name_is_taken_until_the_login_expires() {
        let mut catalog = Catalog::default();
        assert_eq!(put(&mut catalog, "ada", 0), CommandOutcome::Done);
        assert_eq!(put(&mut catalog, "ada", 0), CommandOutcome::Unchanged);
        let taken = CommandRejection::SqlLoginTaken { name: "ada".parse().unwrap() };
        assert_eq!(put(&mut catalog, "ada", 99), CommandOutcome::Rejected(taken));
        assert_eq!(put(&mut catalog, "ada", 100), CommandOutcome::Done);
    }

    #[test]
    fn expired_logins_do_not_count_towards_the_limit() {
        let mut catalog = Catalog::default();
        for number in 0..MAX_SQL_LOGINS {
            assert_eq!(put(&mut catalog, &format!("login{number}"), 0), CommandOutcome::Done);
        }
        assert_eq!(put(&mut catalog, "ada", 99), CommandOutcome::Rejected(CommandRejection::TooManySqlLogins));
        assert_eq!(put(&mut catalog, "ada", 100), CommandOutcome::Done);
        assert_eq!(catalog.sql_logins.len(), 1);
    }
}
