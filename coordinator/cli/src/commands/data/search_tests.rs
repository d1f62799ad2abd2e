#![allow(clippy::unwrap_used)]
use super::*;
use crate::cli::{Cli, Command};
use atoll_proto::api::search::Recency;
use atoll_proto::api::text::{Fusion, FusionMethod};
use clap::Parser;

fn args(options: &[&str]) -> SearchArgs {
    let argv = ["atoll", "search"].iter().chain(options);
    let Command::Search(args) = Cli::try_parse_from(argv).unwrap().command else {
        panic!("expected a search command");
    };
    args
}

fn request(options: &[&str]) -> SearchRequest {
    args(options).into_request().unwrap()
}

#[test]
fn all_namespaces_are_searched_by_default() {
    assert_eq!(request(&["--vector", "[-1, 0]"]).all, Some(true));
    let listed = request(&["--like", "a:b", "--namespace", "x", "--namespace", "y"]);
    assert_eq!((listed.all, listed.namespaces.unwrap().len()), (None, 2));
    let prefix = request(&["--like", "a:b", "--prefix", "team:", "--exclude", "team:old"]);
    assert_eq!((prefix.all, prefix.prefix.as_deref()), (None, Some("team:")));
}

#[test]
fn like_namespace_accepts_a_colon() {
    let like = request(&["--like-namespace", "team:a", "--like-key", "k:1"]).like.unwrap();
    assert_eq!((like.namespace.as_str(), like.key.as_str()), ("team:a", "k:1"));
}

