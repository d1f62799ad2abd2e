//! `atoll export`: streams a collection's entries as NDJSON or Parquet.
//!
//! The download code is shared with `atoll backup`. It writes to a locked `.part` file and renames
//! that on success, so the target file is never incomplete.

use super::export_parquet::ParquetEncoder;
use crate::commands::CollectionSelector;
use crate::commands::signals::wait_for_shutdown;
use crate::output::error::CommandError;
use crate::output::{CliOutput, print_stderr};
use atoll_client::{ApiError, Client, Error, Method, path};
use atoll_common::fs::rename_durably;
use atoll_proto::Namespace;
use flate2::Compression;
use flate2::write::GzEncoder;
use rustix::fs::OFlags;
use serde::Deserialize;
use serde::de::IgnoredAny;
use serde_json::value::RawValue;
use std::collections::BTreeMap;
use std::fs::{File, Metadata, Permissions, TryLockError};
use std::io::{BufWriter, IsTerminal, Write};
use std::os::unix::fs::{MetadataExt, OpenOptionsExt, PermissionsExt, fchown};
use std::path::{Path, PathBuf};

const AFTER_HELP: &str = "\
Writes JSON Lines or Parquet, including vectors, in the format that `atoll import` reads. In
Parquet, the metadata is a column of JSON text. An export is not a snapshot, so it may include
concurrent writes. For a snapshot of all collections with their settings, use `atoll backup`.

Examples:
  atoll export --namespace team-a:notes > notes.jsonl
  atoll export --output all.jsonl.gz
  atoll export --output all.parquet";

/// Arguments of `atoll export`.
#[derive(Debug, clap::Args)]
#[command(after_help = AFTER_HELP)]
pub(crate) struct ExportArgs {
    #[command(flatten)]
    collection: CollectionSelector,
    /// Export only this namespace (default: all namespaces).
    #[arg(short, long, value_name = "NAMESPACE")]
    namespace: Option<Namespace>,
    /// Write to this file, gzipped if it ends in .gz. The file appears only once it is complete
    /// (default: standard output).
    #[arg(long, short, value_name = "FILE")]
    output: Option<PathBuf>,
    /// Output format (default: parquet if the file ends in .parquet, otherwise jsonl).
    #[arg(long, value_enum)]
    format: Option<ExportFormat>,
}

/// A file format that `atoll export` writes.
#[derive(Debug, Clone, Copy, PartialEq, Eq, clap::ValueEnum)]
enum ExportFormat {
    Jsonl,
    Parquet,
}

/// Streams the export to a file or to standard output.
pub(crate) async fn run(args: ExportArgs, client: &Client, _output: &CliOutput) -> Result<(), CommandError> {
    let output = output_file(args.output);
    let extension = output.as_deref().and_then(Path::extension);
    let is_parquet = extension.is_some_and(|extension| extension.eq_ignore_ascii_case("parquet"));
    let format = args.format.unwrap_or(if is_parquet { ExportFormat::Parquet } else { ExportFormat::Jsonl });
    if format == ExportFormat::Parquet && output.is_none() && std::io::stdout().is_terminal() {
        return Err(CommandError::Usage("Parquet is a binary format: pass --output FILE".to_owned()));
    }

    let query = path::query(&[("namespace", args.namespace.map(String::from))]);
    let request_path = path::collection(&args.collection.collection, &format!("/export{query}"));
    let result = tokio::select! {
        result = download_as(client, &request_path, output.as_deref(), format, check_last_entry) => result,
        // A signal needs handling only if there is a partial file to remove.
        error = wait_for_shutdown("export"), if output.is_some() => Err(error),
    };

    if let (Err(error), Some(target)) = (&result, &output) {
        keep_or_remove_partial(target, format, error);
    }

    let (lines, ()) = result?;
    if let Some(target) = output {
        print_stderr(format_args!("{lines} entries exported to {}", target.display()));
    }
    Ok(())
}

/// Keeps the partial file of a failed export if the coordinator failed, because its entries may be
/// useful. Removes it after a write error, which may mean that the disk is full, and if it is
/// Parquet, which is unreadable without its footer.
fn keep_or_remove_partial(target: &Path, format: ExportFormat, error: &CommandError) {
    let partial = partial_path(target);
    let has_data = format == ExportFormat::Jsonl && std::fs::metadata(&partial).is_ok_and(|file| file.len() > 0);

    if !has_data || matches!(error, CommandError::Interrupted(_) | CommandError::File { .. }) {
        remove_partial(target);
    } else if matches!(error, CommandError::Request(Error::ConnectionLost { .. } | Error::Api(_))) {
        print_stderr(format_args!("the entries received before the error are in {}", partial.display()));
    }
}

