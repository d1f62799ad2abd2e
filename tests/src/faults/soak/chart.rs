//! Draws a soak test's latency, errors and resources over time, with its faults as shaded periods.

use super::clients::Attempt;
use super::resources::{MEASURES, Usage};
use plotters::coord::Shift;
use plotters::prelude::*;
use std::collections::BTreeMap;
use std::error::Error;
use std::ops::Range;
use std::path::Path;
use std::time::Duration;

const PANEL_PIXELS: (u32, u32) = (1_400, 190);
const BUCKET_SECONDS: u64 = 10;
const LINE_COLOR: RGBColor = RGBColor(0, 114, 178);
const FAULT_COLOR: RGBColor = RGBColor(213, 94, 0);

/// A panel's title, and its values by minute.
type Series = (&'static str, Vec<(f64, f64)>);

/// Writes the chart as SVG.
pub(super) fn draw(
    path: &Path,
    attempts: &[Attempt],
    usage: &[Usage],
    faults: &[Range<Duration>],
) -> Result<(), Box<dyn Error>> {
    let mut series = request_series(attempts);
    for (name, read) in MEASURES {
        series.push((name, usage.iter().map(|usage| (minutes(usage.at), read(usage))).collect()));
    }

    let size = (PANEL_PIXELS.0, PANEL_PIXELS.1 * series.len() as u32);
    let figure = SVGBackend::new(path, size).into_drawing_area();
    figure.fill(&WHITE)?;

    let times = || usage.iter().map(|usage| minutes(usage.at));
    let period = times().fold(f64::INFINITY, f64::min)..times().fold(0.0, f64::max);
    for (panel, series) in figure.split_evenly((series.len(), 1)).iter().zip(series) {
        draw_panel(panel, series, period.clone(), faults)?;
    }

    Ok(figure.present()?)
}

fn request_series(attempts: &[Attempt]) -> Vec<Series> {
    let mut buckets = BTreeMap::<u64, Vec<&Attempt>>::new();
    for attempt in attempts {
        buckets.entry(attempt.ended.as_secs() / BUCKET_SECONDS).or_default().push(attempt);
    }

    let mut medians = Vec::new();
    let mut tails = Vec::new();
    let mut failures = Vec::new();
    for (bucket, mut attempts) in buckets {
        let at = minutes(Duration::from_secs(bucket * BUCKET_SECONDS + BUCKET_SECONDS / 2));
        attempts.sort_by_key(|attempt| attempt.latency);
        let percentile_ms = |percent: usize| attempts[attempts.len() * percent / 100].latency.as_secs_f64() * 1e3;

        medians.push((at, percentile_ms(50)));
        tails.push((at, percentile_ms(99)));
        failures.push((at, attempts.iter().filter(|attempt| !attempt.has_succeeded).count() as f64));
    }

    vec![("median latency (ms)", medians), ("p99 latency (ms)", tails), ("failed requests in 10 s", failures)]
}

fn draw_panel(
    panel: &DrawingArea<SVGBackend<'_>, Shift>,
    (title, points): Series,
    period: Range<f64>,
    faults: &[Range<Duration>],
) -> Result<(), Box<dyn Error>> {
    let top = 1.1 * points.iter().map(|(_, value)| *value).fold(1.0, f64::max);

    let mut builder = ChartBuilder::on(panel);
    builder.caption(format!("{title} by minute; faults are shaded"), ("sans-serif", 15));
    builder.margin(8).x_label_area_size(24).y_label_area_size(60);
    let mut chart = builder.build_cartesian_2d(period, 0.0..top)?;
    chart.configure_mesh().y_labels(4).max_light_lines(0).bold_line_style(BLACK.mix(0.1)).draw()?;

    let shade = |fault: &Range<Duration>| {
        Rectangle::new([(minutes(fault.start), 0.0), (minutes(fault.end), top)], FAULT_COLOR.mix(0.2).filled())
    };
    chart.draw_series(faults.iter().map(shade))?;
    chart.draw_series(LineSeries::new(points, LINE_COLOR.stroke_width(2)))?;

    Ok(())
}

fn minutes(time: Duration) -> f64 {
    time.as_secs_f64() / 60.0
}
