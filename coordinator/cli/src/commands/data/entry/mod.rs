//! `atoll put` and `atoll get`: write one entry, and read entries by key. The submodules list, count
//! and delete entries.

pub(crate) mod count;
pub(crate) mod delete;
pub(crate) mod list;

use super::search::INCLUDES;
use super::vector_input::VectorInput;
use crate::commands::{CollectionSelector, connection, one_of};
use crate::output::error::CommandError;
use crate::output::{CliOutput, print_stderr, shell_word};
use atoll_client::{Client, Method, path};
use atoll_proto::api::entry::{
    Entry, EntryBody, EntryId, EntryList, GetEntriesRequest, IncludeField, Metadata, WriteResponse, WriteStatus,
};
use atoll_proto::api::problem::ProblemCode;
use atoll_proto::api::search::Consistency;
use atoll_proto::types::exact_number::{self, INEXACT_NUMBER};
use atoll_proto::types::json::PlainJson;
use atoll_proto::types::limits;
use atoll_proto::{ETag, EntryKey, Namespace};
use std::io::Read;
use std::num::NonZeroU32;
use std::path::{Path, PathBuf};

const PUT_HELP: &str = "\
If the collection has an embedder and you pass no vector, the vector is computed from the text.
Otherwise a new entry requires a vector, unless you pass --no-vector or the collection has no
vectors. All other fields are optional.

An existing entry is replaced: its text, metadata, tags and TTL are cleared unless you pass them
again. Its vector is kept unless a new one is passed or computed. To update only some fields, use
PATCH in the HTTP API, which merges metadata and keeps the other fields.

Examples:
  atoll put notes n-1 --value 'buy milk' --vector-file n-1.json --tag todo --metadata '{\"lang\":\"en\"}'
  atoll put notes n-1 --value-file n-1.txt --if-match 3-64b5c1a0f3e21
  echo 'buy milk' | atoll put notes n-2 --value-file - --vector-file n-2.json --if-absent";

const GET_HELP: &str = "\
Prints the entries that exist, and exits with status 1 if any key is missing.

Examples:
  atoll get noun.animal n-01901828
  atoll get noun.animal n-01901828 n-02106030 --include vector --json";

/// Arguments of `atoll put`.
#[derive(Debug, clap::Args)]
#[command(after_help = PUT_HELP)]
pub(crate) struct PutArgs {
    #[command(flatten)]
    collection: CollectionSelector,
    /// Namespace to write to. It does not need to be created first.
    namespace: Namespace,
    /// Key that identifies the entry within its namespace.
    key: EntryKey,
    /// Text of the entry.
    #[arg(long, value_name = "TEXT", conflicts_with = "value_file", allow_hyphen_values = true)]
    value: Option<String>,
    /// Read the text from this file, or from standard input if FILE is -.
    #[arg(long, value_name = "FILE")]
    value_file: Option<PathBuf>,
    #[command(flatten)]
    vector: VectorInput,
    /// Row to read if --vector-file is an f16bin file, counting from 0.
    #[arg(long, value_name = "N", default_value_t = 0, requires = "vector_file")]
    vector_row: u32,
    /// Store the entry without a vector, or remove its vector. Only keyword and hybrid searches
    /// find such an entry.
    #[arg(long, conflicts_with_all = ["vector", "vector_file"])]
    no_vector: bool,
    /// Expire the entry this long after its last write (default: the collection's TTL).
    #[arg(long, value_name = "SECONDS")]
    ttl: Option<NonZeroU32>,
    /// Metadata as a JSON object, such as '{"lang":"en"}'.
    #[arg(long, value_name = "JSON", value_parser = parse_metadata)]
    metadata: Option<Metadata>,
    /// Add a tag that searches can filter by (repeatable).
    #[arg(long, value_name = "WORD")]
    tag: Vec<String>,
    /// Write only if the stored entry has this ETag, as shown by `atoll get`.
    #[arg(long, value_name = "ETAG", conflicts_with = "if_absent")]
    if_match: Option<ETag>,
    /// Write only if the entry does not exist yet.
    #[arg(long)]
    if_absent: bool,
}

/// Arguments of `atoll get`.
#[derive(Debug, clap::Args)]
#[command(after_help = GET_HELP)]
pub(crate) struct GetArgs {
    #[command(flatten)]
    collection: CollectionSelector,
    /// Namespace to read from.
    namespace: Namespace,
    /// Keys of the entries to read, at most 1000.
    #[arg(required = true, num_args = 1..=limits::MAX_BATCH_ENTRIES)]
    keys: Vec<EntryKey>,
    /// Comma-separated fields to return for each entry.
    #[arg(
        long,
        value_delimiter = ',',
        value_parser = one_of::<IncludeField>(INCLUDES),
        default_value = "value,metadata,tags"
    )]
    include: Vec<IncludeField>,
}

