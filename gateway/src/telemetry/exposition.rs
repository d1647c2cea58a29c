//! A writer for the Prometheus text format, for the statistics that are read at each scrape. The exporter of `metrics` cannot write
//! them all: it takes no histogram that is already in buckets, and no family with both buckets and quantiles.
//!
//! # Source
//! Prometheus documentation, *Exposition formats*, text format 0.0.4: one HELP and one TYPE line before a family's samples, and
//! all of a family's samples together.

use std::collections::BTreeSet;
use std::fmt::Write;

use ultrakv_gateway_inference::stats::float;

use super::catalog;

/// The media type of the Prometheus text format.
pub(crate) const TEXT_FORMAT: &str = "text/plain; version=0.0.4; charset=utf-8";

/// A metrics text under construction. A family that is already in it is not written again, because a duplicate family makes the
/// whole text invalid.
#[derive(Debug)]
pub(crate) struct Exposition {
    text: String,
    families: BTreeSet<String>,
}

/// The type of a metric family.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Kind {
    Counter,
    Gauge,
    Histogram,
    Summary,
    Untyped,
}

/// The labels of one sample. The names need no escaping.
pub(crate) type Labels<'a> = &'a [(&'a str, &'a str)];

impl Exposition {
    /// Creates an exposition that begins with the already rendered text `recorded`.
    pub(crate) fn over(recorded: &str) -> Self {
        let mut text = recorded.to_owned();
        if !text.is_empty() && !text.ends_with('\n') {
            text.push('\n');
        }
        let types = recorded
            .lines()
            .filter_map(|line| line.strip_prefix("# TYPE "));
        let families = types
            .filter_map(|rest| rest.split(' ').next())
            .map(ToOwned::to_owned)
            .collect();
        Self { text, families }
    }

    /// Writes a counter family with one sample.
    pub(crate) fn counter(&mut self, name: &str, value: f64) {
        self.counters(name, &[(&[], value)]);
    }

    /// Writes a counter family.
    pub(crate) fn counters(&mut self, name: &str, samples: &[(Labels<'_>, f64)]) {
        self.family(name, Kind::Counter, samples);
    }

    /// Writes a gauge family with one sample.
    pub(crate) fn gauge(&mut self, name: &str, value: f64) {
        self.gauges(name, &[(&[], value)]);
    }

    /// Writes a gauge family.
    pub(crate) fn gauges(&mut self, name: &str, samples: &[(Labels<'_>, f64)]) {
        self.family(name, Kind::Gauge, samples);
    }

    /// Writes a histogram family from cumulative buckets, each with its upper bound, and their sum and count.
    ///
    /// A histogram cannot have `quantiles`. If there are any, the family is a summary and the buckets are an untyped family of
    /// their own, so that queries for either work.
    pub(crate) fn histogram(
        &mut self,
        name: &str,
        buckets: &[(f64, u64)],
        sum: f64,
        count: u64,
        quantiles: &[(&str, f64)],
    ) {
        let kind = if quantiles.is_empty() {
            Kind::Histogram
        } else {
            Kind::Summary
        };
        let bucket = format!("{name}_bucket");
        let is_new = match kind {
            Kind::Summary => !self.families.contains(name) && self.head(&bucket, Kind::Untyped),
            _ => self.head(name, kind),
        };
        if !is_new {
            return;
        }
        for (end, within) in buckets {
            self.sample(&bucket, &[("le", &end.to_string())], float(*within));
        }
        self.sample(&bucket, &[("le", "+Inf")], float(count));
        // For a histogram, the header was already written, so this does nothing.
        self.head(name, kind);
        for (quantile, value) in quantiles {
            self.sample(name, &[("quantile", quantile)], *value);
        }
        self.sample(&format!("{name}_sum"), &[], sum);
        self.sample(&format!("{name}_count"), &[], float(count));
    }

    /// Returns the finished metrics text.
    pub(crate) fn finish(self) -> String {
        self.text
    }

    fn family(&mut self, name: &str, kind: Kind, samples: &[(Labels<'_>, f64)]) {
        if !self.head(name, kind) {
            return;
        }
        for (labels, value) in samples {
            self.sample(name, labels, *value);
        }
    }

    /// Writes a family's HELP and TYPE lines. Returns false if the text already has the family.
    fn head(&mut self, name: &str, kind: Kind) -> bool {
        if !self.families.insert(name.to_owned()) {
            return false;
        }
        let kind = match kind {
            Kind::Counter => "counter",
            Kind::Gauge => "gauge",
            Kind::Histogram => "histogram",
            Kind::Summary => "summary",
            Kind::Untyped => "untyped",
        };
        // Writing to a String cannot fail.
        if let Some(help) = catalog::help(name.trim_end_matches("_bucket")) {
            let _ = writeln!(self.text, "# HELP {name} {help}");
        }
        let _ = writeln!(self.text, "# TYPE {name} {kind}");
        true
    }

    fn sample(&mut self, name: &str, labels: Labels<'_>, value: f64) {
        self.text.push_str(name);
        for (position, (label, text)) in labels.iter().enumerate() {
            let text = text
                .replace('\\', "\\\\")
                .replace('"', "\\\"")
                .replace('\n', "\\n");
            let _ = write!(
                self.text,
                "{}{label}=\"{text}\"",
                if position == 0 { '{' } else { ',' }
            );
        }
        if !labels.is_empty() {
            self.text.push('}');
        }
        let _ = writeln!(self.text, " {value}");
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn families_have_heads_and_labels_are_escaped() {
        let mut exposition = Exposition::over("# TYPE recorded_total counter\nrecorded_total 1");
        exposition.counter("recorded_total", 2.0);
        exposition.counter("system_requests_total", 3.0);
        exposition.gauges("b", &[(&[("x", "1"), ("y", "a\"b\\c\n")], 0.25)]);
        let buckets = [(0.25, 1), (1.0, 2)];
        exposition.histogram("c_seconds", &buckets, 1.5, 2, &[]);
        exposition.histogram("d_seconds", &[], 1.5, 2, &[("0.5", 0.1)]);
        let expected = "# TYPE recorded_total counter\nrecorded_total 1\n\
            # HELP system_requests_total Inference requests.\n# TYPE system_requests_total counter\nsystem_requests_total 3\n\
            # TYPE b gauge\nb{x=\"1\",y=\"a\\\"b\\\\c\\n\"} 0.25\n\
            # TYPE c_seconds histogram\n\
            c_seconds_bucket{le=\"0.25\"} 1\nc_seconds_bucket{le=\"1\"} 2\nc_seconds_bucket{le=\"+Inf\"} 2\n\
            c_seconds_sum 1.5\nc_seconds_count 2\n\
            # TYPE d_seconds_bucket untyped\nd_seconds_bucket{le=\"+Inf\"} 2\n\
            # TYPE d_seconds summary\nd_seconds{quantile=\"0.5\"} 0.1\n\
            d_seconds_sum 1.5\nd_seconds_count 2\n";
        assert_eq!(exposition.finish(), expected);
    }
}