/// Returns the file to write, or `None` for standard output.
pub(super) fn output_file(output: Option<PathBuf>) -> Option<PathBuf> {
    output.filter(|file| file != Path::new("-"))
}

/// Returns `Some` if the last line is an entry or the export is empty. An export has no trailer,
/// but this check still catches a truncated line and a response from a server that is not a
/// coordinator.
fn check_last_entry(last_line: &[u8]) -> Option<()> {
    let entry = serde_json::from_slice::<BTreeMap<String, IgnoredAny>>(last_line);
    (last_line.is_empty() || entry.is_ok_and(|entry| entry.contains_key("key"))).then_some(())
}

/// Streams the NDJSON response of `request_path` to `target`, or to standard output if that is
/// `None`.
///
/// The file is gzipped if its name ends in `.gz`, and appears only once it is complete and fsynced.
/// `end_check` receives the last line, and must return `None` if the stream is truncated. Returns
/// the number of lines and the value from `end_check`.
///
/// # Errors
///
/// Fails if the request fails, the stream is truncated or the output cannot be written. The partial
/// file is left in place, and the caller can remove it with [`remove_partial`].
pub(super) async fn download<T>(
    client: &Client,
    request_path: &str,
    target: Option<&Path>,
    end_check: impl Fn(&[u8]) -> Option<T>,
) -> Result<(u64, T), CommandError> {
    download_as(client, request_path, target, ExportFormat::Jsonl, end_check).await
}

/// Like [`download`], but converts the lines to `format`.
async fn download_as<T>(
    client: &Client,
    request_path: &str,
    target: Option<&Path>,
    format: ExportFormat,
    end_check: impl Fn(&[u8]) -> Option<T>,
) -> Result<(u64, T), CommandError> {
    let Some(target) = target else {
        if format == ExportFormat::Parquet {
            return copy_as_parquet(client, request_path, std::io::stdout(), CommandError::Output, end_check).await;
        }
        return copy_lines(client, request_path, &mut std::io::stdout().lock(), CommandError::Output, end_check).await;
    };

    // The final rename would replace a symlink, device or FIFO instead of writing to it.
    let existing = std::fs::symlink_metadata(target).ok();
    if existing.as_ref().is_some_and(|metadata| !metadata.is_file()) {
        let message = format!(
            "{} is not a regular file: choose another path, or redirect standard output to it",
            target.display()
        );
        return Err(CommandError::Usage(message));
    }

    let partial = partial_path(target);
    let write_error = |source| CommandError::File { operation: "write", path: partial.clone(), source };
    let mut file = BufWriter::new(open_exclusive(&partial, existing.as_ref())?);
    let copied = if format == ExportFormat::Parquet {
        copy_as_parquet(client, request_path, &mut file, write_error, end_check).await?
    } else if target.extension().is_some_and(|extension| extension == "gz") {
        let mut encoder = GzEncoder::new(&mut file, Compression::fast());
        let copied = copy_lines(client, request_path, &mut encoder, write_error, end_check).await?;
        encoder.finish().map_err(write_error)?;
        copied
    } else {
        copy_lines(client, request_path, &mut file, write_error, end_check).await?
    };

    // Keep the file open, and thus locked, until after the rename, so that no other process can
    // truncate it.
    let file = file.into_inner().map_err(|error| write_error(error.into_error()))?;
    file.sync_all().map_err(write_error)?;
    let renamed = rename_durably(&partial, target);
    renamed.map_err(|source| CommandError::File { operation: "write", path: target.to_owned(), source })?;

    Ok(copied)
}

/// Like [`copy_lines`], but writes a Parquet file, whose footer is written only on success.
async fn copy_as_parquet<T>(
    client: &Client,
    request_path: &str,
    writer: impl Write + Send,
    write_error: impl Fn(std::io::Error) -> CommandError,
    end_check: impl Fn(&[u8]) -> Option<T>,
) -> Result<(u64, T), CommandError> {
    let mut encoder = Box::new(ParquetEncoder::new(writer).map_err(&write_error)?);
    let copied = copy_lines(client, request_path, &mut encoder, &write_error, end_check).await?;
    encoder.finish().map_err(write_error)?;
    Ok(copied)
}