#[test]
fn options_map_to_request_fields() {
    let actual = request(&[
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
    assert_eq!((actual.k, actual.exact, actual.profile), (3, true, SearchProfile::Speed));
    assert_eq!((actual.min_score, actual.include), (Some(-0.5), vec![IncludeField::Value, IncludeField::Vector]));
    assert_eq!((actual.consistency, actual.max_staleness_ms), (Consistency::Eventual, Some(500)));
    assert_eq!(actual.filter.unwrap().must.len(), 1);
}

#[test]
fn text_options_map_to_request_fields() {
    let actual = request(&["a wild cat", "--mode", "hybrid", "--fusion", "score", "--vector", "[1]"]);
    assert_eq!((actual.text.as_deref(), actual.mode), (Some("a wild cat"), Some(SearchMode::Hybrid)));
    assert_eq!(actual.fusion, Some(Fusion { method: FusionMethod::Score, vector_weight: 0.5 }));
    assert_eq!(request(&["cat", "--mode", "keyword"]).fusion, None);
}

#[test]
fn any_recency_option_turns_on_recency() {
    assert_eq!(request(&["cat"]).recency, None);
    assert_eq!(request(&["cat", "--recency"]).recency, Some(Recency::default()));

    let options = ["cat", "--recency-field", "metadata.at", "--recency-half-life", "2h", "--recency-weight", "0.5"];
    let expected = Recency { field: "metadata.at".to_owned(), half_life_seconds: 7_200.0, weight: 0.5 };
    assert_eq!(request(&options).recency, Some(expected));
}

#[test]
fn default_mode_is_left_to_the_server() {
    assert_eq!(request(&["cat"]).mode, None);
    assert_eq!(request(&["cat", "--like", "a:b", "--vector-weight", "1"]).mode, None);
}

#[test]
fn grouping_and_offset_map_to_request_fields() {
    let actual = request(&["--vector", "[1]", "--offset", "5", "--group-by", "metadata.doc", "--group-size", "2"]);
    assert_eq!((actual.offset, actual.group_by.as_deref(), actual.group_size), (5, Some("metadata.doc"), Some(2)));
    assert!(format_hits_with(&sample_response(), &[], 5, None).contains("\n6 "));
}

#[test]
fn table_shows_only_the_value_by_default() {
    let plain = ["--vector", "[1]"];
    assert_eq!(
        (args(&plain).table_fields(), request(&plain).include),
        (vec![IncludeField::Value], IncludeField::defaults())
    );
    let tags = ["--vector", "[1]", "--include", "tags"];
    assert_eq!(
        (args(&tags).table_fields(), request(&tags).include),
        (vec![IncludeField::Tags], vec![IncludeField::Tags])
    );
}

fn sample_response() -> SearchResponse {
    serde_json::from_value(serde_json::json!({
        "mode":"vector",
        "hits": [
            {"namespace":"noun.animal","key":"n-02106030","score":0.521,"distance":0.479,"version":1,
             "created_at":"2026-03-01T16:00:00.123456Z","updated_at":"2026-03-02T09:30:00.000000Z",
             "value":"collie: a silky-coated sheepdog\nwith a long ruff and long narrow head",
             "metadata":{"lang":"en","note":"herds sheep"},"tags":["dog","herding"],"vector":null},
            {"namespace":"a","key":"b","score":-1.0,"distance":null,"version":1,"value":null,
             "created_at":"2026-03-01T16:00:00.123456Z","updated_at":"2026-03-02T09:30:00.000000Z",
             "metadata":null,"tags":null,"vector":null}],
        "complete":true,"short_reason":"fewer_matches",
        "coverage":{"shards":{"total":12,"ok":12,"failed":0},"failures":[]},
        "plan":{"profile":"balanced","ef":80,"overfetch":2.0,"candidates":80,
                "strategies":{"exact":11,"quantized":0,"hnsw":1,"exact_fallback":0}},
        "catalog_version":42,"cache":"miss","session":null,
        "timings":{"total_ms":11.84,"fanout_ms":9.9,"slowest_shard_ms":9.1,"merge_ms":0.1},"explain":null
    }))
    .unwrap()
}

#[test]
fn hits_table_fits_the_terminal_width() {
    let response = sample_response();
    let rendered = format_hits(&response, Some(70));
    assert_eq!(
        rendered,
        "#    SCORE  NAMESPACE    KEY         VALUE\n\
         1   0.5210  noun.animal  n-02106030  collie: a silky-coated sheepdo…\n\
         2  -1.0000  a            b           -"
    );
    assert!(rendered.lines().all(|line| line.chars().count() <= 70));
    assert_eq!(
        format_summary(&response),
        "2 hits, no more matches, 12 of 12 shards responded, exact on 11, hnsw on 1, 11.8 ms"
    );
    let incomplete = SearchResponse { complete: false, short_reason: None, ..sample_response() };
    assert!(format_summary(&incomplete).starts_with("2 hits, better matches may be missing, "));
    let cached = SearchResponse { cache: CacheOutcome::Hit, ..response };
    assert!(format_summary(&cached).ends_with(", from the cache, 11.8 ms"));
}

#[test]
fn included_fields_get_their_own_columns() {
    let response = sample_response();
    assert_eq!(
        format_hits_with(&response, &[IncludeField::Tags, IncludeField::Metadata, IncludeField::Vector], 0, Some(70)),
        "#    SCORE  NAMESPACE    KEY         METADATA           TAGS\n\
         1   0.5210  noun.animal  n-02106030  {\"lang\":\"en\",\"no…  dog, herding\n\
         2  -1.0000  a            b           -                  -"
    );
    let all =
        format_hits_with(&response, &[IncludeField::Value, IncludeField::Metadata, IncludeField::Tags], 0, Some(70));
    assert!(all.lines().all(|line| line.chars().count() <= 70), "{all}");
    let times = format_hits_with(&response, &[IncludeField::UpdatedAt], 0, None);
    assert!(times.contains("UPDATED") && times.contains("2026-03-02T09:30:00Z"), "{times}");
    let untruncated = format_hits_with(&response, &[IncludeField::Metadata], 0, None);
    assert!(untruncated.contains("{\"lang\":\"en\",\"note\":\"herds sheep\"}"), "{untruncated}");
}

#[test]
fn highlight_marks_its_matches_and_its_cuts() {
    let highlight = serde_json::json!({"field": "value", "text": "green téa", "matches": [{"start": 6, "end": 9}],
        "truncated_start": true, "truncated_end": false});

    assert_eq!(format_highlight(&serde_json::from_value(highlight).unwrap()), "…green [téa]");
}
