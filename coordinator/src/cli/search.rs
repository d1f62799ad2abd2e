//! `atoll search`.

use super::client::Client;
use super::error::CommandError;
use super::explain;
use super::output::{Output, count, one_line, or_dash, say, table};
use super::vector_input::VectorInput;
use super::{InCollection, like, one_of, path};
use atoll_proto::entry::{EntryId, Include};
use atoll_proto::explain::{ExplainAnswer, ExplainRequest};
use atoll_proto::filter::Filter;
use atoll_proto::problem::ProblemCode;
use atoll_proto::search::{CachePolicy, Consistency, Hit, Partial, Profile, SearchAnswer, SearchRequest, ShortReason};
use atoll_proto::{EntryKey, Namespace, limits};
use std::num::ParseFloatError;

/// What `--profile` takes.
pub(super) const PROFILES: &[&str] = &["accuracy", "balanced", "speed", "auto"];
/// What `--consistency` takes: `session` needs a token, which programs keep.
pub(super) const CONSISTENCIES: &[&str] = &["primary", "eventual"];
/// What `--include` takes.
pub(super) const INCLUDES: &[&str] = &["value", "metadata", "tags", "vector"];

const AFTER_HELP: &str = "\
Examples:
  atoll search --like noun.animal:n-01901828 -k 5
  atoll search --vector-file query.json --namespace team-a:notes --namespace team-b:notes
  atoll search --vector '[0.1, 0.2, 0.3]' --collection points --prefix team-a: --exclude team-a:old
  atoll search --like noun.animal:n-01901828 --filter '{\"must\":[{\"field\":\"tags\",\"any\":[\"v\"]}]}' --explain
  atoll search --like noun.animal:n-01901828 --explain --plan-only --pg-plan

Without --namespace and --prefix every namespace is searched. Atoll stores vectors and makes none: to search by a text,
embed it with the model that made the stored vectors, and give the vector.";

/// What `atoll search` takes.
#[derive(Debug, clap::Args)]
#[command(after_help = AFTER_HELP)]
#[command(group = clap::ArgGroup::new("query").required(true).args(["vector", "vector_file", "like", "like_key"]))]
pub(crate) struct SearchArgs {
    #[command(flatten)]
    collection: InCollection,
    #[command(flatten)]
    vector: VectorInput,
    /// Which row of an f16bin file, counted from 0.
    #[arg(long, value_name = "N", default_value_t = 0, requires = "vector_file")]
    vector_row: u32,
    /// A stored entry to search by; split at the first colon.
    #[arg(long, value_name = "NAMESPACE:KEY", value_parser = like::parse)]
    like: Option<EntryId>,
    /// The namespace of the entry to search by, where it has a colon.
    #[arg(long, value_name = "NAMESPACE", requires = "like_key", conflicts_with_all = ["vector", "vector_file", "like"])]
    like_namespace: Option<Namespace>,
    /// The key of the entry to search by.
    #[arg(long, value_name = "KEY", requires = "like_namespace")]
    like_key: Option<EntryKey>,
    /// Hits wanted.
    #[arg(short, value_name = "K", default_value_t = 10, value_parser = clap::value_parser!(u32).range(1..=i64::from(limits::K)))]
    k: u32,
    /// Search this namespace; may be given again.
    #[arg(long, value_name = "NAMESPACE", conflicts_with_all = ["prefix", "all"])]
    namespace: Vec<Namespace>,
    /// Search the namespaces that begin with this.
    #[arg(long, value_name = "TEXT", conflicts_with = "all")]
    prefix: Option<String>,
    /// Search every namespace: so it is without --namespace and --prefix.
    #[arg(long)]
    all: bool,
    /// Leave this namespace out; may be given again.
    #[arg(long, value_name = "NAMESPACE", conflicts_with = "namespace")]
    exclude: Vec<Namespace>,
    /// Recall against speed.
    #[arg(long, value_parser = one_of::<Profile>(PROFILES), default_value = "auto")]
    profile: Profile,
    /// Look at every entry: the true answer, slowly.
    #[arg(long)]
    exact: bool,
    /// Who is asked in a group with standbys: its primary, or any member, which may be a moment behind.
    #[arg(long, value_parser = one_of::<Consistency>(CONSISTENCIES), default_value = "primary")]
    consistency: Consistency,
    /// With --consistency eventual: standbys that are known to lie further behind do not answer; 10000 unless given.
    #[arg(long, value_name = "MS")]
    max_staleness_ms: Option<u32>,
    /// Least score of a hit.
    #[arg(long, value_name = "SCORE", allow_negative_numbers = true, value_parser = finite)]
    min_score: Option<f64>,
    /// Which entries may be hits, as the API's filter.
    #[arg(long, value_name = "JSON", value_parser = parse_filter)]
    filter: Option<Filter>,
    /// What to give of each hit, separated by commas. [default: value; with --json value,metadata,tags]
    #[arg(long, value_delimiter = ',', value_parser = one_of::<Include>(INCLUDES))]
    include: Vec<Include>,
    /// Tell how each shard was searched and why, where the time went, and what looks wrong.
    #[arg(long)]
    explain: bool,
    /// Do not search: only tell how it would be done.
    #[arg(long, requires = "explain")]
    plan_only: bool,
    /// Show PostgreSQL's plan of each shard's statement too; unless --plan-only, it runs once more for that.
    #[arg(long, requires = "explain")]
    pg_plan: bool,
}

