//! Verifies the everyday `atoll` commands: their human-readable output, their `--json` output and
//! their exit codes.

#![allow(clippy::unwrap_used)]

use cluster_tests::api::command_line::path_arg;
use cluster_tests::data::wordnet;
use cluster_tests::data::wordnet::SampleEntry;
use cluster_tests::support::poll;
use cluster_tests::{Cluster, ClusterOptions, CommandLine};
use flate2::Compression;
use flate2::write::GzEncoder;
use serde_json::{Value, json};
use std::collections::BTreeMap;
use std::io::Write;
use std::path::Path;
use std::time::Duration;

/// A small dog breed, whose nearest neighbors are also small dogs.
const EXAMPLE_ENTRY: &str = "noun.animal:n-02110627";

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn commands_produce_expected_output_and_exit_codes() {
    let cluster = Cluster::start(ClusterOptions::new("command_line").workers(3).shards(12)).await;
    let atoll = CommandLine::new(cluster.client().base_url());
    let scratch_dir = cluster.scratch_dir();

    status_and_lists_show_the_topology(&atoll).await;
    collections_are_created_and_dropped(&atoll).await;
    entries_are_written_and_read(&atoll, scratch_dir).await;
    sample_is_imported_searched_and_exported(&atoll, scratch_dir).await;
    namespaces_are_listed_and_deleted(&atoll).await;
    sample_command_loads_the_sample(&atoll).await;
    exit_codes_distinguish_usage_errors_from_failures(&atoll).await;
    cluster.finish(&[]).await;
}

async fn status_and_lists_show_the_topology(atoll: &CommandLine) {
    let status = atoll.run(&["status"]).await.expect(0);
    status.expect_stdout(&[
        "12 of 12 shards placed",
        "ready         yes",
        "leader        1",
        "g1",
        "g2",
        "g3",
        "w1",
        "w3",
    ]);
    let status = atoll.json(&["status"]).await;
    assert_eq!(status["readiness"]["ready"], true, "{status}");
    assert_eq!(
        (status["workers"].as_array().unwrap().len(), status["shards"].as_array().unwrap().len()),
        (3, 12),
        "{status}"
    );
    assert_eq!(status["cluster"]["coordinators"][0]["role"], "voter", "{status}");

    for (command, expected) in [("group", "g2"), ("worker", "w2"), ("coordinator", "leader"), ("shard", "s0011_g1")] {
        atoll.run(&[command, "list"]).await.expect(0).expect_stdout(&[expected]);
    }
    for (command, list, members) in
        [("group", "groups", 3), ("worker", "workers", 3), ("coordinator", "coordinators", 1)]
    {
        let listed = atoll.json(&[command, "list"]).await;
        assert_eq!(listed[list].as_array().unwrap().len(), members, "{listed}");
    }
    let g1_shards = atoll.json(&["shard", "list", "--group", "g1"]).await;
    let g1_shards = g1_shards["shards"].as_array().unwrap().clone();
    assert_eq!(g1_shards.len(), 4, "{g1_shards:?}");
    assert!(g1_shards.iter().all(|shard| shard["group"] == "g1"), "{g1_shards:?}");

    // A status that an agent reported before it registered stays cached for about a second.
    let check_health = async || match atoll.run(&["doctor"]).await {
        run if run.code == 0 => Ok(run),
        run => Err(run.stderr),
    };
    poll::until("atoll doctor to report no findings", Duration::from_secs(60), check_health)
        .await
        .expect_stdout(&["nothing is wrong"]);
    assert_eq!(atoll.json(&["doctor"]).await, json!({"findings": []}));
    atoll.run(&["--version"]).await.expect(0).expect_stdout(&["atoll "]);
    // The flag takes precedence over the environment variable.
    let wrong_url = CommandLine::new("http://127.0.0.1:1");
    let url = atoll.url();
    wrong_url.run(&["--url", url, "status"]).await.expect(0).expect_stdout(&["ready         yes"]);
    wrong_url.run(&["status", "--url", url]).await.expect(0).expect_stdout(&["ready         yes"]);
}