fn parse_metadata(text: &str) -> Result<Metadata, String> {
    let PlainJson(metadata) = serde_json::from_str(text).map_err(|error| error.to_string())?;
    if !exact_number::is_exact_object(text.as_bytes()) {
        return Err(INEXACT_NUMBER.to_owned());
    }

    Ok(metadata)
}

/// Writes one entry, and retries once if the outcome is unknown.
pub(crate) async fn put(args: PutArgs, client: &Client, output: &CliOutput) -> Result<(), CommandError> {
    let stdin = Some(Path::new("-"));
    if args.value_file.as_deref() == stdin && args.vector.vector_file.as_deref() == stdin {
        return Err(CommandError::Usage(
            "--value-file and --vector-file cannot both read from standard input".to_owned(),
        ));
    }

    let value = match args.value_file {
        Some(file) => Some(read_text(&file)?),
        None => args.value,
    };
    let vector = if args.no_vector { Some(None) } else { args.vector.read(args.vector_row)?.map(Some) };
    let body =
        EntryBody { value, vector, metadata: args.metadata.unwrap_or_default(), tags: args.tag, ttl_seconds: args.ttl };

    // The idempotency key makes the retry below safe.
    let mut headers = vec![("idempotency-key", format!("{:032x}", rand::random::<u128>()))];
    if let Some(etag) = args.if_match {
        headers.push(("if-match", etag.quoted()));
    }
    if args.if_absent {
        headers.push(("if-none-match", "*".to_owned()));
    }

    let request_path = path::entry(&args.collection.collection, &args.namespace, &args.key);
    let may_embed = body.value.is_some() && body.vector.is_none();
    let send = || {
        let mut request = connection::request(client, Method::PUT, &request_path, may_embed).json(&body);
        for (name, value) in &headers {
            request = request.header(name, value);
        }
        request.send()
    };

    let response = match send().await {
        Err(first_error) if first_error.is_outcome_unknown() => match send().await {
            // The retry was inconclusive, so the first attempt may still have been applied.
            Err(error) if !error.is_final() => Err(first_error),
            response => response,
        },
        response => response,
    };

    let step = format!(
        "check the stored entry: atoll get -c {} {} {}",
        args.collection.collection,
        shell_word(args.namespace.as_str()),
        shell_word(args.key.as_str())
    );
    let codes = [ProblemCode::AlreadyExists, ProblemCode::VersionMismatch, ProblemCode::WriteOutcomeUnknown];
    let add_step = |error: CommandError, code| error.with_next_step(code, Some(step.clone()));
    let response = response.map_err(|error| codes.into_iter().fold(error.into(), add_step))?;

    if output.json {
        return output.print_line(response.text().trim_end());
    }
    report_write(&response.json()?, output)
}

/// Prints the result of a write. Fails if the entry was not written.
fn report_write(response: &WriteResponse, output: &CliOutput) -> Result<(), CommandError> {
    for result in &response.results {
        let status = match result.status {
            WriteStatus::Created => "created",
            WriteStatus::Updated => "updated",
            WriteStatus::Unchanged => "unchanged",
            WriteStatus::Failed => "failed",
        };
        match (&result.version, &result.problem) {
            (_, Some(problem)) => print_stderr(format_args!("{}: {problem}", result.key)),
            (Some(version), None) => {
                output.print_line(format_args!("{status}: {} at version {version}", result.key))?
            }
            (None, None) => output.print_line(format_args!("{status}: {}", result.key))?,
        }
    }

    if response.failed > 0 {
        return Err(CommandError::Failed("the entry was not written".to_owned()));
    }
    Ok(())
}

/// Prints the requested entries. Fails afterwards if any of them does not exist.
pub(crate) async fn get(args: GetArgs, client: &Client, output: &CliOutput) -> Result<(), CommandError> {
    let ids = args.keys.iter().map(|key| EntryId { namespace: args.namespace.clone(), key: key.clone() }).collect();
    let request_path = path::collection(&args.collection.collection, "/entries/get");
    let request =
        GetEntriesRequest { ids, include: args.include, consistency: Consistency::Primary, max_staleness_ms: None };
    let response = client.post(&request_path, &request).await?;
    let list: EntryList = response.json()?;

    if output.json {
        output.print_line(response.text().trim_end())?;
    } else {
        for (position, entry) in list.entries.iter().enumerate() {
            if position > 0 {
                output.print_line("")?;
            }
            output.print_untrusted(&format_entry(entry))?;
        }
    }

    let is_missing = |key: &&str| !list.entries.iter().any(|entry| entry.key == *key);
    let missing: Vec<&str> = args.keys.iter().map(EntryKey::as_str).filter(is_missing).collect();
    if !missing.is_empty() {
        return Err(CommandError::Failed(format!("namespace {} has no entry {}", args.namespace, missing.join(", "))));
    }

    Ok(())
}