/// Copies the response to `writer`. Fails if the last line is an error report, which is not copied,
/// or if `end_check` rejects it. Returns the number of lines and the value from `end_check`.
async fn copy_lines<T>(
    client: &Client,
    request_path: &str,
    writer: &mut impl Write,
    write_error: impl Fn(std::io::Error) -> CommandError,
    end_check: impl Fn(&[u8]) -> Option<T>,
) -> Result<(u64, T), CommandError> {
    let mut response = client.request(Method::GET, request_path).stream().await?;

    // Hold back the latest line, because the last one may be an error report instead of data.
    let mut pending = Vec::new();
    let mut lines = 0;
    while let Some(data) = response.chunk().await? {
        pending.extend_from_slice(&data);

        let search_end = pending.len().saturating_sub(1);
        let last_line_start =
            pending[..search_end].iter().rposition(|byte| *byte == b'\n').map_or(0, |newline| newline + 1);
        let earlier_lines = &pending[..last_line_start];
        lines += earlier_lines.iter().filter(|byte| **byte == b'\n').count() as u64;
        writer.write_all(earlier_lines).map_err(&write_error)?;
        pending.drain(..last_line_start);

        // The next chunk may always be ready. Yield so that the caller's `select!` can notice a
        // signal.
        tokio::task::yield_now().await;
    }

    debug_assert!(pending.iter().rev().skip(1).all(|byte| *byte != b'\n'), "only the last line is held back");
    if let Ok(ErrorTrailer { problem }) = serde_json::from_slice(&pending) {
        writer.flush().map_err(write_error)?;
        let problem = ApiError::parse(problem.get()).map_err(|source| CommandError::invalid_line(client, source))?;
        return Err(CommandError::Request(problem.into()));
    }

    writer.write_all(&pending).map_err(&write_error)?;
    writer.flush().map_err(write_error)?;

    let end = end_check(&pending).ok_or_else(|| CommandError::invalid_stream(client, "the response is truncated"))?;
    Ok((lines + u64::from(!pending.is_empty()), end))
}

/// The last line of a stream that failed partway through.
#[derive(Deserialize)]
struct ErrorTrailer {
    problem: Box<RawValue>,
}

/// Returns the path that `target` is written to until it is complete.
fn partial_path(target: &Path) -> PathBuf {
    let mut name = target.as_os_str().to_owned();
    name.push(".part");
    PathBuf::from(name)
}

/// Opens, locks and truncates a partial file, and gives it the group and permissions of the file
/// that it will replace, plus read and write access for the owner. Fails if another process holds
/// the lock.
fn open_exclusive(path: &Path, replaced: Option<&Metadata>) -> Result<File, CommandError> {
    let write_error = |source| CommandError::File { operation: "write", path: path.to_owned(), source };
    let mut options = File::options();
    // The path is predictable, so following a planted symlink could truncate an unrelated file.
    options.write(true).create(true).truncate(false).custom_flags(OFlags::NOFOLLOW.bits().cast_signed());
    options.mode(if replaced.is_some() { 0o600 } else { 0o666 });
    let file = options.open(path).map_err(write_error)?;

    let inode = file.metadata().map_err(write_error)?.ino();
    let is_ours = match file.try_lock() {
        // The previous lock holder may have renamed the file since we opened it. Lock errors are
        // ignored, because some file systems do not support locks.
        Ok(()) | Err(TryLockError::Error(_)) => std::fs::metadata(path).is_ok_and(|current| current.ino() == inode),
        Err(TryLockError::WouldBlock) => false,
    };
    if !is_ours {
        let message =
            format!("another process is writing {}: wait for it to finish, or choose another file", path.display());
        return Err(CommandError::Failed(message));
    }

    file.set_len(0).map_err(write_error)?;
    if let Some(replaced) = replaced {
        // If the group cannot be preserved, do not grant its permissions to a different group.
        let mode_mask = if fchown(&file, None, Some(replaced.gid())).is_ok() { 0o777 } else { 0o707 };
        // Some file systems do not support permissions.
        let _ = file.set_permissions(Permissions::from_mode(replaced.mode() & mode_mask | 0o600));
    }

    Ok(file)
}

