//! Renders a search explanation as a waterfall chart: one bar per shard with its details below it,
//! then one bar per phase, then the terms of a keyword search, then the warnings.
//!
//! If standard output is not a terminal, the chart is plain ASCII and no line is truncated.

use super::{format_table, or_dash, pg_plan, to_single_line};
use atoll_proto::ShardId;
use atoll_proto::api::explain::{PhaseExplain, SearchExplanation, SearchWarning, ShardExplain};
use atoll_proto::api::text::{KeywordExplain, SearchMode};

/// Bar width in characters if the terminal width is unknown.
const DEFAULT_BAR_WIDTH: usize = 40;
/// Minimum bar width in characters. Narrower bars would be unreadable.
const MIN_BAR_WIDTH: usize = 10;
/// Shorter waits for a connection are not mentioned.
const QUEUE_WAIT_THRESHOLD_MS: f64 = 0.5;

/// The characters that the tree and the bars are drawn with.
struct ChartGlyphs {
    branch: &'static str,
    last: &'static str,
    waiting: char,
    running: char,
    idle: char,
}

const UNICODE: ChartGlyphs = ChartGlyphs { branch: "├ ", last: "└ ", waiting: '░', running: '█', idle: '·' };
const ASCII: ChartGlyphs = ChartGlyphs { branch: "|- ", last: "`- ", waiting: '-', running: '#', idle: '.' };

/// One shard or phase: its table cells, its bar, and the detail and PostgreSQL plan lines below it.
struct ChartRow {
    columns: [String; 7],
    span: Option<TimeSpan>,
    details: Vec<String>,
    pg_plan: Vec<String>,
}

/// An interval in milliseconds since the start of the search. The part before `running_ms` was
/// spent waiting for a connection.
struct TimeSpan {
    start_ms: f64,
    running_ms: f64,
    end_ms: f64,
}

/// Renders an explanation for a terminal of `width` columns, or for a file if `width` is `None`.
pub(crate) fn render(explanation: &SearchExplanation, width: Option<usize>) -> String {
    let executed = !explanation.phases.is_empty();
    let mut rows: Vec<ChartRow> = explanation.shards.iter().map(|shard| shard_row(shard, executed)).collect();
    rows.extend(explanation.phases.iter().map(phase_row));

    let mut text = format_chart(&rows, executed, width);
    if let Some(keyword) = &explanation.keyword {
        text.push_str(&format!("\n\n{}", format_terms(keyword)));
    }
    for warning in &explanation.warnings {
        text.push('\n');
        text.push_str(&format_warning(warning));
    }

    text
}

/// Formats the table with each row's bar and details. Only an `executed` search has a time axis.
fn format_chart(rows: &[ChartRow], executed: bool, width: Option<usize>) -> String {
    let glyphs = if width.is_some() { UNICODE } else { ASCII };
    let columns = rows.iter().map(|row| row.columns.clone());
    let rendered = format_table(&["SHARD>", "WORKER", "STRATEGY", "EF>", "FETCHED>", "HITS>", "MS>"], columns);

    // The table trims trailing spaces, so lines must be padded to align the bars.
    let longest = rendered.lines().map(|line| line.chars().count()).max().unwrap_or(0);
    let bar_width = width.map_or(DEFAULT_BAR_WIDTH, |width| width.saturating_sub(longest + 2).max(MIN_BAR_WIDTH));
    let total_ms = rows.iter().filter_map(|row| row.span.as_ref()).map(|span| span.end_ms).fold(0.0, f64::max);

    let mut lines = rendered.lines();
    let mut text = lines.next().unwrap_or_default().to_owned();
    if executed {
        let axis = format!("{total_ms:.1} ms");
        text = format!("{text:<longest$}  0{axis:>room$}", room = bar_width - 1);
    }

    for (line, row) in lines.zip(rows) {
        text.push('\n');
        match &row.span {
            Some(span) => {
                let bar = format_bar(span, total_ms, bar_width, &glyphs);
                text.push_str(&format!("{line:<longest$}  {bar}"));
            }
            None => text.push_str(line),
        }

        for (i, detail) in row.details.iter().enumerate() {
            let glyph = if i + 1 == row.details.len() { glyphs.last } else { glyphs.branch };
            text.push('\n');
            text.push_str(&to_single_line(&format!("      {glyph}{detail}"), width));
        }
        for line in &row.pg_plan {
            text.push('\n');
            text.push_str(&to_single_line(&format!("          {line}"), width));
        }
    }

    text
}

