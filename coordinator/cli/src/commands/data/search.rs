//! `atoll search`: runs a vector, keyword or hybrid search, and prints the hits and the plan.

use super::like;
use super::query_text::QueryText;
use super::recency::RecencyOptions;
use super::scope::send_to_allowed_namespaces;
use super::vector_input::VectorInput;
use crate::commands::{CollectionSelector, connection, one_of};
use crate::output::error::CommandError;
use crate::output::{CliOutput, explain, format_table, or_dash, pluralize, print_stderr, to_single_line};
use atoll_client::{Client, Method, Response, path};
use atoll_proto::api::entry::{EntryId, IncludeField};
use atoll_proto::api::explain::{ExplainRequest, ExplainResponse};
use atoll_proto::api::filter::Filter;
use atoll_proto::api::problem::ProblemCode;
use atoll_proto::api::search::{
    CacheOutcome, CachePolicy, Consistency, Hit, PartialResultPolicy, SearchProfile, SearchRequest, SearchResponse,
    ShortReason,
};
use atoll_proto::api::text::{Highlight, SearchMode};
use atoll_proto::types::limits;
use atoll_proto::{EntryKey, Namespace};
use serde_json::{Value, json};
use std::num::ParseFloatError;

/// Values of `--profile`.
pub(crate) const PROFILES: &[&str] = &["accuracy", "balanced", "speed", "auto"];
/// Values of `--consistency`. `session` is omitted, because the CLI does not store session tokens.
const CONSISTENCIES: &[&str] = &["primary", "eventual"];
/// Values of `--include` for entries.
pub(crate) const INCLUDES: &[&str] = &["value", "metadata", "tags", "vector"];
/// Values of `--include` for hits.
pub(crate) const HIT_INCLUDES: &[&str] =
    &["value", "metadata", "tags", "vector", "created_at", "updated_at", "highlight"];

/// The arguments of which a search needs at least one.
const QUERY_ARGUMENTS: [&str; 5] = ["text", "vector", "vector_file", "like", "like_key"];

const AFTER_HELP: &str = "\
A vector search for TEXT requires a collection with an embedder. Keyword and hybrid searches require
a text index. `atoll collection create` sets both.

The search fails if a shard that it needs is unavailable.

Examples:
  atoll search \"a wild cat with a short tail\"
  atoll search \"tufted ears\" --mode hybrid --fusion score --vector-weight 0.7
  atoll search \"tufted ears\" --include highlight
  atoll search \"where does Ada live?\" --recency-half-life 30d --include value,updated_at
  atoll search --like noun.animal:n-01901828 -k 5
  atoll search --vector-file query.json --namespace team-a:notes --namespace team-b:notes
  atoll search --vector '[0.1, 0.2, 0.3]' --collection points --prefix team-a: --exclude team-a:old
  atoll search --like noun.animal:n-01901828 --filter '{\"must\":[{\"field\":\"tags\",\"any\":[\"v\"]}]}' --explain
  atoll search --like noun.animal:n-01901828 --explain --plan-only --pg-plan";

