//! Draws the dashboard: models, engines, services, charts of hits, throughput and latency, then tiers, nodes, GPUs and findings.

use std::collections::{BTreeMap, VecDeque};
use std::time::Duration;

use ratatui::Frame;
use ratatui::layout::Constraint::{Fill, Length, Max};
use ratatui::layout::{Layout, Rect};
use ratatui::style::{Color, Style};
use ratatui::text::Line;
use ratatui::widgets::{Block, LineGauge, Paragraph, Row, Table};
use ultrakv_gateway::overview::Overview;

use super::chart::{self, Series};
use super::rates::{Rates, ServiceRates, Traffic, float};
use super::{
    curve_cells, describe, engine_cells, gpu_cells, model_cells, node_cells, printable,
    server_cells, service_cells, summary, usage,
};

/// The most traffic samples that the dashboard keeps.
const HISTORY_MAX: usize = 120;
const MODELS_MAX: usize = 8;
const SERVERS_MAX: usize = 16;
/// The colours of the business services, in their table and in their charts.
const COLOURS: [Color; 6] = [
    Color::Blue,
    Color::Green,
    Color::Yellow,
    Color::Red,
    Color::Magenta,
    Color::Cyan,
];

#[derive(Default)]
pub(super) struct Screen {
    earlier: Overview,
    latest: Overview,
    /// The recent traffic samples that the charts show, newest first.
    history: VecDeque<Sample>,
    /// Why the last request failed, if it did.
    pub(super) error: Option<String>,
}

struct Sample {
    /// The time since the dashboard opened.
    at: Duration,
    rates: Rates,
    services: BTreeMap<String, ServiceRates>,
}

impl Screen {
    pub(super) fn update(&mut self, overview: Overview, at: Duration) {
        let services = overview.activity.iter();
        let services = services.map(|it| {
            (
                it.name.clone(),
                ServiceRates::between(&self.latest, &overview, it),
            )
        });
        let services = services.collect();
        let rates = Rates::between(&self.latest, &overview.nodes);
        self.history.push_front(Sample {
            at,
            rates,
            services,
        });
        self.history.truncate(HISTORY_MAX);
        self.earlier = std::mem::replace(&mut self.latest, overview);
        self.error = None;
    }

    pub(super) fn draw(&self, frame: &mut Frame<'_>) {
        let overview = &self.latest;
        let nodes = overview
            .nodes
            .iter()
            .map(|node| node_cells(&self.earlier, node));
        let nodes = nodes.collect::<Vec<_>>();
        let gpus = gpu_cells(overview);
        let models = model_cells(overview);
        let engines = engine_cells(overview);
        let servers = server_cells(overview);
        // The lines and their border; an empty panel is left out.
        let height = |lines: usize| match lines {
            0 => 0,
            _ => u16::try_from(lines + 2).unwrap_or(u16::MAX),
        };
        let services = service_cells(overview);
        let curve = curve_cells(overview);
        let [
            title,
            model_area,
            engine_area,
            server_area,
            charts,
            service_area,
            tiers,
            curve_area,
            node_area,
            gpu_area,
            findings,
        ] = Layout::vertical([
            Length(1),
            Length(height(models.len().min(MODELS_MAX))),
            Length(height(engines.len().min(SERVERS_MAX))),
            Length(height(servers.len().min(SERVERS_MAX))),
            Fill(1),
            Length(height(services.len())),
            Length(height(overview.tiers.len())),
            Length(height(curve.len())),
            Length(height(nodes.len())),
            Length(height(gpus.len())),
            Max(height(overview.findings.len())),
        ])
        .areas(frame.area());
        frame.render_widget(self.title(), title);
        frame.render_widget(table("Models", &models, &[]), model_area);
        frame.render_widget(table("Engines", &engines, &[]), engine_area);
        frame.render_widget(table("Model servers", &servers, &[]), server_area);
        frame.render_widget(table("Services", &services, &COLOURS), service_area);
        self.charts(frame, charts);
        self.tiers(frame, tiers);
        frame.render_widget(table("Nodes", &nodes, &[]), node_area);
        frame.render_widget(table("GPUs", &gpus, &[]), gpu_area);
        frame.render_widget(table("Hit rate by capacity", &curve, &[]), curve_area);
        self.findings(frame, findings);
    }

