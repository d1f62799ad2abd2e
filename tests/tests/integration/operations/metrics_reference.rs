//! Verifies that `docs/reference/metrics.md` lists exactly the metrics that the coordinator and the
//! agent register. The test parses their source code, because a running process exports only the
//! series that it has used so far.

#![allow(clippy::unwrap_used)]

use std::collections::BTreeMap;
use std::path::Path;

/// The type and labels of each metric, by name.
type MetricDefinitions = BTreeMap<String, (String, Vec<String>)>;

/// The helper functions that register a metric, each with the metric's type.
const REGISTER_FUNCTIONS: [(&str, &str); 8] = [
    ("histogram", "histogram"),
    ("coarse_histogram", "histogram"),
    ("counter", "counter"),
    ("plain_counter", "counter"),
    ("real_counter", "counter"),
    ("gauge", "gauge"),
    ("real_gauge", "gauge"),
    ("plain_gauge", "gauge"),
];

/// The agent's helper functions that declare a metric read from PostgreSQL, each with the metric's
/// type.
const PG_METRIC_FUNCTIONS: [(&str, &str); 3] = [("counter", "counter"), ("gauge", "gauge"), ("largest", "gauge")];

fn read_repo_file(path: &str) -> String {
    let root = Path::new(env!("CARGO_MANIFEST_DIR")).parent().unwrap();
    std::fs::read_to_string(root.join(path)).unwrap()
}

/// Returns the values enclosed in pairs of `delimiter`, such as `a` and `b` in `"a", "b"`.
fn delimited_values(text: &str, delimiter: char) -> Vec<String> {
    text.split(delimiter).skip(1).step_by(2).map(str::to_owned).collect()
}

/// Parses metrics that are named by `pub const NAME: &str = "name";` and registered by
/// `kind(names::NAME, "Help.", &["label"])`.
fn registered_metrics(source: &str) -> MetricDefinitions {
    let constants = source.lines().filter_map(|line| line.trim().strip_prefix("pub const ")?.split_once(": &str = "));
    let mut names: BTreeMap<&str, String> =
        constants.map(|(key, value)| (key, delimited_values(value, '"').remove(0))).collect();
    let mut metrics = MetricDefinitions::new();
    for (kind, metric_type) in REGISTER_FUNCTIONS {
        let call_prefix = format!(" {kind}(");
        for call in source.split(&call_prefix).skip(1).filter_map(|rest| rest.trim_start().strip_prefix("names::")) {
            let (key, rest) = call.split_once(',').unwrap();
            let labels = rest.split(')').next().unwrap().split_once("&[").map_or("", |(_, labels)| labels);
            let name =
                names.remove(key).unwrap_or_else(|| panic!("{key} is not a known constant, or is registered twice"));
            metrics.insert(name, (metric_type.to_owned(), delimited_values(labels, '"')));
        }
    }
    assert!(names.is_empty(), "metric names that none of {REGISTER_FUNCTIONS:?} registers: {names:?}");
    metrics
}

/// Parses declarations of the form `pub(crate) const NAME: PgMetric = kind("name", "Help.",
/// &["label"]);`.
fn postgres_metrics(source: &str) -> MetricDefinitions {
    let mut metrics = MetricDefinitions::new();
    for declared in source.split(": PgMetric =").skip(1) {
        let (kind, call) = declared.split_once('(').unwrap();
        let (_, metric_type) = PG_METRIC_FUNCTIONS
            .iter()
            .find(|(function, _)| *function == kind.trim())
            .unwrap_or_else(|| panic!("{kind}"));
        let (name_and_help, labels) = call.split_once("&[").unwrap();
        let name = delimited_values(name_and_help, '"').remove(0);
        let labels = delimited_values(labels.split(']').next().unwrap(), '"');
        assert!(
            metrics.insert(name.clone(), ((*metric_type).to_owned(), labels)).is_none(),
            "{name} is declared twice"
        );
    }
    metrics
}

/// Parses the table under `heading`, whose rows have the form `| name | type | labels | …`.
fn documented_metrics(page: &str, heading: &str) -> MetricDefinitions {
    let section = page.split("\n## ").find(|section| section.lines().next() == Some(heading)).unwrap();
    let rows = section.lines().filter(|line| line.starts_with("| `")).map(|line| {
        let cells: Vec<&str> = line.split('|').map(str::trim).collect();
        assert!(cells.len() == 7 && !cells[5].is_empty(), "expected 5 cells, the last with a description: {line}");
        (delimited_values(cells[1], '`').remove(0), (cells[2].to_owned(), delimited_values(cells[3], '`')))
    });
    let rows: Vec<_> = rows.collect();
    let metrics: MetricDefinitions = rows.iter().cloned().collect();
    assert_eq!(metrics.len(), rows.len(), "a metric is listed twice under {heading}");
    metrics
}

#[test]
fn reference_lists_exactly_the_registered_metrics() {
    let page = read_repo_file("docs/reference/metrics.md");
    for (heading, source) in
        [("Coordinator", "coordinator/src/telemetry/mod.rs"), ("Agent", "worker-agent/src/telemetry/mod.rs")]
    {
        let (registered, documented) =
            (registered_metrics(&read_repo_file(source)), documented_metrics(&page, heading));
        assert!(!registered.is_empty(), "found no metrics in {source}, so the test would pass vacuously");
        assert_eq!(documented, registered, "docs/reference/metrics.md differs from {source}");
    }
    let registered = postgres_metrics(&read_repo_file("worker-agent/src/telemetry/mod.rs"));
    assert!(!registered.is_empty(), "found no PostgreSQL metrics, so the test would pass vacuously");
    assert_eq!(
        documented_metrics(&page, "PostgreSQL"),
        registered,
        "docs/reference/metrics.md differs from the agent's PostgreSQL metrics"
    );
}

/// A metric registered in any other file would escape the comparison with the reference.
#[test]
fn each_binary_registers_metrics_in_one_file() {
    let mut offenders = Vec::new();
    let mut directories = vec![
        "coordinator/src".to_owned(),
        "coordinator/fairness/src".to_owned(),
        "coordinator/postgres/src".to_owned(),
        "coordinator/raft/src".to_owned(),
        "worker-agent/src".to_owned(),
    ];
    while let Some(directory) = directories.pop() {
        let root = Path::new(env!("CARGO_MANIFEST_DIR")).parent().unwrap();
        for entry in std::fs::read_dir(root.join(&directory)).unwrap().flatten() {
            let path = format!("{directory}/{}", entry.file_name().to_string_lossy());
            if entry.path().is_dir() {
                directories.push(path);
            } else if !path.ends_with("/telemetry/mod.rs") && read_repo_file(&path).contains("prometheus::") {
                offenders.push(path);
            }
        }
    }
    assert_eq!(offenders, Vec::<String>::new());
}
