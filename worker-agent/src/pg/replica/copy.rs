//! Data by another server: mended by pg_rewind, or copied anew. The caller has said durably that the data is unusable before it begins,
//! and takes that back when it is done. Both end with a standby that follows the server the data is of, for it is consistent only when
//! it has replayed what was written there meanwhile.

use super::settings::{self, Settings};
use super::{Replica, ReplicaError, TIMELINE, room};
use crate::pg::connect::PgError;
use crate::pg::init::{self, clean_environment};
use crate::pg::leftovers;
use crate::secret::Secret;
use atoll_proto::WorkerId;
use atoll_proto::agent::PostgresAddress;
use atoll_proto::group::{Disk, Server};
use std::collections::BTreeMap;
use std::ffi::OsStr;
use std::fs::Permissions;
use std::os::unix::fs::PermissionsExt;
use std::process::Stdio;
use std::time::Duration;
use tokio::time::{Instant, timeout};
use tokio_postgres::error::SqlState;

/// Until a standby that was rewound has replayed what it needs to be asked. It may lack a part of that which its source has thrown away,
/// and would wait for ever; a copy brings all of it along, and may take as long as it takes.
const REWOUND_LIMIT: Duration = Duration::from_secs(60);
/// A server that starts says so to whoever asks. One that says nothing for so long hangs.
const SILENCE_LIMIT: Duration = Duration::from_secs(60);
const LOOK_EVERY: Duration = Duration::from_millis(100);
/// What pg_rewind says, and succeeds, where both servers' timelines have one number. That does not make them the same: two servers that were
/// promoted without knowing of each other take the same one. So such data is copied.
const NOTHING_DONE: &str = "no rewind required";

impl Replica {
    /// An error while pg_rewind would take `from`'s log for the one that it was promoted from. Before version 16 it goes by the timeline of the
    /// last checkpoint, and the first one since a promotion ends a while after it.
    pub async fn can_rewind(
        &self,
        from: WorkerId,
        servers: &BTreeMap<WorkerId, PostgresAddress>,
    ) -> Result<(), ReplicaError> {
        let session = self.session_at(settings::address_of(servers, from)?).await?;
        let statement = format!("select {TIMELINE} = timeline_id from pg_control_checkpoint()");
        match session.query_one("tell its last checkpoint", &statement, &[]).await?.get::<_, bool>(0) {
            true => Ok(()),
            false => Err(ReplicaError::NotYet("the primary has written no checkpoint since its promotion")),
        }
    }

    /// Gives the data what `from` has, and takes from it what `from` has not. Cancel-safe: then it is half done.
    pub async fn rewind(
        &self,
        me: Disk,
        from: WorkerId,
        servers: &BTreeMap<WorkerId, PostgresAddress>,
    ) -> Result<(), ReplicaError> {
        let address = settings::address_of(servers, from)?;
        self.stop().await;
        // A crash is recovered from by a server of its own, which cannot be a standby's.
        init::remove_file(&self.layout.standby_signal())?;
        let source = settings::connection(address, &[], settings::COPY, None, self.authorities.as_deref());
        let arguments = [
            OsStr::new("--target-pgdata"),
            self.layout.data_dir().as_os_str(),
            OsStr::new("--source-server"),
            OsStr::new(&source),
        ];
        let said = self.program("pg_rewind", &arguments).await?;
        if said.contains(NOTHING_DONE) {
            return Err(ReplicaError::Program { program: "pg_rewind", said });
        }
        let late = |_| ReplicaError::NotYet("the data that it got does not become consistent");
        timeout(REWOUND_LIMIT, self.follow_after_copy(me, from, address)).await.map_err(late)?
    }

    /// Replaces the data by a copy of `from`'s. Cancel-safe: then it is half done.
    pub async fn copy(
        &self,
        me: Disk,
        from: WorkerId,
        servers: &BTreeMap<WorkerId, PostgresAddress>,
    ) -> Result<(), ReplicaError> {
        let address = settings::address_of(servers, from)?;
        let (parent, data) = (self.layout.unfinished(), self.layout.data_dir());
        self.stop().await;
        let copy_bytes = match self.can_copy(from, servers).await {
            Ok(session) => room::size_of(&session).await,
            Err(error @ ReplicaError::OtherMajor { theirs, .. }) => {
                // This data is of no more use, and by its version the agent's next start finds the programs for a copy.
                std::fs::create_dir_all(data).map_err(init::at(data))?;
                self.write(self.layout.version_file(), &format!("{theirs}\n"))?;
                return Err(error);
            }
            // Any other reason is told by pg_basebackup.
            Err(_) => None,
        };
        init::remove_tree(&parent)?;
        std::fs::create_dir(&parent).map_err(init::at(&parent))?;
        std::fs::set_permissions(&parent, Permissions::from_mode(0o755)).map_err(init::at(&parent))?;
        if let Some(copy_bytes) = copy_bytes {
            room::make(&self.layout, &parent, copy_bytes)?;
        }
        let (copy, old) = (parent.join("copy"), parent.join("old"));
        std::fs::create_dir(&copy).map_err(init::at(&copy))?;
        std::fs::set_permissions(&copy, Permissions::from_mode(0o700)).map_err(init::at(&copy))?;
        init::give(self.account.as_ref(), &copy)?;
        let source = settings::connection(address, &[], settings::COPY, None, self.authorities.as_deref());
        let arguments = [
            OsStr::new("--pgdata"),
            copy.as_os_str(),
            OsStr::new("--wal-method=stream"),
            OsStr::new("--checkpoint=fast"),
            OsStr::new("--dbname"),
            OsStr::new(&source),
        ];
        self.program("pg_basebackup", &arguments).await?;
        if data.exists() {
            std::fs::rename(data, &old).map_err(init::at(data))?;
        }
        std::fs::rename(&copy, data).map_err(init::at(data))?;
        if let Some(above) = data.parent() {
            std::fs::File::open(above).and_then(|folder| folder.sync_all()).map_err(init::at(above))?;
        }
        init::remove_tree(&parent)?;
        self.follow_after_copy(me, from, address).await
    }