/// Removes the partial file of `target`, unless another process is writing to it.
pub(super) fn remove_partial(target: &Path) {
    let path = partial_path(target);
    if let Ok(_lock) = open_exclusive(&path, None) {
        let _ = std::fs::remove_file(path);
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;
    use atoll_client::testing::FakeCoordinator;

    #[tokio::test]
    async fn file_appears_only_when_export_is_complete() {
        let directory = tempfile::tempdir().unwrap();
        let target = directory.path().join("out.jsonl");
        let args = |target: &Path| ExportArgs {
            collection: CollectionSelector { collection: "c".parse().unwrap() },
            namespace: Some(Namespace::parse("a:b").unwrap()),
            output: Some(target.to_owned()),
            format: None,
        };
        let fake = FakeCoordinator::with_response(200, "{\"key\":\"1\"}\n{\"key\":\"2\"}\n").await;
        run(args(&target), &fake.client(), &CliOutput::detect(false)).await.unwrap();
        assert!(fake.next_request().await.starts_with("GET /v1/collections/c/export?namespace=a%3Ab HTTP/1.1\r\n"));
        assert_eq!(std::fs::read_to_string(&target).unwrap().lines().count(), 2);

        let truncated = directory.path().join("cut.jsonl");
        let fake = FakeCoordinator::with_truncated_response(200, "{\"key\":\"1\"}\n").await;
        let error = run(args(&truncated), &fake.client(), &CliOutput::detect(false)).await.unwrap_err();
        assert!(matches!(error, CommandError::Request(Error::ConnectionLost { .. })), "{error}");
        assert!(!truncated.exists());

        let failed_body = "{\"key\":\"1\"}\n{\"problem\":{\"code\":\"shard-unavailable\",\"detail\":\"no answer\"}}\n";
        let fake = FakeCoordinator::with_response(200, failed_body).await;
        let error = run(args(&truncated), &fake.client(), &CliOutput::detect(false)).await.unwrap_err();
        let CommandError::Request(Error::Api(problem)) = &error else { panic!("{error}") };
        assert_eq!(problem.document, "{\"code\":\"shard-unavailable\",\"detail\":\"no answer\"}");
        assert!(!truncated.exists());
        assert_eq!(
            std::fs::read_to_string(partial_path(&truncated)).unwrap().lines().count(),
            1,
            "the error line should not be written"
        );

        for body in ["{\"key\":\"1\"}\n{\"key\":", "<html></html>\n", "{\"status\":\"ok\"}"] {
            let fake = FakeCoordinator::with_response(200, body).await;
            let error = run(args(&target), &fake.client(), &CliOutput::detect(false)).await.unwrap_err();
            assert!(matches!(error, CommandError::Request(Error::ConnectionLost { .. })), "{error}");
            assert_eq!(
                std::fs::read_to_string(&target).unwrap().lines().count(),
                2,
                "the previous file should be intact"
            );
        }
    }

    #[tokio::test]
    async fn symlink_target_is_rejected() {
        let directory = tempfile::tempdir().unwrap();
        let link = directory.path().join("latest.jsonl");
        std::os::unix::fs::symlink("monday.jsonl", &link).unwrap();
        let fake = FakeCoordinator::with_response(200, "").await;
        let outcome = download(&fake.client(), "/", Some(link.as_path()), check_last_entry).await;
        let error = outcome.unwrap_err().to_string();
        assert!(error.contains("not a regular file"), "{error}");
        assert!(link.is_symlink());
    }

    #[tokio::test]
    async fn partial_symlink_is_rejected_and_permissions_are_preserved() {
        let directory = tempfile::tempdir().unwrap();
        let target = directory.path().join("out.jsonl");
        let other = directory.path().join("other");
        std::fs::write(&other, "precious").unwrap();
        std::os::unix::fs::symlink(&other, partial_path(&target)).unwrap();
        let fake = FakeCoordinator::with_response(200, "").await;
        download(&fake.client(), "/", Some(target.as_path()), check_last_entry).await.unwrap_err();
        assert_eq!(std::fs::read_to_string(&other).unwrap(), "precious");

        std::fs::remove_file(partial_path(&target)).unwrap();
        std::fs::rename(&other, &target).unwrap();
        std::fs::set_permissions(&target, Permissions::from_mode(0o640)).unwrap();
        download(&fake.client(), "/", Some(target.as_path()), check_last_entry).await.unwrap();
        assert_eq!(std::fs::metadata(&target).unwrap().mode() & 0o777, 0o640);
    }

    #[test]
    fn partial_file_allows_only_one_writer() {
        let directory = tempfile::tempdir().unwrap();
        let target = directory.path().join("out.jsonl");
        let mut first = open_exclusive(&partial_path(&target), None).unwrap();
        first.write_all(b"first").unwrap();
        let error = open_exclusive(&partial_path(&target), None).unwrap_err().to_string();
        assert!(error.contains("another process is writing"), "{error}");
        remove_partial(&target);
        assert_eq!(std::fs::read(partial_path(&target)).unwrap(), b"first");
        drop(first);
        assert_eq!(open_exclusive(&partial_path(&target), None).unwrap().metadata().unwrap().len(), 0);
        remove_partial(&target);
        assert!(!partial_path(&target).exists());
    }
}