/// Arguments of `atoll search`.
#[derive(Debug, clap::Args)]
#[command(after_help = AFTER_HELP)]
#[command(group = clap::ArgGroup::new("query_vector").args(["vector", "vector_file", "like", "like_key"]))]
#[command(group = clap::ArgGroup::new("query").required(true).multiple(true).args(QUERY_ARGUMENTS))]
pub(crate) struct SearchArgs {
    #[command(flatten)]
    query: QueryText,
    #[command(flatten)]
    recency: RecencyOptions,
    #[command(flatten)]
    collection: CollectionSelector,
    #[command(flatten)]
    vector: VectorInput,
    /// Row to read if --vector-file is an f16bin file, counting from 0.
    #[arg(long, value_name = "N", default_value_t = 0, requires = "vector_file")]
    vector_row: u32,
    /// Use a stored entry's vector as the query, and omit that entry from the hits. The namespace
    /// ends at the first colon, and does not limit the search.
    #[arg(long, value_name = "NAMESPACE:KEY", value_parser = like::parse)]
    like: Option<EntryId>,
    /// Namespace of the query entry. Use this and --like-key instead of --like if the namespace
    /// contains a colon.
    #[arg(long, value_name = "NAMESPACE", requires = "like_key", conflicts_with_all = ["vector", "vector_file", "like"])]
    like_namespace: Option<Namespace>,
    /// Key of the query entry. Requires --like-namespace.
    #[arg(long, value_name = "KEY", requires = "like_namespace")]
    like_key: Option<EntryKey>,
    /// Number of hits to return, 1 to 1000.
    #[arg(
        short,
        long = "limit",
        value_name = "K",
        default_value_t = 10,
        value_parser = clap::value_parser!(u32).range(1..=i64::from(limits::MAX_K))
    )]
    k: u32,
    /// Skip this many of the best hits. The offset plus K is at most 1000.
    #[arg(long, value_name = "N", default_value_t = 0)]
    offset: u32,
    /// Limit the hits per `namespace`, or per value of a metadata path such as `metadata.doc`.
    #[arg(long, value_name = "FIELD")]
    group_by: Option<String>,
    /// With --group-by: the maximum number of hits per group (default: 1).
    #[arg(long, value_name = "N", requires = "group_by")]
    group_size: Option<u32>,
    /// Search this namespace (repeatable). Cannot be combined with --prefix, --all or --exclude.
    #[arg(short, long, value_name = "NAMESPACE", conflicts_with_all = ["prefix", "all"])]
    namespace: Vec<Namespace>,
    /// Search all namespaces that start with this prefix.
    #[arg(long, value_name = "TEXT", conflicts_with = "all")]
    prefix: Option<String>,
    /// Search all namespaces, and fail if the API key is limited to some. The default is all
    /// namespaces that the key allows.
    #[arg(long)]
    all: bool,
    /// Exclude this namespace from the search (repeatable).
    #[arg(long, value_name = "NAMESPACE", conflicts_with = "namespace")]
    exclude: Vec<Namespace>,
    /// Trade-off between recall and latency.
    ///
    /// The recall target is 0.99 for accuracy, 0.98 for balanced and 0.95 for speed.
    ///
    /// auto uses balanced, or speed while the workers are overloaded.
    #[arg(long, value_parser = one_of::<SearchProfile>(PROFILES), default_value = "auto")]
    profile: SearchProfile,
    /// Scan every matching entry instead of using an index.
    #[arg(long)]
    exact: bool,
    /// Read only from primaries (primary), or also from standbys, which may lag (eventual).
    #[arg(long, value_parser = one_of::<Consistency>(CONSISTENCIES), default_value = "primary")]
    consistency: Consistency,
    /// With --consistency eventual, skip standbys that may lag by more than this many milliseconds
    /// (default: 10000).
    #[arg(long, value_name = "MS")]
    max_staleness_ms: Option<u32>,
    /// Omit hits that score below this value. A higher score means more similar.
    ///
    /// The score is `1 - distance` for cosine, `1 / (1 + distance)` for l2, and the inner product
    /// for dot. A keyword search has BM25 scores, and a hybrid search has fused scores from 0 to 1.
    #[arg(long, value_name = "SCORE", allow_negative_numbers = true, value_parser = parse_finite)]
    min_score: Option<f64>,
    /// Return only entries that match this filter, in the JSON syntax of the HTTP API (see the
    /// examples).
    ///
    /// A filter has the optional lists `must` (all match), `should` (at least one matches) and
    /// `must_not` (none matches). Each condition in a list has a `field` (`metadata.<path>`, tags,
    /// key, created_at or updated_at) and one operator: eq, ne, in, not_in, range, exists, any,
    /// all, prefix or contains. A range has the bounds gt, gte, lt or lte:
    /// `{"field":"metadata.year","range":{"gte":2020}}`.
    ///
    /// `any` and `all` take a list, and match if the tags or a metadata array contain any or all of
    /// its values. `exists` takes true or false. Timestamps are RFC 3339 strings.
    #[arg(long, value_name = "JSON", value_parser = parse_filter)]
    filter: Option<Filter>,
    /// Comma-separated fields to return for each hit (default: value; with --json:
    /// value,metadata,tags).
    #[arg(long, value_delimiter = ',', value_parser = one_of::<IncludeField>(HIT_INCLUDES))]
    include: Vec<IncludeField>,
    /// Show the parts of each score, each shard's search strategy and its reason, a timeline, and any
    /// warnings.
    #[arg(long)]
    explain: bool,
    /// With --explain: show the plan without running the search.
    #[arg(long, requires = "explain")]
    plan_only: bool,
    /// With --explain: also show PostgreSQL's query plan for each shard. This runs each statement
    /// again, unless --plan-only is set.
    #[arg(long, requires = "explain")]
    pg_plan: bool,
}

/// Parses a finite number. JSON cannot represent NaN or infinity, so they would be sent as null.
fn parse_finite(text: &str) -> Result<f64, String> {
    let number: f64 = text.parse().map_err(|error: ParseFloatError| error.to_string())?;
    if number.is_finite() { Ok(number) } else { Err("expected a finite number".to_owned()) }
}