/// JSON has no others: the coordinator would see none.
fn finite(text: &str) -> Result<f64, String> {
    let number: f64 = text.parse().map_err(|error: ParseFloatError| error.to_string())?;
    if number.is_finite() { Ok(number) } else { Err("expected a finite number".to_owned()) }
}

pub(super) fn parse_filter(text: &str) -> Result<Filter, String> {
    serde_json::from_str(text).map_err(|error| error.to_string())
}

impl SearchArgs {
    /// What people are shown of each hit.
    fn shown(&self) -> Vec<Include> {
        if self.include.is_empty() { vec![Include::Value] } else { self.include.clone() }
    }

    fn request(self) -> Result<SearchRequest, CommandError> {
        let like = match (self.like_namespace, self.like_key) {
            (Some(namespace), Some(key)) => Some(EntryId { namespace, key }),
            _ => self.like,
        };
        let everywhere = self.namespace.is_empty() && self.prefix.is_none();
        Ok(SearchRequest {
            vector: self.vector.read(self.vector_row)?,
            like,
            k: self.k,
            namespaces: (!self.namespace.is_empty()).then_some(self.namespace),
            prefix: self.prefix,
            all: everywhere.then_some(true),
            exclude: (!self.exclude.is_empty()).then_some(self.exclude),
            min_score: self.min_score,
            filter: self.filter,
            profile: self.profile,
            target_recall: None,
            ef: None,
            exact: self.exact,
            overfetch: 2.0,
            include: if self.include.is_empty() { Include::usual() } else { self.include },
            group_by_namespace: None,
            consistency: self.consistency,
            max_staleness_ms: self.max_staleness_ms,
            partial: Partial::default(),
            cache: CachePolicy::default(),
            explain: self.explain,
        })
    }
}

/// Searches and prints what was found, or how it is found.
pub(crate) async fn run(args: SearchArgs, client: &Client, output: &Output) -> Result<(), CommandError> {
    let other_split = args.like.as_ref().and_then(like::other_split);
    let done = if args.plan_only || args.pg_plan {
        run_explained(args, client, output).await
    } else {
        run_plain(args, client, output).await
    };
    done.map_err(|error| error.advised(ProblemCode::EntryNotFound, other_split))
}