fn format_entry(entry: &Entry) -> String {
    let mut lines = vec![
        format!("namespace  {}", entry.namespace),
        format!("key        {}", entry.key),
        format!("version    {}", entry.version),
        format!("etag       {}", entry.etag),
        format!("created    {}", entry.created_at),
        format!("updated    {}", entry.updated_at),
    ];

    if let Some(expires_at) = &entry.expires_at {
        lines.push(format!("expires    {expires_at}"));
    }
    if let Some(value) = &entry.value {
        lines.push(format!("value      {}", value.replace('\n', "\n           ")));
    }
    if let Some(metadata) = &entry.metadata {
        lines.push(format!("metadata   {}", metadata.as_str()));
    }
    if let Some(tags) = &entry.tags {
        lines.push(format!("tags       {}", tags.join(", ")));
    }
    if let Some(Some(vector)) = &entry.vector {
        let leading: Vec<String> = vector.as_slice().iter().take(4).map(f32::to_string).collect();
        let ellipsis = if vector.dimensions() > 4 { ", …" } else { "" };
        lines.push(format!(
            "vector     [{}{ellipsis}] ({} dimensions; --json prints all)",
            leading.join(", "),
            vector.dimensions()
        ));
    }

    lines.join("\n")
}

fn read_text(path: &Path) -> Result<String, CommandError> {
    let read_error = |source| CommandError::File { operation: "read", path: path.to_owned(), source };
    if path == Path::new("-") {
        let mut text = String::new();
        std::io::stdin().read_to_string(&mut text).map_err(read_error)?;
        return Ok(text);
    }

    std::fs::read_to_string(path).map_err(read_error)
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;
    use crate::cli::{Cli, Command};
    use atoll_client::testing::FakeCoordinator;
    use clap::Parser;

    #[test]
    fn entry_is_formatted_as_aligned_fields() {
        let entry: Entry = serde_json::from_value(serde_json::json!({
            "namespace":"n","key":"k","value":"two\nlines","metadata":{"a":1},"tags":["x","y"],
            "vector":[1,2,3,4,5],"version":7,"etag":"7-a",
            "created_at":"2026-01-01T00:00:00Z","updated_at":"2026-01-02T00:00:00Z"
        }))
        .unwrap();
        let text = format_entry(&entry);
        assert!(text.contains("value      two\n           lines\nmetadata   {\"a\":1}\ntags       x, y\n"), "{text}");
        assert!(text.ends_with("vector     [1, 2, 3, 4, …] (5 dimensions; --json prints all)"), "{text}");
    }

    const OUTCOME_UNKNOWN: &str =
        "{\"code\":\"write-outcome-unknown\",\"title\":\"Unknown\",\"detail\":\"first\",\"retryable\":true}";

    fn put_if_absent() -> PutArgs {
        let argv = ["atoll", "put", "n", "k", "--value", "v", "--if-absent"];
        let Command::Put(args) = Cli::try_parse_from(argv).unwrap().command else {
            panic!("expected a put command");
        };
        args
    }

    #[tokio::test]
    async fn unknown_outcome_is_retried_with_the_same_idempotency_key() {
        let written = "{\"results\":[{\"namespace\":\"n\",\"key\":\"k\",\"status\":\"created\",\"version\":1}],\
            \"written\":1,\"failed\":0}";
        let fake = FakeCoordinator::with_responses(vec![(504, OUTCOME_UNKNOWN), (200, written)]).await;
        put(put_if_absent(), &fake.client(), &CliOutput::detect(true)).await.unwrap();
        let key =
            |request: &str| request.lines().find(|line| line.starts_with("idempotency-key: ")).unwrap().to_owned();
        let first = fake.next_request().await;
        let second = fake.next_request().await;
        assert_eq!(key(&first), key(&second));
        assert!(second.contains("if-none-match: *"), "{second}");
    }

    #[tokio::test]
    async fn retry_error_is_reported_only_if_it_is_final() {
        let conflict = "{\"code\":\"already-exists\",\"title\":\"Exists\",\"detail\":\"second\"}";
        let unknown_again = OUTCOME_UNKNOWN.replace("first", "second");
        for (second, expected) in
            [((409, conflict), "Exists: second"), ((504, unknown_again.as_str()), "Unknown: first")]
        {
            let fake = FakeCoordinator::with_responses(vec![(504, OUTCOME_UNKNOWN), second]).await;
            let error = put(put_if_absent(), &fake.client(), &CliOutput::detect(true)).await.unwrap_err();
            assert_eq!(error.to_string(), expected);
        }
    }

    #[tokio::test]
    async fn missing_key_is_an_error() {
        let fake = FakeCoordinator::with_response(200, "{\"entries\":[]}").await;
        let args = GetArgs {
            collection: CollectionSelector { collection: "c".parse().unwrap() },
            namespace: Namespace::parse("n").unwrap(),
            keys: vec![EntryKey::parse("k").unwrap()],
            include: IncludeField::defaults(),
        };
        let error = get(args, &fake.client(), &CliOutput::detect(true)).await.unwrap_err();
        assert_eq!(error.to_string(), "namespace n has no entry k");
        let request = fake.next_request().await;
        assert!(request.starts_with("POST /v1/collections/c/entries/get HTTP/1.1\r\n"), "{request}");
    }
}