pub(super) fn parse_filter(text: &str) -> Result<Filter, String> {
    serde_json::from_str(text).map_err(|error| error.to_string())
}

impl SearchArgs {
    /// Returns the fields to show in the table of hits.
    fn table_fields(&self) -> Vec<IncludeField> {
        if self.include.is_empty() { vec![IncludeField::Value] } else { self.include.clone() }
    }

    /// Returns whether the query has a vector, given directly or as a stored entry.
    fn has_vector(&self) -> bool {
        let VectorInput { vector, vector_file } = &self.vector;
        vector.is_some() || vector_file.is_some() || self.like.is_some() || self.like_key.is_some()
    }

    /// Returns whether the coordinator may have to compute the query vector from the text.
    fn needs_embedding(&self) -> bool {
        !self.has_vector() && self.query.mode != Some(SearchMode::Keyword)
    }

    fn into_request(self) -> Result<SearchRequest, CommandError> {
        let like = match (self.like_namespace, self.like_key) {
            (Some(namespace), Some(key)) => Some(EntryId { namespace, key }),
            _ => self.like,
        };
        let all_namespaces = self.namespace.is_empty() && self.prefix.is_none();

        Ok(SearchRequest {
            mode: self.query.mode,
            match_mode: self.query.match_mode,
            fusion: self.query.fusion(),
            recency: self.recency.into_recency(),
            text: self.query.text,
            vector: self.vector.read(self.vector_row)?,
            like,
            k: self.k,
            offset: self.offset,
            namespaces: (!self.namespace.is_empty()).then_some(self.namespace),
            prefix: self.prefix,
            all: all_namespaces.then_some(true),
            exclude: (!self.exclude.is_empty()).then_some(self.exclude),
            min_score: self.min_score,
            filter: self.filter,
            profile: self.profile,
            target_recall: None,
            ef: None,
            exact: self.exact,
            overfetch: 2.0,
            include: if self.include.is_empty() { IncludeField::defaults() } else { self.include },
            group_by: self.group_by,
            group_size: self.group_size,
            consistency: self.consistency,
            max_staleness_ms: self.max_staleness_ms,
            partial: PartialResultPolicy::default(),
            cache: CachePolicy::default(),
            explain: self.explain,
        })
    }
}

/// Runs the search and prints its hits, its plan or both.
pub(crate) async fn run(args: SearchArgs, client: &Client, output: &CliOutput) -> Result<(), CommandError> {
    let split_hint = args.like.as_ref().and_then(like::suggest_other_split);

    let result = if args.plan_only || args.pg_plan {
        run_explained(args, client, output).await
    } else {
        run_plain(args, client, output).await
    };
    result.map_err(|error| error.with_next_step(ProblemCode::EntryNotFound, split_hint))
}

async fn run_plain(args: SearchArgs, client: &Client, output: &CliOutput) -> Result<(), CommandError> {
    let include = args.table_fields();
    let offset = args.offset;

    let response = send(args, client, "/search", |search| json!(search)).await?;
    if output.json {
        return output.print_line(response.text().trim_end());
    }

    let response: SearchResponse = response.json()?;
    let tree = response.explain.as_ref().map(|explanation| explain::render(explanation, output.width));
    print_results(Some(&response), &include, offset, tree, output)
}

/// Uses the explain endpoint, which `--plan-only` and `--pg-plan` need.
async fn run_explained(args: SearchArgs, client: &Client, output: &CliOutput) -> Result<(), CommandError> {
    let analyze = !args.plan_only;
    let pg_plan = args.pg_plan;
    let include = args.table_fields();
    let offset = args.offset;

    let to_body = |search| json!(ExplainRequest { search, analyze, pg_plan });
    let response = send(args, client, "/search/explain", to_body).await?;
    if output.json {
        return output.print_line(response.text().trim_end());
    }

    let response: ExplainResponse = response.json()?;
    let tree = explain::render(&response.explanation, output.width);
    print_results(response.answer.as_ref(), &include, offset, Some(tree), output)
}

/// Posts the search to `route` of the collection.
async fn send(
    args: SearchArgs,
    client: &Client,
    route: &str,
    to_body: impl FnOnce(SearchRequest) -> Value,
) -> Result<Response, CommandError> {
    let collection = args.collection.collection.clone();
    let has_default_scope = args.namespace.is_empty() && args.prefix.is_none() && !args.all;
    let needs_embedding = args.needs_embedding();
    let body = to_body(args.into_request()?);

    let request_path = path::collection(&collection, route);
    let request = || connection::request(client, Method::POST, &request_path, needs_embedding);
    if has_default_scope {
        return send_to_allowed_namespaces(client, &collection, request, body).await;
    }

    Ok(request().json(&body).send().await?)
}