    fn title(&self) -> Line<'static> {
        let name = self.latest.cluster.as_deref().unwrap_or("standalone");
        let (status, colour) = match &self.error {
            Some(error) => (error.clone(), Color::Red),
            None => (summary(&self.latest), Color::Cyan),
        };
        let text = printable(&format!(" UltraKV {name} | q quits | {status}"));
        Line::styled(text, colour)
    }

    fn findings(&self, frame: &mut Frame<'_>, area: Rect) {
        let lines = self.latest.findings.iter().map(|finding| {
            let colour = if finding.is_problem {
                Color::Red
            } else {
                Color::Reset
            };
            Line::styled(printable(&describe(finding)), colour)
        });
        let lines = Paragraph::new(lines.collect::<Vec<_>>());
        frame.render_widget(lines.block(panel("Findings (see ultrakv doctor)")), area);
    }

    /// The rows of charts: requests, blocks and, if there are any, business services.
    fn charts(&self, frame: &mut Frame<'_>, area: Rect) {
        let of_services = Fill((!self.latest.activity.is_empty()).into());
        let [requests, blocks, services] =
            Layout::vertical([Fill(1), Fill(1), of_services]).areas(area);
        self.traffic_charts(frame, requests, "request", "requests/s", |it| {
            it.rates.requests
        });
        self.traffic_charts(frame, blocks, "block", "cache ops/s", |it| it.rates.blocks);
        let titles = [
            "requests/s",
            "errors/s",
            "mean ms",
            "open tasks",
            "tokens saved/s",
        ];
        let values: [fn(&ServiceRates) -> Option<f64>; 5] = [
            |it| Some(it.requests),
            |it| Some(it.errors),
            |it| (it.requests > 0.0).then(|| it.request_ms / it.requests),
            |it| it.open_tasks,
            |it| Some(it.tokens_saved),
        ];
        let areas: [Rect; 5] = Layout::horizontal([Fill(1); 5]).areas(services);
        for ((title, value), area) in titles.into_iter().zip(values).zip(areas) {
            let lines = self.latest.activity.iter().zip(COLOURS.iter().cycle());
            let lines = lines.map(|(service, colour)| {
                self.series(*colour, |it| value(it.services.get(&service.name)?))
            });
            chart::draw(
                frame,
                area,
                panel(title),
                &Vec::from_iter(lines),
                self.span(),
                None,
            );
        }
    }

    /// One row of charts: hit rate, throughput and latency.
    fn traffic_charts(
        &self,
        frame: &mut Frame<'_>,
        area: Rect,
        name: &str,
        unit: &str,
        pick: fn(&Sample) -> Traffic,
    ) {
        let [hits, throughput, latency] =
            Layout::horizontal([Fill(3), Fill(3), Fill(4)]).areas(area);
        let now = self.history.front().map(pick).unwrap_or_default();
        let mut draw = |area, title: String, series, top| {
            chart::draw(frame, area, panel(&title), &[series], self.span(), top)
        };
        let series = self.series(Color::Green, |it| Some(100.0 * pick(it).hit_rate?));
        draw(hits, format!("{name} {}", now.hits()), series, Some(100.0));
        let series = self.series(Color::Cyan, |it| Some(pick(it).per_second));
        draw(
            throughput,
            format!("{:.1} {unit}", now.per_second),
            series,
            None,
        );
        draw(
            latency,
            now.latency(),
            self.series(Color::Yellow, |it| pick(it).p99_ms),
            None,
        );
    }

    fn series(&self, colour: Color, value: impl Fn(&Sample) -> Option<f64>) -> Series {
        let samples = self
            .history
            .iter()
            .filter_map(|it| Some((self.age(it), value(it)?)));
        (colour, samples.collect())
    }

    fn age(&self, sample: &Sample) -> Duration {
        let newest = self.history.front().map(|it| it.at);
        newest.unwrap_or_default().saturating_sub(sample.at)
    }

    fn span(&self) -> Duration {
        self.history
            .back()
            .map(|it| self.age(it))
            .unwrap_or_default()
    }

    fn tiers(&self, frame: &mut Frame<'_>, area: Rect) {
        let block = panel("Memory by tier");
        for (tier, row) in self.latest.tiers.iter().zip(block.inner(area).rows()) {
            let used = float(tier.used_bytes) / float(tier.limit_bytes.max(1));
            let label = format!(
                "{:<5}{:>24}",
                tier.name,
                usage(tier.used_bytes, tier.limit_bytes)
            );
            let gauge = LineGauge::default()
                .ratio(used.min(1.0))
                .label(printable(&label))
                .filled_symbol("█")
                .filled_style(Color::Blue);
            frame.render_widget(gauge, row);
        }
        frame.render_widget(block, area);
    }
}

fn panel(title: &str) -> Block<'static> {
    Block::bordered()
        .border_style(Color::DarkGray)
        .title_style(Style::new().fg(Color::Reset))
        .title(format!(" {title} "))
}

/// A table whose columns are as wide as their text, and whose rows have these colours in turn.
fn table(title: &str, rows: &[[String; 5]], colours: &[Color]) -> Table<'static> {
    let mut widths = [0_u16; 5];
    for row in rows {
        for (width, cell) in widths.iter_mut().zip(row) {
            *width = (*width).max(u16::try_from(cell.chars().count()).unwrap_or(u16::MAX));
        }
    }
    let [node, second, third, fourth, _] = widths;
    let widths = [
        Length(node.min(32)),
        Length(second),
        Length(third),
        Length(fourth),
        Fill(1),
    ];
    let colours = colours
        .iter()
        .cycle()
        .chain(std::iter::repeat(&Color::Reset));
    let rows = rows.iter().zip(colours);
    let rows =
        rows.map(|(row, colour)| Row::new(row.iter().map(|cell| printable(cell))).style(*colour));
    Table::new(rows, widths)
        .column_spacing(2)
        .block(panel(title))
}