async fn run_plain(args: SearchArgs, client: &Client, output: &Output) -> Result<(), CommandError> {
    let to = path::collection(&args.collection.collection, "/search");
    let include = args.shown();
    let answer = client.post(&to, &args.request()?).await?;
    if output.json {
        return output.line(answer.text.trim_end());
    }
    let answer: SearchAnswer = answer.parse()?;
    let tree = answer.explain.as_ref().map(|explanation| explain::tree(explanation, output.width));
    show(Some(&answer), &include, tree, output)
}

async fn run_explained(args: SearchArgs, client: &Client, output: &Output) -> Result<(), CommandError> {
    let to = path::collection(&args.collection.collection, "/search/explain");
    let (analyze, pg_plan) = (!args.plan_only, args.pg_plan);
    let include = args.shown();
    let answer = client.post(&to, &ExplainRequest { search: args.request()?, analyze, pg_plan }).await?;
    if output.json {
        return output.line(answer.text.trim_end());
    }
    let answer: ExplainAnswer = answer.parse()?;
    show(answer.answer.as_ref(), &include, Some(explain::tree(&answer.explanation, output.width)), output)
}

fn show(
    answer: Option<&SearchAnswer>,
    include: &[Include],
    tree: Option<String>,
    output: &Output,
) -> Result<(), CommandError> {
    let hits = answer.filter(|answer| !answer.hits.is_empty());
    let table = hits.map(|answer| table_of(answer, include, output.width));
    let parts: Vec<String> = table.into_iter().chain(tree).collect();
    if !parts.is_empty() {
        output.line(parts.join("\n\n"))?;
    }
    if hits.is_some() && include.contains(&Include::Vector) {
        say("--json has the vectors");
    }
    let Some(answer) = answer else { return Ok(()) };
    for failure in &answer.coverage.failures {
        let (shard, group, reason) = (failure.shard, &failure.group, &failure.reason);
        say(format_args!("shard {shard} of group {group} gave no answer: {reason}"));
    }
    say(summary(answer));
    Ok(())
}

/// Rank, score, namespace, key and as much of the value as the terminal has room for.
pub(crate) fn hits_table(answer: &SearchAnswer, width: Option<usize>) -> String {
    table_of(answer, &[Include::Value], width)
}

/// Rank, score, namespace, key and as much of what is included as the terminal has room for.
fn table_of(answer: &SearchAnswer, include: &[Include], width: Option<usize>) -> String {
    let longest = |lengths: &mut dyn Iterator<Item = usize>, title: usize| lengths.max().unwrap_or(0).max(title);
    let namespace = longest(&mut answer.hits.iter().map(|hit| hit.namespace.chars().count()), "NAMESPACE".len());
    let key = longest(&mut answer.hits.iter().map(|hit| one_line(&hit.key, None).chars().count()), "KEY".len());
    let columns = included(&answer.hits, include);
    let needed: Vec<usize> = columns
        .iter()
        .map(|(title, texts)| longest(&mut texts.iter().map(|text| text.chars().count()), title.len()))
        .collect();
    // Rank, score and the gaps between four columns take up to 16, and each further column has a gap of 2 before it.
    // None gets narrower than its title.
    let room = width.map_or(usize::MAX, |width| {
        width.saturating_sub(16 + 2 * columns.len() + namespace + key).max(20).max("METADATA".len() * columns.len())
    });
    let widths = shared(room, &needed);
    let rows = answer.hits.iter().enumerate().map(|(place, hit)| {
        let rank = (place + 1).to_string();
        let mut row = vec![rank, format!("{:.4}", hit.score), hit.namespace.clone(), one_line(&hit.key, None)];
        row.extend(columns.iter().zip(&widths).map(|((_, texts), width)| one_line(&texts[place], Some(*width))));
        row
    });
    let mut header = vec!["#>", "SCORE>", "NAMESPACE", "KEY"];
    header.extend(columns.iter().map(|(title, _)| *title));
    table(&header, rows)
}

