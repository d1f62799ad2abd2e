//! `atoll export`: entries as NDJSON, streamed.

use super::client::{Client, empty};
use super::error::{CommandError, ShownProblem};
use super::output::{Output, say};
use super::signals::stopped;
use super::{InCollection, path};
use atoll_proto::Namespace;
use flate2::Compression;
use flate2::write::GzEncoder;
use http::Method;
use http_body_util::BodyExt;
use rustix::fs::OFlags;
use serde::Deserialize;
use serde::de::IgnoredAny;
use serde_json::value::RawValue;
use std::collections::BTreeMap;
use std::fs::{File, Metadata, Permissions, TryLockError};
use std::io::{BufWriter, Write};
use std::os::unix::fs::{MetadataExt, OpenOptionsExt, PermissionsExt, fchown};
use std::path::{Path, PathBuf};

const AFTER_HELP: &str = "\
Examples:
  atoll export --namespace team-a:notes > notes.jsonl
  atoll export --output all.jsonl.gz";

/// What `atoll export` takes.
#[derive(Debug, clap::Args)]
#[command(after_help = AFTER_HELP)]
pub(crate) struct ExportArgs {
    #[command(flatten)]
    collection: InCollection,
    /// Only this namespace.
    #[arg(long, value_name = "NAMESPACE")]
    namespace: Option<Namespace>,
    /// File to write; it appears under this name only when it is whole, and gzipped if that ends in .gz. Without it, or with -, standard output.
    #[arg(long, short, value_name = "FILE")]
    output: Option<PathBuf>,
}

/// Copies the coordinator's lines to a file or to standard output.
pub(crate) async fn run(args: ExportArgs, client: &Client, _output: &Output) -> Result<(), CommandError> {
    let output = file_of(args.output);
    let query = path::query(&[("namespace", args.namespace.map(String::from))]);
    let from = path::collection(&args.collection.collection, &format!("/export{query}"));
    let saved = tokio::select! {
        saved = save(client, &from, output.as_deref(), entry_or_nothing) => saved,
        // Without a file there is nothing to remove.
        error = stopped("export"), if output.is_some() => Err(error),
    };
    // Of a coordinator that fails, what came before may be of use; a disk that is full would stay so.
    if let (Err(error), Some(target)) = (&saved, &output) {
        let has_some = std::fs::metadata(unfinished(target)).is_ok_and(|file| file.len() > 0);
        if !has_some || matches!(error, CommandError::Stopped(_) | CommandError::File { .. }) {
            discard(target);
        } else if matches!(error, CommandError::Broken { .. } | CommandError::Problem(_)) {
            say(format_args!("what came before the error is in {}", unfinished(target).display()));
        }
    }
    let (lines, ()) = saved?;
    if let Some(target) = output {
        say(format_args!("{lines} entries exported to {}", target.display()));
    }
    Ok(())
}

/// The file to write; none for standard output.
pub(super) fn file_of(output: Option<PathBuf>) -> Option<PathBuf> {
    output.filter(|file| file != Path::new("-"))
}

/// An export has no mark at its end. But half a line is seen, and an answer of what is no coordinator.
fn entry_or_nothing(last: &[u8]) -> Option<()> {
    let entry = serde_json::from_slice::<BTreeMap<String, IgnoredAny>>(last);
    (last.is_empty() || entry.is_ok_and(|entry| entry.contains_key("key"))).then_some(())
}

/// Copies the coordinator's lines to a file, which is there when it is whole and on the disk, or to standard output. A file whose name ends in
/// `.gz` is gzipped. Gives the number of lines, and what `end` finds in the last one: nothing if they are not whole.
pub(super) async fn save<T>(
    client: &Client,
    from: &str,
    target: Option<&Path>,
    end: impl Fn(&[u8]) -> Option<T>,
) -> Result<(u64, T), CommandError> {
    let Some(target) = target else {
        return copy(client, from, &mut std::io::stdout().lock(), CommandError::Output, end).await;
    };
    // The whole file would take the place of a link, a device or a pipe.
    let before = std::fs::symlink_metadata(target).ok();
    if before.as_ref().is_some_and(|there| !there.is_file()) {
        let told = format!("{} is no regular file: name another, or lead standard output there", target.display());
        return Err(CommandError::Usage(told));
    }
    let unfinished = unfinished(target);
    let failed = |source| CommandError::File { doing: "write", path: unfinished.clone(), source };
    let mut file = BufWriter::new(alone(&unfinished, before.as_ref())?);
    let copied = match target.extension().is_some_and(|extension| extension == "gz") {
        true => {
            let mut packed = GzEncoder::new(&mut file, Compression::fast());
            let copied = copy(client, from, &mut packed, failed, end).await?;
            packed.finish().map_err(failed)?;
            copied
        }
        false => copy(client, from, &mut file, failed, end).await?,
    };
    // Held until it has its name: nobody else may empty it before.
    let file = file.into_inner().map_err(|error| failed(error.into_error()))?;
    file.sync_all().map_err(failed)?;
    let renamed = std::fs::rename(&unfinished, target);
    // The name has to be on the disk too.
    let folder = target.parent().filter(|folder| *folder != Path::new("")).unwrap_or(Path::new("."));
    let synced = renamed.and_then(|()| File::open(folder)?.sync_all());
    synced.map_err(|source| CommandError::File { doing: "write", path: target.to_owned(), source })?;
    Ok(copied)
}

