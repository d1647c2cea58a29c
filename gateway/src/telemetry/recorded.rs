//! Reads counters from the recorder's output, since the recorder offers them only as text.

/// One line of a counter, or of a histogram's buckets.
pub(crate) struct Sample<'a> {
    labels: &'a str,
    pub(crate) count: u64,
}

/// The samples of a counter that has labels, or the buckets of a histogram.
pub(crate) fn samples<'a>(metrics: &'a str, name: &'a str) -> impl Iterator<Item = Sample<'a>> {
    metrics.lines().filter_map(move |line| {
        let rest = line.strip_prefix(name)?;
        let rest = rest.trim_start_matches("_bucket").strip_prefix('{')?;
        let (labels, count) = rest.rsplit_once("\"} ")?;
        let count = count.parse().ok()?;
        Some(Sample { labels, count })
    })
}

impl<'a> Sample<'a> {
    /// A label's value, with its escapes as written.
    pub(crate) fn label(&self, name: &str) -> Option<&'a str> {
        let mut pairs = self.labels.split("\",");
        pairs.find_map(|pair| pair.strip_prefix(name)?.strip_prefix("=\""))
    }
}
