//! Transfers the rows with given keys from one table of a source to one table of a copy.
//!
//! Binary `COPY` is cheapest per row, but takes 3 round trips that the driver cannot pipeline. A
//! catch-up of many collections would spend its time on those, so a few rows are sent as text instead.

use crate::postgres::copy_pipe::pipe;
use crate::postgres::error::PgError;
use crate::postgres::session::PgSession;
use futures::future::try_join_all;
use futures::try_join;

/// A transfer with more keys uses `COPY`.
const MAX_TEXT_KEYS: usize = 8;
/// The text transfers in one pipeline. Their rows are held in memory.
const PIPELINE_DEPTH: usize = 16;

/// `COPY` takes no parameters, so 2 settings hold the namespaces `$1` and the keys `$2`.
const BIND_KEYS: &str = "select set_config('atoll.namespaces', $1::text, false) is null,
                                set_config('atoll.keys', $2::text, false) is null";
const BOUND_KEYS: &str = "current_setting('atoll.namespaces')::text[], current_setting('atoll.keys')::text[]";

/// Rows to transfer. The caller begins and ends the sessions' transactions.
pub(super) struct RowTransfer<'a> {
    /// A session on the source.
    pub(super) reader: &'a PgSession,
    /// A session on this server.
    pub(super) writer: &'a PgSession,
    /// The quoted, qualified name of the source's table.
    pub(super) source: &'a str,
    /// The quoted, qualified name of the copy's table.
    pub(super) copy: String,
    /// The copy's columns in their order, except the last one, `written`.
    pub(super) columns: String,
    pub(super) keys: KeyArrays<'a>,
}

/// Distinct primary keys, as parallel arrays.
#[derive(Default)]
pub(super) struct KeyArrays<'a> {
    pub(super) namespaces: Vec<&'a str>,
    pub(super) keys: Vec<&'a str>,
}

/// Gives the transfers' keys the state that they have on the source. A key that the source lacks is
/// deleted from its copy.
pub(super) async fn replace_all(transfers: Vec<RowTransfer<'_>>) -> Result<(), PgError> {
    let (small, large): (Vec<_>, Vec<_>) = transfers.into_iter().partition(RowTransfer::is_small);

    for pipeline in small.chunks(PIPELINE_DEPTH) {
        try_join_all(pipeline.iter().map(RowTransfer::replace_as_text)).await?;
    }

    for transfer in &large {
        try_join!(transfer.delete(), transfer.insert())?;
    }
    Ok(())
}

impl RowTransfer<'_> {
    /// Inserts the rows, which the copy must not have yet. Returns their size in bytes.
    pub(super) async fn insert(&self) -> Result<u64, PgError> {
        let KeyArrays { namespaces, keys } = &self.keys;
        let copy_out = format!("copy ({}) to stdout (format binary)", self.read_query("entry.*", BOUND_KEYS));
        let copy_in = format!("copy {} ({}) from stdin (format binary)", self.copy, self.columns);

        let bind = async { self.reader.query("select a source's rows", BIND_KEYS, &[namespaces, keys]).await };
        let stream = Box::pin(pipe(self.reader, &copy_out, self.writer, &copy_in));
        let (_, bytes) = try_join!(bind, stream)?;
        Ok(bytes)
    }

    /// The text of every column's type is lossless under the settings of a move's sessions.
    async fn replace_as_text(&self) -> Result<(), PgError> {
        let Self { copy, columns, keys: KeyArrays { namespaces, keys }, .. } = self;

        // The null stands for `written`, so that the text is a literal of the copy's row type.
        let query = self.read_query("row(entry.*, null)::text", "$1, $2");
        let rows = self.reader.query("read a source's rows", &query, &[namespaces, keys]).await?;
        let literals: Vec<&str> = rows.iter().map(|row| row.get(0)).collect();

        let statement = format!("insert into {copy} ({columns}) select {columns} from unnest($1::{copy}[])");
        let insert = async { self.writer.execute("write rows to a copy", &statement, &[&literals]).await };
        try_join!(self.delete(), insert)?;
        Ok(())
    }

    async fn delete(&self) -> Result<u64, PgError> {
        let KeyArrays { namespaces, keys } = &self.keys;
        let statement = include_str!("delete_rows.sql").replace("{table}", &self.copy);
        self.writer.execute("delete changed rows from a copy", &statement, &[namespaces, keys]).await
    }

    fn read_query(&self, output: &str, keys: &str) -> String {
        format!(
            include_str!("read_rows.sql"),
            output = output,
            keys = keys,
            columns = self.columns,
            table = self.source
        )
    }

    fn is_small(&self) -> bool {
        self.keys.keys.len() <= MAX_TEXT_KEYS
    }
}