async fn copy<T>(
    client: &Client,
    from: &str,
    to: &mut impl Write,
    failed: impl Fn(std::io::Error) -> CommandError,
    end: impl Fn(&[u8]) -> Option<T>,
) -> Result<(u64, T), CommandError> {
    let mut body = client.stream(Method::GET, from, None, empty()).await?.into_body();
    // The last line so far is held back: it may say that there should be more.
    let (mut held, mut lines) = (Vec::new(), 0);
    while let Some(frame) = body.frame().await {
        // An answer that is cut off ends in an error here, because its last chunk never came.
        let Ok(data) = frame.map_err(|error| client.broken(error))?.into_data() else { continue };
        held.extend_from_slice(&data);
        let before_last = held.len().saturating_sub(1);
        let last = held[..before_last].iter().rposition(|byte| *byte == b'\n').map_or(0, |end| end + 1);
        lines += held[..last].iter().filter(|byte| **byte == b'\n').count() as u64;
        to.write_all(&held[..last]).map_err(&failed)?;
        held.drain(..last);
        // There may always be more to write at once: whoever waits beside this, for a signal, gets a turn.
        tokio::task::yield_now().await;
    }
    if let Ok(NotWhole { problem }) = serde_json::from_slice(&held) {
        to.flush().map_err(failed)?;
        let foreign = |source| CommandError::Foreign { url: client.base().to_owned(), status: 200, source };
        return Err(CommandError::Problem(Box::new(ShownProblem::parse(problem.get()).map_err(foreign)?)));
    }
    to.write_all(&held).map_err(&failed)?;
    to.flush().map_err(failed)?;
    let end = end(&held).ok_or_else(|| client.broken("the answer is not whole"))?;
    Ok((lines + u64::from(!held.is_empty()), end))
}

/// The last line of an export that ended early.
#[derive(Deserialize)]
struct NotWhole {
    problem: Box<RawValue>,
}

/// What a file is called until it is whole.
fn unfinished(target: &Path) -> PathBuf {
    let mut name = target.as_os_str().to_owned();
    name.push(".part");
    PathBuf::from(name)
}

/// Opens an unfinished file and empties it, unless another command writes it. It gets the rights of the file that it is to replace.
fn alone(path: &Path, replaced: Option<&Metadata>) -> Result<File, CommandError> {
    let failed = |source| CommandError::File { doing: "write", path: path.to_owned(), source };
    let mut options = File::options();
    // Its name can be guessed: a link that was put there would have another file emptied.
    options.write(true).create(true).truncate(false).custom_flags(OFlags::NOFOLLOW.bits().cast_signed());
    let file = options.mode(if replaced.is_some() { 0o600 } else { 0o666 }).open(path).map_err(failed)?;
    let opened = file.metadata().map_err(failed)?.ino();
    let is_ours = match file.try_lock() {
        // Who held it until now may have given it its final name. Not every file system has locks.
        Ok(()) | Err(TryLockError::Error(_)) => std::fs::metadata(path).is_ok_and(|named| named.ino() == opened),
        Err(TryLockError::WouldBlock) => false,
    };
    if !is_ours {
        let told = format!("another command writes {}: wait until it has ended, or name another file", path.display());
        return Err(CommandError::Failed(told));
    }
    file.set_len(0).map_err(failed)?;
    if let Some(replaced) = replaced {
        // What that file's group may do, no other shall.
        let kept = if fchown(&file, None, Some(replaced.gid())).is_ok() { 0o777 } else { 0o707 };
        // Not every file system has rights.
        let _ = file.set_permissions(Permissions::from_mode(replaced.mode() & kept | 0o600));
    }
    Ok(file)
}