/// Prints the hits, the rendered plan `tree` and a summary. `response` is `None` if the search was
/// only planned.
fn print_results(
    response: Option<&SearchResponse>,
    include: &[IncludeField],
    offset: u32,
    tree: Option<String>,
    output: &CliOutput,
) -> Result<(), CommandError> {
    let hits = response.filter(|response| !response.hits.is_empty());
    let table = hits.map(|response| format_hits_with(response, include, offset, output.width));
    let parts: Vec<String> = table.into_iter().chain(tree).collect();
    if !parts.is_empty() {
        output.print_line(parts.join("\n\n"))?;
    }

    if hits.is_some() && include.contains(&IncludeField::Vector) {
        print_stderr("vectors are not shown in the table; use --json to print them");
    }

    let Some(response) = response else { return Ok(()) };
    for failure in &response.coverage.failures {
        print_stderr(format_args!(
            "shard {} of group {} did not respond: {}",
            failure.shard, failure.group, failure.reason
        ));
    }

    print_stderr(format_summary(response));
    Ok(())
}

/// Formats the hits with their values as a table that fits `width` columns.
pub(crate) fn format_hits(response: &SearchResponse, width: Option<usize>) -> String {
    format_hits_with(response, &[IncludeField::Value], 0, width)
}

/// Formats the hits as a table of rank, score, namespace, key and the `include` fields. These
/// fields are truncated to fit `width` columns, unless that is `None`. Ranks start after `offset`.
fn format_hits_with(response: &SearchResponse, include: &[IncludeField], offset: u32, width: Option<usize>) -> String {
    let mut columns = included_columns(&response.hits, include);
    if response.explain.is_some() && response.hits.iter().any(|hit| hit.score_parts.is_some()) {
        columns.push(("PARTS", response.hits.iter().map(format_score_parts).collect()));
    }
    let widths = fit_columns(&response.hits, &columns, width);

    let rows = response.hits.iter().enumerate().map(|(position, hit)| {
        let rank = (offset as usize + position + 1).to_string();
        let mut row = vec![rank, format!("{:.4}", hit.score), hit.namespace.clone(), to_single_line(&hit.key, None)];
        for ((_, cells), width) in columns.iter().zip(&widths) {
            row.push(to_single_line(&cells[position], Some(*width)));
        }
        row
    });

    let mut header = vec!["#>", "SCORE>", "NAMESPACE", "KEY"];
    header.extend(columns.iter().map(|(title, _)| *title));
    format_table(&header, rows)
}

/// Returns the width of each included column, so that the table fits `width`.
fn fit_columns(hits: &[Hit], columns: &[(&str, Vec<String>)], width: Option<usize>) -> Vec<usize> {
    let namespace_width = natural_width("NAMESPACE", hits.iter().map(|hit| &hit.namespace));
    let key_width = natural_width("KEY", hits.iter().map(|hit| to_single_line(&hit.key, None)));
    let natural_widths: Vec<usize> = columns.iter().map(|(title, cells)| natural_width(title, cells.iter())).collect();

    // The rank, the score and the gaps between the 4 fixed columns take up to 16 characters. Each
    // further column adds a gap of 2, and is never narrower than its title.
    let fixed_width = 16 + 2 * columns.len() + namespace_width + key_width;
    let min_available = ("METADATA".len() * columns.len()).max(20);
    let available = width.map_or(usize::MAX, |width| width.saturating_sub(fixed_width).max(min_available));

    allocate_widths(available, &natural_widths)
}

/// Returns the width that a column needs for its title and all of its cells.
fn natural_width(title: &str, cells: impl Iterator<Item = impl AsRef<str>>) -> usize {
    let longest_cell = cells.map(|cell| cell.as_ref().chars().count()).max();
    longest_cell.unwrap_or(0).max(title.len())
}

/// Returns the title and cells of each included column. Vectors are too long to get a column.
fn included_columns(hits: &[Hit], include: &[IncludeField]) -> Vec<(&'static str, Vec<String>)> {
    let mut columns = Vec::new();
    if include.contains(&IncludeField::Value) {
        columns.push(("VALUE", hits.iter().map(|hit| or_dash(hit.value.as_deref())).collect()));
    }
    if include.contains(&IncludeField::Highlight) {
        let highlight = |hit: &Hit| or_dash(hit.highlight.as_ref().map(format_highlight));
        columns.push(("MATCH", hits.iter().map(highlight).collect()));
    }
    if include.contains(&IncludeField::Metadata) {
        let metadata = |hit: &Hit| or_dash(hit.metadata.as_ref().map(|metadata| metadata.as_str()));
        columns.push(("METADATA", hits.iter().map(metadata).collect()));
    }
    if include.contains(&IncludeField::Tags) {
        let tags = |hit: &Hit| or_dash(hit.tags.as_ref().filter(|tags| !tags.is_empty()).map(|tags| tags.join(", ")));
        columns.push(("TAGS", hits.iter().map(tags).collect()));
    }
    if include.contains(&IncludeField::CreatedAt) {
        columns.push(("CREATED", hits.iter().map(|hit| format_time(&hit.created_at)).collect()));
    }
    if include.contains(&IncludeField::UpdatedAt) {
        columns.push(("UPDATED", hits.iter().map(|hit| format_time(&hit.updated_at)).collect()));
    }
    columns
}