async fn collections_are_created_and_dropped(atoll: &CommandLine) {
    let create = ["collection", "create", "notes", "--dimensions", "3", "--metric", "l2", "--vector-type", "float16"];
    atoll.run(&create).await.expect(0).expect_stdout(&["collection notes is active"]);
    atoll.run(&create).await.expect(0).expect_stdout(&["collection notes is active"]);
    let conflict = atoll.run(&["collection", "create", "notes", "--dimensions", "4"]).await.expect(1);
    conflict.expect_stderr(&["error:", "request id:", "dimensions 3", "changed to 4", "atoll collection show notes"]);
    let conflict = atoll.run(&["alias", "set", "notes", "memory_entries"]).await.expect(1);
    conflict.expect_stderr(&["collection notes already exists", "atoll collection show notes"]);
    let created = atoll.json(&["collection", "create", "words", "--no-vectors", "--durability", "local"]).await;
    assert_eq!(
        (&created["name"], &created["dimensions"], &created["state"]),
        (&json!("words"), &json!(null), &json!("active"))
    );

    atoll.run(&["collection", "list"]).await.expect(0).expect_stdout(&["memory_entries", "notes", "words", "float16"]);
    let list = atoll.json(&["collection", "list"]).await;
    let names: Vec<&Value> =
        list["collections"].as_array().unwrap().iter().map(|collection| &collection["name"]).collect();
    assert_eq!(names, ["memory_entries", "notes", "words"]);
    atoll.run(&["collection", "show", "notes"]).await.expect(0).expect_stdout(&["notes", "l2", "float16", "active"]);
    let shown = atoll.json(&["collection", "show", "notes"]).await;
    assert_eq!((&shown["dimensions"], &shown["metric"]), (&json!(3), &json!("l2")));

    atoll
        .run(&["collection", "drop", "words", "--yes"])
        .await
        .expect(0)
        .expect_stdout(&["collection words was dropped"]);
    let not_found = atoll.run(&["collection", "show", "words"]).await.expect(1);
    not_found.expect_stderr(&["Collection not found", "next: list the collections: atoll collection list"]);
    let not_found = atoll.run(&["collection", "show", "words", "--json"]).await.expect(1);
    let problem: Value = serde_json::from_str(&not_found.stderr).unwrap();
    assert_eq!((not_found.stdout.as_str(), &problem["code"]), ("", &json!("collection-not-found")));
}

async fn entries_are_written_and_read(atoll: &CommandLine, scratch_dir: &Path) {
    let vector = scratch_dir.join("vector.json");
    std::fs::write(&vector, "[0.5, -1, 2]").unwrap();
    let put = |value: &'static str| {
        let arguments =
            ["put", "team:a", "k/1 é", "--collection", "notes", "--value", value, "--tag", "x", "--tag", "y"];
        arguments.map(str::to_owned).to_vec()
    };
    let with_vector = ["--metadata", r#"{"lang":"en"}"#, "--vector-file", path_arg(&vector)];
    let first = put("buy milk");
    let first: Vec<&str> = first.iter().map(String::as_str).chain(with_vector).collect();
    atoll.run(&first).await.expect(0).expect_stdout(&["created: k/1 é at version 1"]);
    atoll.run(&first).await.expect(0).expect_stdout(&["unchanged: k/1 é at version 1"]);
    let second = put("buy bread");
    let second: Vec<&str> = second.iter().map(String::as_str).chain(["--vector", "[-1, 0, 0]"]).collect();
    let stored = atoll.json(&["get", "team:a", "k/1 é", "--collection", "notes"]).await;
    let etag = stored["entries"][0]["etag"].as_str().unwrap();
    let conditional = [&second[..], &["--if-match", etag]].concat();
    atoll.run(&conditional).await.expect(0).expect_stdout(&["updated: k/1 é at version 2"]);
    atoll
        .run(&conditional)
        .await
        .expect(1)
        .expect_stderr(&["next: check the stored entry: atoll get -c notes team:a 'k/1 é'"]);
    let absent = ["put", "team:a", "k/1 é", "--collection", "notes", "--vector", "[1, 1, 1]", "--if-absent"];
    atoll.run(&absent).await.expect(1).expect_stderr(&["error:"]);
    let piped = ["put", "team:a", "k2", "--collection", "notes", "--value-file", "-", "--vector", "[1, 1, 1]"];
    atoll.run_with_input(&piped, "from\nstandard input").await.expect(0).expect_stdout(&["created: k2 at version 1"]);

    let get = ["get", "team:a", "k/1 é", "k2", "--collection", "notes"];
    let shown = atoll.run(&get).await.expect(0);
    shown.expect_stdout(&[
        "value      buy bread",
        "tags       x, y",
        "from\n           standard input",
        "version    2",
    ]);
    let get = ["get", "team:a", "k/1 é", "k2", "--collection", "notes", "--include", "value,vector"];
    let shown = atoll.json(&get).await;
    let entries = shown["entries"].as_array().unwrap();
    assert_eq!(
        (&entries[0]["value"], &entries[0]["vector"]),
        (&json!("buy bread"), &json!([-1.0, 0.0, 0.0])),
        "{shown}"
    );
    assert_eq!((&entries[1]["value"], &entries[1]["tags"]), (&json!("from\nstandard input"), &json!(null)), "{shown}");
    let missing = atoll.run(&["get", "team:a", "k2", "nothing", "--collection", "notes"]).await.expect(1);
    missing.expect_stdout(&["from\n"]).expect_stderr(&["namespace team:a has no entry nothing"]);

    let search =
        ["search", "--vector", "[0.9, 1, 1]", "--collection", "notes", "--prefix", "team:", "-k", "1", "--exact"];
    let response = atoll.json(&search).await;
    assert_eq!(
        (&response["hits"][0]["key"], response["hits"].as_array().unwrap().len()),
        (&json!("k2"), 1),
        "{response}"
    );
}