/// Titles, and below each a text for every hit. Vectors have no column: nobody reads so many numbers.
fn included(hits: &[Hit], include: &[Include]) -> Vec<(&'static str, Vec<String>)> {
    let mut columns = Vec::new();
    if include.contains(&Include::Value) {
        columns.push(("VALUE", hits.iter().map(|hit| or_dash(hit.value.as_deref())).collect()));
    }
    if include.contains(&Include::Metadata) {
        let metadata = |hit: &Hit| or_dash(hit.metadata.as_ref().map(|metadata| metadata.as_str()));
        columns.push(("METADATA", hits.iter().map(metadata).collect()));
    }
    if include.contains(&Include::Tags) {
        let tags = |hit: &Hit| or_dash(hit.tags.as_ref().filter(|tags| !tags.is_empty()).map(|tags| tags.join(", ")));
        columns.push(("TAGS", hits.iter().map(tags).collect()));
    }
    columns
}

/// How wide columns may be that need so much: what the short ones leave goes to the others.
fn shared(mut room: usize, needed: &[usize]) -> Vec<usize> {
    let mut widths = needed.to_vec();
    let mut shortest_first: Vec<&mut usize> = widths.iter_mut().collect();
    shortest_first.sort();
    for (done, width) in shortest_first.into_iter().enumerate() {
        *width = (*width).min(room / (needed.len() - done));
        room -= *width;
    }
    widths
}

