//! Renders a report as Markdown.

use super::{Measurement, Report};

pub(super) fn render(report: &Report) -> String {
    let mut sections = vec![introduction(report), comparison(report)];

    if report.sweeps().next().is_some() {
        sections.push(sweeps(report));
    }
    if report.systems.iter().any(|system| system.import.is_some()) {
        sections.push(imports(report));
    }

    sections.join("\n")
}

fn introduction(report: &Report) -> String {
    let Report { corpus, machine, parameters, .. } = report;
    let warning = if report.complete { "" } else { "\n**The run did not finish.**\n" };

    format!(
        "# Benchmark results: {name}\n\n\
         The corpus has {} rows of {} dimensions in {} namespaces. The client's machine has {machine}.\n\
         Each figure is the median of {} rounds with {} clients. `atoll-bench` wrote this page, and\n\
         [{name}.json]({name}.json) has the raw results.\n{warning}",
        corpus.rows,
        corpus.dimensions,
        corpus.namespaces,
        parameters["rounds"],
        parameters["clients"],
        name = report.file_stem(),
    )
}

fn comparison(report: &Report) -> String {
    let mut header = vec!["scenario".to_owned(), "Atoll".to_owned()];
    for peer in report.systems.iter().skip(1) {
        header.extend([peer.name.to_owned(), format!("Atoll ÷ {}", peer.name)]);
    }

    let target_recall = report.parameters["recall"].as_f64().unwrap_or_default();
    let rows = report.scenarios().map(|results| {
        let mut row = vec![format!("`{}`", results[0].scenario)];
        for (position, result) in results.iter().filter(|result| result.is_compared).enumerate() {
            let is_peer = position > 0;
            row.push(throughput_cell(result, is_peer, target_recall));
            row.extend(is_peer.then(|| ratio_cell(result)));
        }
        row
    });

    format!(
        "## Operations per second\n\n\
         The recall is in parentheses. Atoll has its default setting. If a search has a recall, each other system\n\
         has the fastest setting that reaches {target_recall}, and a lower recall is bold. A ratio above 1 means that\n\
         Atoll is faster.\n\n{}",
        table(&header, rows)
    )
}

fn sweeps(report: &Report) -> String {
    let header = ["scenario", "system", "setting", "recall", "per second", "median ms", "p99 ms", "Atoll ÷ this"];

    let rows = report.sweeps().flat_map(|results| results.chunk_by(|first, second| first.system == second.system));
    let rows = rows.flat_map(super::plot::by_recall).map(|result| {
        vec![
            format!("`{}`", result.scenario),
            result.system.to_owned(),
            result.setting.clone(),
            format!("{:.3}", result.recall().unwrap_or_default()),
            rate(result.load.throughput),
            format!("{:.1}", result.load.p50_ms),
            format!("{:.1}", result.load.p99_ms),
            ratio_cell(result),
        ]
    });

    format!(
        "## Recall against throughput\n\n![Recall against throughput]({}.svg)\n\n{}",
        report.file_stem(),
        table(&header.map(str::to_owned), rows)
    )
}

fn imports(report: &Report) -> String {
    let header = ["system", "seconds until committed", "seconds until indexed", "rows per second"];

    let rows = report.systems.iter().filter_map(|system| {
        let time = system.import?;
        Some(vec![
            system.name.to_owned(),
            format!("{:.0}", time.load_seconds),
            format!("{:.0}", time.total_seconds),
            rate(report.corpus.rows as f64 / time.total_seconds),
        ])
    });

    format!("## Import\n\n{}", table(&header.map(str::to_owned), rows))
}

fn throughput_cell(result: &Measurement, shows_setting: bool, target_recall: f64) -> String {
    let failures: u64 = result.load.errors.values().sum();

    let mut notes = Vec::new();
    notes.extend(
        result
            .recall()
            .map(|recall| if recall < target_recall { format!("**{recall:.3}**") } else { format!("{recall:.3}") }),
    );
    notes.extend((shows_setting && result.setting != "default").then(|| result.setting.clone()));
    notes.extend(result.background_writes.as_ref().map(|writes| format!("{} writes", rate(writes.throughput))));
    notes.extend((failures > 0).then(|| format!("**{failures} failed**")));

    let throughput = rate(result.load.throughput);
    if notes.is_empty() { throughput } else { format!("{throughput} ({})", notes.join(", ")) }
}

fn ratio_cell(result: &Measurement) -> String {
    match result.atoll_ratio {
        Some(ratio) if ratio < 1.0 => format!("{ratio:.2}"),
        Some(ratio) => format!("{ratio:.1}"),
        None => String::new(),
    }
}

fn rate(per_second: f64) -> String {
    if per_second < 10.0 { format!("{per_second:.1}") } else { format!("{per_second:.0}") }
}

fn table(header: &[String], rows: impl Iterator<Item = Vec<String>>) -> String {
    let separator = vec!["---".to_owned(); header.len()];
    let lines = [header.to_vec(), separator].into_iter().chain(rows);

    lines.map(|cells| format!("| {} |\n", cells.join(" | "))).collect()
}