async fn sample_is_imported_searched_and_exported(atoll: &CommandLine, scratch_dir: &Path) {
    let sample = wordnet::sample_dir();
    let (entries, vectors) = (sample.join("wordnet.jsonl.gz"), sample.join("wordnet.f16bin"));
    let import = ["import", path_arg(&entries), "--vectors", path_arg(&vectors)];
    let half = atoll.run(&[&import[..], &["--limit", "2500"]].concat()).await.expect(0);
    half.expect_stdout(&["2500 rows written"]);
    let rest = atoll.run(&[&import[..], &["--skip", "2500", "--json"]].concat()).await.expect(0).json();
    assert_eq!((&rest["done"], &rest["written"], &rest["failed"]), (&json!(true), &json!(2500), &json!(0)), "{rest}");
    let wrong_dimensions = ["import", path_arg(&entries), "--vectors", path_arg(&vectors), "--collection", "notes"];
    atoll
        .run(&wrong_dimensions)
        .await
        .expect(1)
        .expect_stderr(&["vectors with 384 dimensions, but collection notes expects 3"]);

    let search = ["search", "--like", EXAMPLE_ENTRY, "-k", "5", "--namespace", "noun.animal", "--exact"];
    let table = atoll.run(&search).await.expect(0);
    let lines: Vec<&str> = table.stdout.lines().collect();
    assert_eq!(lines.len(), 6, "expected a header and 5 hits: {}", table.stdout);
    assert!(
        lines[0].contains("SCORE") && lines[1..].iter().all(|line| line.contains("noun.animal")),
        "{}",
        table.stdout
    );
    assert!(lines[1..].iter().any(|line| line.contains("dog")), "{}", table.stdout);
    table.expect_stderr(&["5 hits", "1 of 1 shard responded"]);
    let response = atoll.json(&search).await;
    for (line, hit) in lines[1..].iter().zip(response["hits"].as_array().unwrap()) {
        assert!(line.contains(hit["key"].as_str().unwrap()), "{line}: {hit}");
    }
    assert!(!table.stdout.contains("n-02110627"), "the --like entry must not be a hit: {}", table.stdout);
    let explained = atoll.run(&["search", "--like", EXAMPLE_ENTRY, "-k", "3", "--explain"]).await.expect(0);
    explained
        .expect_stdout(&["STRATEGY", "g1", "g2", "g3", "rerank", "scanned", "##"])
        .expect_stderr(&["3 hits", "12 of 12 shards responded"]);
    let planned = ["search", "--like", EXAMPLE_ENTRY, "--explain", "--plan-only", "--pg-plan"];
    let plans = atoll.run(&planned).await.expect(0);
    plans.expect_stdout(&["STRATEGY", "g1", "Limit  (cost="]);
    assert!(
        !plans.stdout.contains("SCORE") && !plans.stdout.contains("rerank"),
        "--plan-only must not run the search: {}",
        plans.stdout
    );
    let planned = atoll.json(&planned).await;
    assert_eq!((planned["shards"].as_array().unwrap().len(), &planned["answer"]), (12, &Value::Null), "{planned}");

    let fur = atoll.run(&["search", "--like", "noun.animal:n-01901828", "-k", "5"]).await.expect(0);
    fur.expect_stdout(&["lynx", "noun.animal", "noun.artifact"]);

    let export_file = scratch_dir.join("all.jsonl");
    let exported = atoll.run(&["export", "--output", path_arg(&export_file)]).await.expect(0);
    exported.expect_stderr(&["5000 entries exported"]);
    let expected = by_id(&wordnet::sample());
    assert_eq!(
        exported_by_id(&std::fs::read_to_string(&export_file).unwrap()),
        expected,
        "the export must match the import"
    );
    let printed = atoll.run(&["export", "--namespace", "noun.animal"]).await.expect(0);
    let animals = expected.iter().filter(|((namespace, _), _)| namespace == "noun.animal");
    let animals: BTreeMap<_, _> = animals.map(|(id, value)| (id.clone(), value.clone())).collect();
    assert_eq!(exported_by_id(&printed.stdout), animals);

    // Import the export into other collections: from a file, and gzipped through standard input.
    for (name, from_file) in [("copy_of_file", true), ("copy_of_pipe", false)] {
        atoll.run(&["collection", "create", name, "--dimensions", "384"]).await.expect(0);
        let run = if from_file {
            atoll.run(&["import", path_arg(&export_file), "--collection", name]).await
        } else {
            let mut gzip = GzEncoder::new(Vec::new(), Compression::fast());
            gzip.write_all(&std::fs::read(&export_file).unwrap()).unwrap();
            atoll.run_with_input(&["import", "-", "--collection", name], gzip.finish().unwrap()).await
        };
        run.expect(0).expect_stdout(&["5000 rows written"]);
        let copy = atoll.run(&["export", "--collection", name]).await.expect(0);
        assert_eq!(exported_by_id(&copy.stdout), expected, "{name}");
    }

    let partly_invalid_file = scratch_dir.join("partly.jsonl");
    std::fs::write(
        &partly_invalid_file,
        "{\"namespace\":\"p\",\"key\":\"1\",\"vector\":[1,2,3]}\n{\"namespace\":\"p\",\"key\":\"2\"}\n",
    )
    .unwrap();
    let run = atoll.run(&["import", path_arg(&partly_invalid_file), "--collection", "notes"]).await.expect(1);
    run.expect_stdout(&["1 row written"]).expect_stderr(&["line 2:", "1 row failed"]);
    let closed_stdout =
        atoll.run_with_closed_stdout(&["import", path_arg(&partly_invalid_file), "--collection", "notes"]).await;
    closed_stdout.expect(1).expect_stderr(&["1 row failed"]);
    atoll.run_with_closed_stdout(&["collection", "list"]).await.expect(0);
    let run = atoll.run(&["import", path_arg(&scratch_dir.join("none.jsonl"))]).await.expect(1);
    run.expect_stderr(&["cannot read", "none.jsonl"]);
}