fn shard_row(shard: &ShardExplain, executed: bool) -> ChartRow {
    let columns = [
        shard.shard.to_string(),
        format!("{}/{}", shard.group, shard.worker),
        shard.strategy.clone(),
        or_dash(shard.ef),
        or_dash(shard.run.map(|run| run.fetched)),
        or_dash(shard.run.map(|run| run.hits)),
        or_dash(shard.run.map(|run| format!("{:.1}", run.ms))),
    ];

    let span = shard.run.map(|run| TimeSpan {
        start_ms: run.started_ms,
        running_ms: run.started_ms + run.queued_ms,
        end_ms: run.started_ms + run.ms,
    });
    let pg_plan = shard.pg_plan.as_ref().map(pg_plan::format_plan).unwrap_or_default();

    ChartRow { columns, span, details: shard_details(shard, executed), pg_plan }
}

/// Returns the lines below a shard's bar. `executed` is false if the search was only planned. For a
/// quantized index, "scanned" and "refined" count the rows whose 1-bit and 4-bit codes were read,
/// and "tail" the rows too recent to be in the index. A text index scans postings and scores rows.
fn shard_details(shard: &ShardExplain, executed: bool) -> Vec<String> {
    let mut details = vec![format_plan_reason(shard)];
    match &shard.run {
        Some(run) => {
            if let (Some(scanned), Some(refined)) = (run.scanned, run.refined) {
                let tail = or_dash(run.tail_rows);
                details.push(match shard.mode {
                    SearchMode::Keyword => format!("postings {scanned}, scored {refined}, tail {tail}"),
                    SearchMode::Vector | SearchMode::Hybrid => {
                        let lists = run.probed_lists.map(|lists| format!(" in {lists} lists")).unwrap_or_default();
                        format!("scanned {scanned}{lists}, refined {refined}, tail {tail}")
                    }
                });
            }
            if let Some(cause) = run.fallback {
                let outcome = if run.fallback_timed_out { " and ran out of time" } else { "" };
                details.push(format!("an exact scan replaced the index ({}){outcome}", cause.as_str()));
            }
            if run.stale_statistics {
                details.push("the scores are approximate, because the index still counts deleted rows".to_owned());
            }
            if run.queued_ms >= QUEUE_WAIT_THRESHOLD_MS {
                details.push(format!("waited {:.1} ms for a connection", run.queued_ms));
            }
        }
        None if executed => details.push("did not respond".to_owned()),
        None => {}
    }

    details
}

/// Returns the planner's reason and its estimates.
fn format_plan_reason(shard: &ShardExplain) -> String {
    let ranking = if shard.mode == SearchMode::Keyword { "keyword: " } else { "" };
    let mut text = format!("{ranking}{}", shard.why);
    if let Some(rows) = shard.rows {
        text.push_str(&format!("; {rows} rows"));
    }
    for (path, cost_us) in [("exact", shard.exact_cost_us), ("index", shard.index_cost_us)] {
        if let Some(cost_us) = cost_us {
            text.push_str(&format!("; {path} about {:.1} ms", cost_us / 1_000.0));
        }
    }

    text
}

fn phase_row(phase: &PhaseExplain) -> ChartRow {
    let mut columns: [String; 7] = Default::default();
    columns[0] = phase.phase.as_str().to_owned();
    columns[6] = format!("{:.1}", phase.ms);

    let span =
        TimeSpan { start_ms: phase.started_ms, running_ms: phase.started_ms, end_ms: phase.started_ms + phase.ms };
    ChartRow { columns, span: Some(span), details: Vec::new(), pg_plan: Vec::new() }
}