/// Removes what is unfinished of a file, unless another command writes it.
pub(super) fn discard(target: &Path) {
    let path = unfinished(target);
    if let Ok(_held) = alone(&path, None) {
        let _ = std::fs::remove_file(path);
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;
    use crate::cli::testing::FakeCoordinator;

    #[tokio::test]
    async fn a_file_appears_when_it_is_whole() {
        let folder = tempfile::tempdir().unwrap();
        let target = folder.path().join("out.jsonl");
        let args = |target: &Path| ExportArgs {
            collection: InCollection { collection: "c".parse().unwrap() },
            namespace: Some(Namespace::parse("a:b").unwrap()),
            output: Some(target.to_owned()),
        };
        let fake = FakeCoordinator::answering(200, "{\"key\":\"1\"}\n{\"key\":\"2\"}\n").await;
        run(args(&target), &fake.client(), &Output::detect(false)).await.unwrap();
        assert!(fake.request().await.starts_with("GET /v1/collections/c/export?namespace=a%3Ab HTTP/1.1\r\n"));
        assert_eq!(std::fs::read_to_string(&target).unwrap().lines().count(), 2);

        let cut = folder.path().join("cut.jsonl");
        let fake = FakeCoordinator::cut_off(200, "{\"key\":\"1\"}\n").await;
        let error = run(args(&cut), &fake.client(), &Output::detect(false)).await.unwrap_err();
        assert!(matches!(error, CommandError::Broken { .. }), "{error}");
        assert!(!cut.exists());

        let ended = "{\"key\":\"1\"}\n{\"problem\":{\"code\":\"shard-unavailable\",\"detail\":\"no answer\"}}\n";
        let fake = FakeCoordinator::answering(200, ended).await;
        let error = run(args(&cut), &fake.client(), &Output::detect(false)).await.unwrap_err();
        let CommandError::Problem(problem) = &error else { panic!("{error}") };
        assert_eq!(problem.text, "{\"code\":\"shard-unavailable\",\"detail\":\"no answer\"}");
        assert!(!cut.exists());
        assert_eq!(std::fs::read_to_string(unfinished(&cut)).unwrap().lines().count(), 1, "the last line is no entry");

        for other in ["{\"key\":\"1\"}\n{\"key\":", "<html></html>\n", "{\"status\":\"ok\"}"] {
            let fake = FakeCoordinator::answering(200, other).await;
            let error = run(args(&target), &fake.client(), &Output::detect(false)).await.unwrap_err();
            assert!(matches!(error, CommandError::Broken { .. }), "{error}");
            assert_eq!(std::fs::read_to_string(&target).unwrap().lines().count(), 2, "the one of before stays");
        }
    }

    #[tokio::test]
    async fn a_link_is_not_replaced() {
        let folder = tempfile::tempdir().unwrap();
        let link = folder.path().join("latest.jsonl");
        std::os::unix::fs::symlink("monday.jsonl", &link).unwrap();
        let fake = FakeCoordinator::answering(200, "").await;
        let outcome = save(&fake.client(), "/", Some(link.as_path()), entry_or_nothing).await;
        let refusal = outcome.unwrap_err().to_string();
        assert!(refusal.contains("no regular file"), "{refusal}");
        assert!(link.is_symlink());
    }

    #[tokio::test]
    async fn a_private_file_stays_so_and_no_other_is_written_through_a_link() {
        let folder = tempfile::tempdir().unwrap();
        let (target, other) = (folder.path().join("out.jsonl"), folder.path().join("other"));
        std::fs::write(&other, "precious").unwrap();
        std::os::unix::fs::symlink(&other, unfinished(&target)).unwrap();
        let fake = FakeCoordinator::answering(200, "").await;
        save(&fake.client(), "/", Some(target.as_path()), entry_or_nothing).await.unwrap_err();
        assert_eq!(std::fs::read_to_string(&other).unwrap(), "precious");

        std::fs::remove_file(unfinished(&target)).unwrap();
        std::fs::rename(&other, &target).unwrap();
        std::fs::set_permissions(&target, Permissions::from_mode(0o640)).unwrap();
        save(&fake.client(), "/", Some(target.as_path()), entry_or_nothing).await.unwrap();
        assert_eq!(std::fs::metadata(&target).unwrap().mode() & 0o777, 0o640);
    }

    #[test]
    fn an_unfinished_file_is_written_by_one_command() {
        let folder = tempfile::tempdir().unwrap();
        let target = folder.path().join("out.jsonl");
        let mut first = alone(&unfinished(&target), None).unwrap();
        first.write_all(b"first").unwrap();
        let refusal = alone(&unfinished(&target), None).unwrap_err().to_string();
        assert!(refusal.contains("another command writes"), "{refusal}");
        discard(&target);
        assert_eq!(std::fs::read(unfinished(&target)).unwrap(), b"first");
        drop(first);
        assert_eq!(alone(&unfinished(&target), None).unwrap().metadata().unwrap().len(), 0);
        discard(&target);
        assert!(!unfinished(&target).exists());
    }
}
