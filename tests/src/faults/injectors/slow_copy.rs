//! Throttles the initial table copy of a move, so that a fault can hit in the middle of it.
//!
//! A trigger on the target sleeps for each row while a flag file exists. Its function is in the
//! schema `atoll`, because a rollback would keep a copy that has a foreign trigger.

use crate::cluster::layout::WorkerLayout;
use crate::cluster::sql;
use crate::support::poll;
use std::path::PathBuf;
use std::time::Duration;

const TIMEOUT: Duration = Duration::from_secs(30);

pub(crate) struct SlowCopy {
    dsn: String,
    table: String,
    flag_file: PathBuf,
}

impl SlowCopy {
    /// Installs the trigger. The target must have created `table`, and must not have started
    /// to copy rows.
    pub(crate) async fn install(target: &WorkerLayout, table: &str, flag_file: PathBuf) -> Self {
        std::fs::write(&flag_file, "").expect("the flag file's directory is writable");
        let statements = format!(
            "create function atoll.slow_copy() returns trigger language plpgsql security definer as
                 $$ begin
                     if (pg_stat_file('{}', true)).size is not null then perform pg_sleep(0.003); end if;
                     return new;
                 end $$;
             create trigger slow_copy before insert on {table}
                 for each row execute function atoll.slow_copy();
             alter table {table} enable always trigger slow_copy",
            flag_file.display()
        );
        let dsn = target.owner_dsn();
        sql::rows(&dsn, &statements).await;
        Self { dsn, table: table.to_owned(), flag_file }
    }

    /// Waits until the copy is running and has processed some rows.
    pub(crate) async fn wait_until_in_progress(&self) {
        let progress = format!(
            "select tuples_processed from pg_stat_progress_copy
              where relid = to_regclass('{}') and tuples_processed > 0",
            self.table
        );
        poll::until("rows to be copied", TIMEOUT, async || {
            if sql::rows(&self.dsn, &progress).await.is_empty() { Err("no rows yet".to_owned()) } else { Ok(()) }
        })
        .await;
    }

    /// Lets the copy continue at full speed.
    pub(crate) fn release(&self) {
        let _ = std::fs::remove_file(&self.flag_file);
    }

    /// Removes the trigger. Retries if an index build holds the table.
    pub(crate) async fn uninstall(self) {
        poll::until("the trigger to be dropped", TIMEOUT, async || {
            sql::try_rows(&self.dsn, "drop function if exists atoll.slow_copy() cascade").await
        })
        .await;
    }
}
