//! A line chart of recent samples, with axes.

use std::time::Duration;

use ratatui::Frame;
use ratatui::layout::Rect;
use ratatui::style::Color;
use ratatui::symbols::Marker;
use ratatui::widgets::{Axis, Block, Chart, Dataset, GraphType};

/// A line's colour, and the age and value of each sample that has one.
pub(super) type Series = (Color, Vec<(Duration, f64)>);

/// Draws the lines over the time `span`. The scale ends at `top`, or else at a round number above the highest value.
pub(super) fn draw(
    frame: &mut Frame<'_>,
    area: Rect,
    block: Block<'_>,
    series: &[Series],
    span: Duration,
    top: Option<f64>,
) {
    let point = |(age, value): &(Duration, f64)| (-age.as_secs_f64(), *value);
    let points = Vec::from_iter(
        series
            .iter()
            .map(|(_, samples)| Vec::from_iter(samples.iter().map(point))),
    );
    let peak = points
        .iter()
        .flatten()
        .map(|(_, value)| *value)
        .fold(1.0, f64::max);
    let power = 10_f64.powf(peak.log10().floor());
    let top = top.unwrap_or((peak / power).ceil() * power);
    let lines = series.iter().zip(&points).map(|((colour, _), points)| {
        Dataset::default()
            .marker(Marker::Braille)
            .graph_type(GraphType::Line)
            .style(*colour)
            .data(points)
    });
    let axis = |bounds, labels: [String; 2]| {
        Axis::default()
            .style(Color::DarkGray)
            .bounds(bounds)
            .labels(labels)
    };
    let seconds = span.as_secs_f64().max(1.0);
    let chart = Chart::new(lines.collect())
        .block(block)
        .x_axis(axis(
            [-seconds, 0.0],
            [format!("-{seconds:.0}s"), "now".to_owned()],
        ))
        .y_axis(axis([0.0, top], ["0".to_owned(), format!("{top:.0}")]));
    frame.render_widget(chart, area);
}