/// Formats an excerpt with its matches in brackets. It starts shortly before the first match, because the
/// table may cut its end.
fn format_highlight(highlight: &Highlight) -> String {
    const LEADING_CHARS: usize = 20;
    let skipped = highlight.matches.first().map_or(0, |first| first.start.saturating_sub(LEADING_CHARS));

    let mut text = String::from(if highlight.truncated_start || skipped > 0 { "…" } else { "" });
    for (offset, character) in highlight.text.chars().enumerate().skip(skipped) {
        if highlight.matches.iter().any(|range| range.start == offset) {
            text.push('[');
        }
        text.push(character);
        if highlight.matches.iter().any(|range| range.end == offset + 1) {
            text.push(']');
        }
    }

    if highlight.truncated_end {
        text.push('…');
    }
    text
}

/// Formats the parts of a hit's score, such as `vector 0.50, keyword 0.49`.
fn format_score_parts(hit: &Hit) -> String {
    let parts = hit.score_parts.unwrap_or_default();
    let named = [("vector", parts.vector), ("keyword", parts.keyword), ("recency", parts.recency)];
    let texts: Vec<String> =
        named.into_iter().filter_map(|(name, part)| Some(format!("{name} {:.2}", part?))).collect();

    texts.join(", ")
}

/// Removes the fraction of a second from a time in UTC.
fn format_time(time: &str) -> String {
    time.split_once('.').map_or_else(|| time.to_owned(), |(seconds, _)| format!("{seconds}Z"))
}

/// Divides `available` among columns with max-min fairness: the space that narrow columns do not
/// need goes to the wider ones.
fn allocate_widths(mut available: usize, natural_widths: &[usize]) -> Vec<usize> {
    let mut widths = natural_widths.to_vec();
    let mut shortest_first: Vec<&mut usize> = widths.iter_mut().collect();
    shortest_first.sort();

    for (assigned, width) in shortest_first.into_iter().enumerate() {
        *width = (*width).min(available / (natural_widths.len() - assigned));
        available -= *width;
    }

    widths
}

/// Returns a one-line summary of a search: hit count, shard coverage, strategies and latency.
pub(crate) fn format_summary(response: &SearchResponse) -> String {
    let shards = &response.coverage.shards;
    let strategies = &response.plan.strategies;
    let mut parts = vec![pluralize(response.hits.len() as u64, "hit")];

    match response.short_reason {
        Some(ShortReason::FewerMatches) => parts.push("no more matches".to_owned()),
        Some(ShortReason::MinScore) => parts.push("other matches are below the minimum score".to_owned()),
        Some(ShortReason::Deadline) => parts.push("more may match, but the deadline passed".to_owned()),
        None if !response.complete => parts.push("better matches may be missing".to_owned()),
        None => {}
    }

    if let Some(error) = &response.embedder_error {
        parts.push(format!("by keywords only ({error})"));
    }

    parts.push(format!("{} of {} responded", shards.ok, pluralize(shards.total, "shard")));
    for (name, shard_count) in [
        ("quantized", strategies.quantized),
        ("exact", strategies.exact),
        ("hnsw", strategies.hnsw),
        ("vchordrq", strategies.vchordrq),
        ("text_index", strategies.text_index),
        ("exact_fallback", strategies.exact_fallback),
    ] {
        if shard_count > 0 {
            parts.push(format!("{name} on {shard_count}"));
        }
    }

    match response.mode {
        SearchMode::Vector => {}
        SearchMode::Keyword => parts.push("keyword search".to_owned()),
        SearchMode::Hybrid => parts.push("hybrid search".to_owned()),
    }
    if response.cache == CacheOutcome::Hit {
        parts.push("from the cache".to_owned());
    }
    parts.push(format!("{:.1} ms", response.timings.total_ms));
    parts.join(", ")
}

#[cfg(test)]
#[path = "search_tests.rs"]
mod tests;