/// One line on who answered, how and how fast.
pub(crate) fn summary(answer: &SearchAnswer) -> String {
    let shards = &answer.coverage.shards;
    let strategies = &answer.plan.strategies;
    let mut parts = vec![count(answer.hits.len() as u64, "hit")];
    match answer.short_reason {
        Some(ShortReason::FewerMatches) => parts.push("no more match".to_owned()),
        Some(ShortReason::MinScore) => parts.push("the rest is below the least score".to_owned()),
        Some(ShortReason::Deadline) => parts.push("there may be more: the deadline passed".to_owned()),
        None if !answer.complete => parts.push("nearer ones may be missing".to_owned()),
        None => {}
    }
    parts.push(format!("{} of {} answered", shards.ok, count(shards.total, "shard")));
    for (name, number) in
        [("exact", strategies.exact), ("hnsw", strategies.hnsw), ("exact_fallback", strategies.exact_fallback)]
    {
        if number > 0 {
            parts.push(format!("{name} on {number}"));
        }
    }
    if answer.cache == "hit" {
        parts.push("from the cache".to_owned());
    }
    parts.push(format!("{:.1} ms", answer.timings.total_ms));
    parts.join(", ")
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;
    use crate::cli::{Cli, Command};
    use clap::Parser;

    fn args(options: &[&str]) -> SearchArgs {
        let line = ["atoll", "search"].iter().chain(options);
        let Command::Search(args) = Cli::try_parse_from(line).unwrap().command else {
            panic!("not a search");
        };
        args
    }

    fn request(options: &[&str]) -> SearchRequest {
        args(options).request().unwrap()
    }

    #[test]
    fn every_namespace_is_searched_unless_told() {
        assert_eq!(request(&["--vector", "[-1, 0]"]).all, Some(true));
        let one = request(&["--like", "a:b", "--namespace", "x", "--namespace", "y"]);
        assert_eq!((one.all, one.namespaces.unwrap().len()), (None, 2));
        let prefix = request(&["--like", "a:b", "--prefix", "team:", "--exclude", "team:old"]);
        assert_eq!((prefix.all, prefix.prefix.as_deref()), (None, Some("team:")));
    }

    #[test]
    fn a_namespace_with_a_colon_has_its_own_options() {
        let like = request(&["--like-namespace", "team:a", "--like-key", "k:1"]).like.unwrap();
        assert_eq!((like.namespace.as_str(), like.key.as_str()), ("team:a", "k:1"));
    }

    #[test]
    fn options_reach_the_request() {
        let asked = request(&[
            "--vector",
            "[1]",
            "-k",
            "3",
            "--exact",
            "--profile",
            "speed",
            "--min-score",
            "-0.5",
            "--include",
            "value,vector",
            "--filter",
            "{\"must\":[{\"field\":\"tags\",\"any\":[\"a\"]}]}",
            "--consistency",
            "eventual",
            "--max-staleness-ms",
            "500",
        ]);
        assert_eq!((asked.k, asked.exact, asked.profile), (3, true, Profile::Speed));
        assert_eq!((asked.min_score, asked.include), (Some(-0.5), vec![Include::Value, Include::Vector]));
        assert_eq!((asked.consistency, asked.max_staleness_ms), (Consistency::Eventual, Some(500)));
        assert_eq!(asked.filter.unwrap().must.len(), 1);
    }

    #[test]
    fn people_are_shown_the_value_unless_they_ask_for_more() {
        let usual = ["--vector", "[1]"];
        assert_eq!((args(&usual).shown(), request(&usual).include), (vec![Include::Value], Include::usual()));
        let tags = ["--vector", "[1]", "--include", "tags"];
        assert_eq!((args(&tags).shown(), request(&tags).include), (vec![Include::Tags], vec![Include::Tags]));
    }

    fn found() -> SearchAnswer {
        serde_json::from_value(serde_json::json!({
            "hits": [
                {"namespace":"noun.animal","key":"n-02106030","score":0.521,"distance":0.479,"version":1,
                 "value":"collie: a silky-coated sheepdog\nwith a long ruff and long narrow head",
                 "metadata":{"lang":"en","note":"herds sheep"},"tags":["dog","herding"],"vector":null},
                {"namespace":"a","key":"b","score":-1.0,"distance":2.0,"version":1,"value":null,"metadata":null,"tags":null,"vector":null}],
            "complete":true,"short_reason":"fewer_matches",
            "coverage":{"shards":{"total":12,"ok":12,"failed":0},"failures":[]},
            "plan":{"profile":"balanced","ef":80,"overfetch":2.0,"candidates":80,"strategies":{"exact":11,"hnsw":1,"exact_fallback":0}},
            "catalog_version":42,"cache":"miss","session":null,
            "timings":{"total_ms":11.84,"fanout_ms":9.9,"slowest_shard_ms":9.1,"merge_ms":0.1},"explain":null
        }))
        .unwrap()
    }

    #[test]
    fn hits_fit_the_terminal() {
        let answer = found();
        let shown = hits_table(&answer, Some(70));
        assert_eq!(
            shown,
            "#    SCORE  NAMESPACE    KEY         VALUE\n\
             1   0.5210  noun.animal  n-02106030  collie: a silky-coated sheepdo…\n\
             2  -1.0000  a            b           -"
        );
        assert!(shown.lines().all(|line| line.chars().count() <= 70));
        assert_eq!(
            summary(&answer),
            "2 hits, no more match, 12 of 12 shards answered, exact on 11, hnsw on 1, 11.8 ms"
        );
        let unsure = SearchAnswer { complete: false, short_reason: None, ..found() };
        assert!(summary(&unsure).starts_with("2 hits, nearer ones may be missing, "));
        let cached = SearchAnswer { cache: "hit".to_owned(), ..answer };
        assert!(summary(&cached).ends_with(", from the cache, 11.8 ms"));
    }

    #[test]
    fn what_is_included_has_its_columns() {
        let answer = found();
        assert_eq!(
            table_of(&answer, &[Include::Tags, Include::Metadata, Include::Vector], Some(70)),
            "#    SCORE  NAMESPACE    KEY         METADATA           TAGS\n\
             1   0.5210  noun.animal  n-02106030  {\"lang\":\"en\",\"no…  dog, herding\n\
             2  -1.0000  a            b           -                  -"
        );
        let all = table_of(&answer, &[Include::Value, Include::Metadata, Include::Tags], Some(70));
        assert!(all.lines().all(|line| line.chars().count() <= 70), "{all}");
        let whole = table_of(&answer, &[Include::Metadata], None);
        assert!(whole.contains("{\"lang\":\"en\",\"note\":\"herds sheep\"}"), "{whole}");
    }
}