/// Draws `span` on an axis of `width` characters that covers `total_ms`. Every span fills at least
/// 1 character.
fn format_bar(span: &TimeSpan, total_ms: f64, width: usize, glyphs: &ChartGlyphs) -> String {
    let scale = if total_ms > 0.0 { width as f64 / total_ms } else { 0.0 };
    let column = |ms: f64| ((ms * scale) as usize).min(width - 1);
    let first = column(span.start_ms);
    let running = column(span.running_ms);
    let last = column(span.end_ms);

    let glyph = |at: usize| {
        if at < first || at > last {
            glyphs.idle
        } else if at < running {
            glyphs.waiting
        } else {
            glyphs.running
        }
    };
    (0..width).map(glyph).collect()
}

/// Formats the query's terms and the statistics that they were scored with.
fn format_terms(keyword: &KeywordExplain) -> String {
    let KeywordExplain { documents, average_length, terms } = keyword;
    if terms.is_empty() {
        return "the text has no words".to_owned();
    }

    let rows = terms
        .iter()
        .map(|term| [to_single_line(&term.term, None), term.documents.to_string(), format!("{:.3}", term.idf)]);
    let table = format_table(&["TERM", "ENTRIES>", "IDF>"], rows);
    format!("{table}\n{documents} entries with text, {average_length:.1} terms on average")
}

fn format_warning(warning: &SearchWarning) -> String {
    let code = serde_json::to_value(warning.code).ok();
    let code = code.as_ref().and_then(|code| code.as_str()).unwrap_or_default();
    let shards: Vec<String> = warning.shards.iter().map(ShardId::to_string).collect();
    let location = match shards.len() {
        0 => String::new(),
        1 => format!(" on shard {}", shards[0]),
        _ => format!(" on shards {}", shards.join(", ")),
    };

    format!("warning: {code}{location}: {}", warning.detail)
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;
    use serde_json::json;

    #[test]
    fn executed_search_shows_shards_phases_and_warnings() {
        let explanation = json!({
            "shards": [{
                "shard": 3, "group": "g1", "worker": "w1", "role": "primary", "generation": 1, "strategy": "quantized",
                "why": "cheapest", "candidates_wanted": 11, "rows": 9000, "exact_cost_us": 6750.0, "index_cost_us": 400.0,
                "run": {"started_ms": 1.0, "queued_ms": 0.0, "ms": 1.0, "scanned": 9000, "refined": 80, "tail_rows": 2,
                        "fetched": 14, "hits": 10, "fallback_timed_out": false, "stale_statistics": false}
            }],
            "phases": [{"phase": "candidates", "started_ms": 0.0, "ms": 1.0},
                       {"phase": "fetch", "started_ms": 1.0, "ms": 1.0}],
            "warnings": [{"code": "shard_slow", "shards": [3], "detail": "slow"}]
        });
        let text = render(&serde_json::from_value(explanation).unwrap(), None);
        let lines: Vec<String> =
            text.lines().map(|line| line.split_whitespace().collect::<Vec<_>>().join(" ")).collect();
        let idle = ".".repeat(19);
        let busy = "#".repeat(20);
        let expected = [
            "SHARD WORKER STRATEGY EF FETCHED HITS MS 0 2.0 ms".to_owned(),
            format!("3 g1/w1 quantized - 14 10 1.0 .{idle}{busy}"),
            "|- cheapest; 9000 rows; exact about 6.8 ms; index about 0.4 ms".to_owned(),
            "`- scanned 9000, refined 80, tail 2".to_owned(),
            format!("candidates 1.0 #{busy}{idle}"),
            format!("fetch 1.0 .{idle}{busy}"),
            "warning: shard_slow on shard 3: slow".to_owned(),
        ];
        assert_eq!(lines, expected);
    }
}
