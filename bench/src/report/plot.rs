//! Plots recall against throughput, with one panel for each swept scenario.

use super::{Measurement, Report};
use anyhow::Result;
use plotters::coord::Shift;
use plotters::prelude::*;

const PANEL_PIXELS: (u32, u32) = (480, 340);
/// From the palette of Okabe and Ito, which color-blind readers can distinguish.
const COLORS: [RGBColor; 4] =
    [RGBColor(0, 114, 178), RGBColor(213, 94, 0), RGBColor(0, 158, 115), RGBColor(204, 121, 167)];

/// Returns the SVG document, or `None` if no scenario was swept.
pub(super) fn draw(report: &Report) -> Result<Option<String>> {
    let sweeps: Vec<&[Measurement]> = report.sweeps().collect();
    if sweeps.is_empty() {
        return Ok(None);
    }

    let mut svg = String::new();
    {
        let size = (PANEL_PIXELS.0 * sweeps.len() as u32, PANEL_PIXELS.1);
        let figure = SVGBackend::with_string(&mut svg, size).into_drawing_area();
        figure.fill(&WHITE)?;

        for (panel, results) in figure.split_evenly((1, sweeps.len())).iter().zip(sweeps) {
            draw_panel(panel, &format!("{}, {}", report.corpus.name, results[0].scenario), results)?;
        }
        figure.present()?;
    }

    Ok(Some(svg))
}

/// Orders one system's measurements by recall, and the faster of two with the same recall first.
pub(super) fn by_recall(results: &[Measurement]) -> Vec<&Measurement> {
    let mut sorted: Vec<&Measurement> = results.iter().collect();
    sorted.sort_by(|first, second| {
        let first = point(first);
        let second = point(second);
        first.0.total_cmp(&second.0).then(second.1.total_cmp(&first.1))
    });

    sorted
}

fn draw_panel(panel: &DrawingArea<SVGBackend<'_>, Shift>, title: &str, results: &[Measurement]) -> Result<()> {
    let points = || results.iter().map(point);
    let min_recall = points().map(|(recall, _)| recall).fold(0.98, f64::min);
    let min_throughput = points().map(|(_, throughput)| throughput).fold(f64::INFINITY, f64::min);
    let max_throughput = points().map(|(_, throughput)| throughput).fold(0.0, f64::max);

    let mut builder = ChartBuilder::on(panel);
    builder.caption(title, ("sans-serif", 18)).margin(12).x_label_area_size(40).y_label_area_size(56);

    // The space below the curves holds the legend.
    let throughput_axis = (min_throughput / 3.0..max_throughput * 1.5).log_scale();
    let mut chart = builder.build_cartesian_2d(min_recall - 0.005..1.002, throughput_axis)?;

    let mut mesh = chart.configure_mesh();
    mesh.x_desc("recall@10").x_labels(7).x_label_formatter(&|recall| format!("{recall:.3}"));
    mesh.y_desc("searches per second").y_labels(30).y_label_formatter(&throughput_label);
    mesh.label_style(("sans-serif", 14)).max_light_lines(0).bold_line_style(BLACK.mix(0.1)).draw()?;

    for (results, color) in results.chunk_by(|first, second| first.system == second.system).zip(COLORS) {
        let curve = LineSeries::new(by_recall(results).into_iter().map(point), color.filled().stroke_width(2));
        let legend = move |(x, y)| PathElement::new([(x, y), (x + 20, y)], color.stroke_width(2));
        chart.draw_series(curve.point_size(3))?.label(results[0].system).legend(legend);
    }

    let mut legend = chart.configure_series_labels();
    legend.position(SeriesLabelPosition::LowerLeft).label_font(("sans-serif", 14)).background_style(WHITE).draw()?;
    Ok(())
}

/// Labels only the lines at 1, 2 and 5 times a power of 10, because the others would overlap.
fn throughput_label(throughput: &f64) -> String {
    let label = format!("{throughput:.0}");

    if label.starts_with(['1', '2', '5']) { label } else { String::new() }
}

/// Returns the recall and the throughput. The throughput is positive, for a logarithmic axis.
fn point(result: &Measurement) -> (f64, f64) {
    (result.recall().unwrap_or_default(), result.load.throughput.max(0.1))
}