async fn namespaces_are_listed_and_deleted(atoll: &CommandLine) {
    let list = atoll.run(&["namespace", "list", "--no-counts", "--prefix", "noun.a"]).await.expect(0);
    let listed: Vec<&str> = list.stdout.lines().collect();
    assert!(listed.contains(&"noun.animal") && listed.iter().all(|name| name.starts_with("noun.a")), "{listed:?}");
    assert!(listed.is_sorted(), "{listed:?}");
    let first = atoll.run(&["namespace", "list", "--limit", "2"]).await.expect(0);
    first.expect_stderr(&["2 namespaces; more exist"]);
    let only = atoll.run(&["namespace", "list", "--prefix", "noun.animal", "--limit", "1"]).await.expect(0);
    assert_eq!(only.stderr.trim_end(), "1 namespace");
    assert_eq!(first.stdout.lines().count(), 3, "expected a header and 2 rows: {}", first.stdout);

    let shown = atoll.json(&["namespace", "show", "noun.animal"]).await;
    let stored = wordnet::sample().iter().filter(|entry| entry.namespace == "noun.animal").count();
    assert_eq!(shown["count"], json!(stored), "{shown}");
    let counted = atoll.run(&["namespace", "list", "--prefix", "noun.animal"]).await.expect(0);
    let cells: Vec<&str> = counted.stdout.split_whitespace().collect();
    assert_eq!(cells, ["NAMESPACE", "ENTRIES", "noun.animal", stored.to_string().as_str()]);
    let located = atoll.json(&["namespace", "locate", "noun.animal"]).await;
    let place = json!({"shard": shown["shard"], "group": shown["group"], "schema": shown["schema"]});
    assert_eq!(located, json!({"namespace": "noun.animal", "shards": [place]}));
    let schema = shown["schema"].as_str().unwrap();
    atoll.run(&["namespace", "locate", "noun.animal"]).await.expect(0).expect_stdout(&[schema]);
    atoll.run(&["namespace", "locate", "nobody.wrote.here"]).await.expect(0).expect_stdout(&["nobody.wrote.here"]);

    let deleted = atoll.run(&["namespace", "delete", "noun.animal"]).await.expect(0);
    deleted.expect_stdout(&[&format!("{stored} entries of namespace noun.animal deleted")]);
    atoll.run(&["namespace", "delete", "noun.animal"]).await.expect(0).expect_stdout(&["0 entries"]);
}

