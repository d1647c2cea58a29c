//! Reports download progress, on stderr or in a node's log.

use crate::progress::{Gauge, Tenths};

/// Whoever is told.
pub(super) trait Watch {
    /// What goes on.
    fn note(&mut self, what: &str);
    /// What is not as it was asked for, and does no harm.
    fn warn(&mut self, what: &str);
    /// So many of all bytes are here.
    fn received(&mut self, done: u64, total: u64);
}

/// Tells on stderr.
pub(super) struct Screen(Gauge);

impl Screen {
    pub(super) fn new() -> Self {
        let bar =
            "{bar:24} {binary_bytes}/{binary_total_bytes}, {binary_bytes_per_sec}, {eta} left";
        Self(Gauge::new(bar, "fetched"))
    }
}

impl Watch for Screen {
    fn note(&mut self, what: &str) {
        self.0.note(what);
    }

    fn warn(&mut self, what: &str) {
        self.0.note(&format!("warning: {what}"));
    }

    fn received(&mut self, done: u64, total: u64) {
        self.0.show(done, total);
    }
}

/// Tells the log.
#[derive(Default)]
pub(super) struct Journal(Tenths);

impl Watch for Journal {
    fn note(&mut self, what: &str) {
        tracing::info!("{what}");
    }

    fn warn(&mut self, what: &str) {
        tracing::warn!("{what}");
    }

    fn received(&mut self, done: u64, total: u64) {
        if let Some(percent) = self.0.reached(done, total) {
            tracing::info!(percent, "fetching the model");
        }
    }
}
