//! Reports download progress, on stderr or in a node's log.

use crate::progress::{Gauge, Tenths};

/// A receiver of download progress.
pub(super) trait DownloadProgress {
    /// Reports a status message.
    fn info(&mut self, message: &str);
    /// Reports a harmless deviation from the request.
    fn warn(&mut self, message: &str);
    /// Reports that `done` of `total` bytes have been received.
    fn received(&mut self, done: u64, total: u64);
}

/// Reports download progress on stderr.
pub(super) struct StderrProgress(Gauge);

impl StderrProgress {
    pub(super) fn new() -> Self {
        let bar =
            "{bar:24} {binary_bytes}/{binary_total_bytes}, {binary_bytes_per_sec}, {eta} left";
        Self(Gauge::new(bar, "fetched"))
    }
}

impl DownloadProgress for StderrProgress {
    fn info(&mut self, message: &str) {
        self.0.println(message);
    }

    fn warn(&mut self, message: &str) {
        self.0.println(&format!("warning: {message}"));
    }

    fn received(&mut self, done: u64, total: u64) {
        self.0.show(done, total);
    }
}

/// Reports download progress to the log.
#[derive(Default)]
pub(super) struct LogProgress(Tenths);

impl DownloadProgress for LogProgress {
    fn info(&mut self, message: &str) {
        tracing::info!("{message}");
    }

    fn warn(&mut self, message: &str) {
        tracing::warn!(code = "model_download", "{message}");
    }

    fn received(&mut self, done: u64, total: u64) {
        if let Some(percent) = self.0.reached(done, total) {
            tracing::info!(percent, "fetching the model");
        }
    }
}