async fn sample_command_loads_the_sample(atoll: &CommandLine) {
    atoll.run(&["collection", "drop", "memory_entries"]).await.expect(0);
    atoll.run(&["collection", "create", "memory_entries", "--dimensions", "384"]).await.expect(0);
    let first = atoll.run(&["sample"]).await.expect(0);
    first.expect_stdout(&["$ atoll search --like", "lynx", "5 hits"]).expect_stderr(&["5000 entries written"]);
    let again = atoll.json(&["sample"]).await;
    assert_eq!(again["hits"].as_array().unwrap().len(), 5, "{again}");
    atoll.run(&["sample"]).await.expect(0).expect_stderr(&["is there already"]);
}

async fn exit_codes_distinguish_usage_errors_from_failures(atoll: &CommandLine) {
    for usage in [
        &["search"][..],
        &["nonsense"],
        &["status", "--colour"],
        &["collection", "create", "Bad-Name", "--dimensions", "3"],
        &["get", "bad\tnamespace", "k"],
        &["search", "--like", EXAMPLE_ENTRY, "-k", "0"],
        &["search", "--like", EXAMPLE_ENTRY, "--filter", "{"],
        &["collection", "create", "missing_dimensions"],
        &["status", "--timeout-ms", "60001"],
    ] {
        let run = atoll.run(usage).await.expect(2);
        assert_eq!(run.stdout, "", "{usage:?}");
        assert!(run.stderr.starts_with("error:"), "{usage:?}: {}", run.stderr);
    }
    let run = atoll.run(&["search", "--like", "noun.animal:nothing"]).await.expect(1);
    run.expect_stderr(&["error:", "request id:"]);
    let run = atoll.run(&["search", "--vector", "[1, 2]"]).await.expect(1);
    run.expect_stderr(&["/vector", "384"]);
    for missing in [&["collection", "drop", "nothing"][..], &["put", "n", "k", "--vector", "[1]"]] {
        let run = atoll.run(missing).await.expect(1);
        assert!(run.stdout.is_empty() && run.stderr.starts_with("error:"), "{missing:?}: {}{}", run.stdout, run.stderr);
    }
    let no_args = atoll.run(&[]).await.expect(2);
    assert!(no_args.stdout.is_empty() && no_args.stderr.contains("Usage:"), "{}{}", no_args.stdout, no_args.stderr);
    atoll.run(&["--help"]).await.expect(0).expect_stdout(&["Exit status"]);
    let run = atoll.run(&["coordinator", "remove", "1"]).await.expect(1);
    run.expect_stderr(&["error:"]);
    let unreachable = CommandLine::new("http://127.0.0.1:1");
    unreachable.run(&["status"]).await.expect(1).expect_stderr(&["cannot connect to http://127.0.0.1:1", "atoll dev"]);
}

/// The value, metadata, tags and vector of each entry, by namespace and key. Vectors can be
/// compared exactly, because the sample's half-precision values round-trip.
type EntriesById = BTreeMap<(String, String), (String, Value, Vec<f32>)>;

fn by_id(entries: &[SampleEntry]) -> EntriesById {
    let to_pair = |entry: &SampleEntry| {
        // The imported file has no tags.
        let fields = (entry.value.clone(), json!([entry.metadata, []]), entry.vector.clone());
        ((entry.namespace.clone(), entry.key.clone()), fields)
    };
    entries.iter().map(to_pair).collect()
}

fn exported_by_id(lines: &str) -> EntriesById {
    let to_pair = |line: &str| {
        let entry: Value = serde_json::from_str(line).unwrap();
        let text = |field: &str| entry[field].as_str().unwrap().to_owned();
        let vector = entry["vector"].as_array().unwrap().iter().map(|number| number.as_f64().unwrap() as f32).collect();
        ((text("namespace"), text("key")), (text("value"), json!([entry["metadata"], entry["tags"]]), vector))
    };
    lines.lines().map(to_pair).collect()
}