    /// The settings came with the data, and are the other server's. Waits as long as the server replays what was written meanwhile.
    async fn follow_after_copy(&self, me: Disk, from: WorkerId, address: &PostgresAddress) -> Result<(), ReplicaError> {
        let connection = self.connection_to(me, address, &self.look_up(address).await)?;
        self.be_standby(&Settings::Following { worker: from, connection: &connection })?;
        init::write_settings(&self.layout, self.account.as_ref(), &self.settings)?;
        self.steering.start();
        let mut answered = Instant::now();
        loop {
            match self.look().await {
                Ok(found) if matches!(found.server, Server::Following { .. }) => return Ok(()),
                Ok(found) if matches!(found.server, Server::Stopped { .. }) => {
                    return Err(ReplicaError::NotYet("the server does not start on the data that it got"));
                }
                Err(error) if is_starting(&error) => answered = Instant::now(),
                Ok(_) | Err(_) if answered.elapsed() > SILENCE_LIMIT => {
                    return Err(ReplicaError::NotYet("the server does not answer on the data that it got"));
                }
                Ok(_) | Err(_) => {}
            }
            tokio::time::sleep(LOOK_EVERY).await;
        }
    }

    /// Runs one of PostgreSQL's programs as the server's account, and gives what it said. The password goes by the environment, which others
    /// cannot read. The server is stopped. What an earlier one that was cut off began may still write, and is ended first.
    async fn program(&self, program: &'static str, arguments: &[&OsStr]) -> Result<String, ReplicaError> {
        leftovers::end_processes(&self.layout).await;
        let path = self.install.bin.join(program);
        let password = Secret::read(&self.password_file)?;
        let mut command = std::process::Command::new(&path);
        command.args(arguments);
        clean_environment(&mut command);
        command.env("PGPASSWORD", password.expose());
        leftovers::overlook_dead(&self.layout, &mut command);
        if let Some(account) = &self.account {
            account.take_on(&mut command);
        }
        let mut command = tokio::process::Command::from(command);
        let output = command.stdin(Stdio::null()).kill_on_drop(true).output().await.map_err(init::at(&path))?;
        let said = String::from_utf8_lossy(&output.stderr).trim().to_owned();
        if output.status.success() {
            return Ok(said);
        }
        if is_unreached(program, &said) {
            return Err(ReplicaError::Unreached { program, said });
        }
        let said = format!("{}: {said}", output.status);
        Err(ReplicaError::Program { program, said })
    }
}

/// Whether the server says that it can't be asked yet.
pub fn is_starting(error: &ReplicaError) -> bool {
    let ReplicaError::Postgres(PgError::Refused { source, .. }) = error else { return false };
    source.code() == Some(&SqlState::CANNOT_CONNECT_NOW)
}

/// Whether the first that a program said is that the other server is not there, or not yet. The programs connect before they do anything else.
/// What that server refuses for any other reason it may go on refusing.
fn is_unreached(program: &str, said: &str) -> bool {
    let reason = said.strip_prefix(program).and_then(|rest| rest.strip_prefix(": error: ")).unwrap_or_default();
    let is_away =
        ["connection to server at ", "could not translate host name "].iter().any(|begin| reason.starts_with(begin));
    is_away && (!reason.contains("FATAL:") || reason.contains("the database system is "))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn who_was_not_reached_is_told_from_what_broke_off() {
        let is_unreached = |said: &str| is_unreached("pg_rewind", &format!("pg_rewind: {said}"));
        let failed = "error: connection to server at \"db\" (192.0.2.1), port 5432 failed: ";
        assert!(is_unreached(&format!("{failed}Connection refused\n\tIs the server running on that host?")));
        assert!(is_unreached(&format!("{failed}FATAL:  the database system is starting up")));
        assert!(is_unreached("error: could not translate host name \"db\" to address: Name or service not known"));
        assert!(!is_unreached(&format!("{failed}FATAL:  password authentication failed for user \"atoll_replica\"")));
        assert!(!is_unreached(&format!(
            "servers diverged at WAL location 0/3000000 on timeline 1\npg_rewind: {failed}"
        )));
        assert!(!is_unreached("error: could not fetch remote file \"global/pg_control\": no connection to the server"));
    }
}
