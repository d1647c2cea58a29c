//! The codec chart: attention output error against stored bits per value, one line per sample. If a model was used, a second
//! panel shows the increase in its loss.

use plotters::coord::Shift;
use plotters::prelude::*;

use super::report::{Report, StoredAs, TextReport};

/// Size of one chart, in pixels.
const SIZE: (u32, u32) = (900, 560);
/// Range of the x axis, in stored bits per number. It covers the lossy codecs for 16-bit numbers.
const BITS: std::ops::Range<f64> = 2.0..9.5;
const COLORS: [RGBColor; 4] = [
    RGBColor(31, 119, 180),
    RGBColor(214, 96, 20),
    RGBColor(44, 130, 60),
    RGBColor(120, 80, 160),
];
/// The smallest error that the chart shows.
const ERROR_MIN: f64 = 0.001;
/// The smallest loss increase that the chart shows, in nats per token; less is noise.
const NATS_MIN: f64 = 0.000_1;

type Area<'a> = DrawingArea<SVGBackend<'a>, Shift>;

/// Draws the chart as SVG.
///
/// # Errors
/// If the drawing library fails.
pub fn draw(report: &Report) -> Result<String, PictureError> {
    let (width, height) = SIZE;
    let text = report.samples.iter().find_map(|sample| {
        let text = sample.text.as_ref()?;
        Some((sample.name.as_str(), text))
    });
    let mut svg = String::new();
    {
        let charts = if text.is_some() { 2 } else { 1 };
        let area = SVGBackend::with_string(&mut svg, (width, height * charts)).into_drawing_area();
        area.fill(&WHITE).map_err(failed)?;
        match text {
            None => draw_errors(report, &area)?,
            Some((name, text)) => {
                let (above, below) = area.split_vertically(height);
                draw_errors(report, &above)?;
                draw_text(name, text, &below)?;
            }
        }
        area.present().map_err(failed)?;
    }
    Ok(svg)
}

fn draw_errors(report: &Report, area: &Area<'_>) -> Result<(), PictureError> {
    let mut chart = ChartBuilder::on(area)
        .caption(
            "Error of the attention output against size",
            ("sans-serif", 20),
        )
        .margin(16)
        .x_label_area_size(44)
        .y_label_area_size(64)
        .build_cartesian_2d(BITS, (ERROR_MIN..1.0_f64).log_scale())
        .map_err(failed)?;
    chart
        .configure_mesh()
        .x_desc("stored bits per value")
        .y_desc("relative error of the attention output")
        .y_label_formatter(&|error| format!("{} %", error * 100.0))
        .draw()
        .map_err(failed)?;
    for (sample, color) in report.samples.iter().zip(COLORS.iter().cycle()) {
        let points = || {
            sample
                .codecs()
                .iter()
                .filter(|row| !row.exact)
                .map(|row| (row.bits, row.all.output.max(ERROR_MIN)))
        };
        let mut line: Vec<(f64, f64)> = points().collect();
        line.sort_by(|a, b| a.0.total_cmp(&b.0));
        chart
            .draw_series(LineSeries::new(line, color.stroke_width(2)))
            .map_err(failed)?
            .label(sample.name.clone())
            .legend(move |(x, y)| PathElement::new([(x, y), (x + 18, y)], color.stroke_width(2)));
        chart
            .draw_series(points().map(|point| Circle::new(point, 4, color.filled())))
            .map_err(failed)?;
    }
    if let Some(sample) = report.samples.first() {
        let names = sample.codecs().iter().filter(|row| !row.exact);
        chart
            .draw_series(names.map(|row| {
                Text::new(
                    row.codec,
                    (row.bits + 0.08, row.all.output.max(ERROR_MIN) * 1.12),
                    ("sans-serif", 14),
                )
            }))
            .map_err(failed)?;
    }
    chart
        .configure_series_labels()
        .background_style(WHITE.mix(0.9))
        .border_style(BLACK)
        .draw()
        .map_err(failed)?;
    Ok(())
}

/// Draws the loss increase on the rest of a text, in nats per token: a line through the codecs, and a ring for each contract.
fn draw_text(name: &str, text: &TextReport, area: &Area<'_>) -> Result<(), PictureError> {
    // Lossless codecs have no loss increase, which a logarithmic axis cannot show.
    let lossy = || {
        text.rows
            .iter()
            .filter(|row| row.likelihood.divergence > 0.0)
            .map(|row| {
                let point = (row.bits, row.likelihood.nll_delta.max(NATS_MIN));
                (row.stored_as, point)
            })
    };
    let most = lossy().map(|(_, (_, nats))| nats).fold(0.1, f64::max) * 2.0;
    let mut chart = ChartBuilder::on(area)
        .caption(
            format!("Loss increase of {name} with encoded blocks"),
            ("sans-serif", 20),
        )
        .margin(16)
        .x_label_area_size(44)
        .y_label_area_size(64)
        .build_cartesian_2d(BITS, (NATS_MIN..most).log_scale())
        .map_err(failed)?;
    chart
        .configure_mesh()
        .x_desc("stored bits per value")
        .y_desc("extra nats per token")
        .draw()
        .map_err(failed)?;
    let [color, ring, ..] = COLORS;
    let mut line = Vec::new();
    for (stored_as, point) in lossy() {
        let (label, style) = match stored_as {
            StoredAs::Rung(codec) => {
                line.push(point);
                (codec.to_owned(), color.filled())
            }
            StoredAs::Accepting(error) => (
                format!("at most {:.1} %", error * 100.0),
                ring.stroke_width(2),
            ),
        };
        let (bits, nats) = point;
        let text = Text::new(label, (bits + 0.08, nats * 1.12), ("sans-serif", 14));
        chart
            .draw_series([Circle::new(point, 5, style)])
            .map_err(failed)?;
        chart.draw_series([text]).map_err(failed)?;
    }
    line.sort_by(|a, b| a.0.total_cmp(&b.0));
    chart
        .draw_series(LineSeries::new(line, color.stroke_width(2)))
        .map_err(failed)?;
    Ok(())
}

/// An error of the drawing library.
#[derive(Debug, thiserror::Error)]
#[error("cannot draw the chart: {0}")]
pub struct PictureError(String);

fn failed(error: impl std::fmt::Display) -> PictureError {
    PictureError(error.to_string())
}
