//! Progress display: a bar on a terminal, and otherwise one line per 10 %.

use std::io::{self, IsTerminal as _};

use indicatif::{ProgressBar, ProgressStyle};

use crate::output;

/// The last reported progress, in tenths.
#[derive(Debug, Default)]
pub(crate) struct Tenths(u64);

impl Tenths {
    /// Returns the percentage to report, or `None` if the next tenth has not been reached.
    pub(crate) fn reached(&mut self, done: u64, total: u64) -> Option<u64> {
        let tenths = done.saturating_mul(10) / total.max(1);
        let has_advanced = tenths > self.0;
        self.0 = self.0.max(tenths);
        has_advanced.then_some(tenths * 10)
    }
}

/// A progress display on stderr, cleared on drop.
pub(crate) struct Gauge {
    bar: Option<ProgressBar>,
    done: &'static str,
    tenths: Tenths,
}

impl Gauge {
    /// Creates a display whose bar uses `template`. `done` labels the progress lines, such as "replayed".
    pub(crate) fn new(template: &str, done: &'static str) -> Self {
        let bar = io::stderr().is_terminal().then(|| {
            let plain = ProgressStyle::default_bar();
            let style = plain.clone().template(template).unwrap_or(plain);
            ProgressBar::new(0).with_style(style)
        });
        Self {
            bar,
            done,
            tenths: Tenths::default(),
        }
    }

    /// Shows that `done` of `total` is complete.
    pub(crate) fn show(&mut self, done: u64, total: u64) {
        if let Some(bar) = &self.bar {
            bar.set_length(total);
            bar.set_position(done);
        } else if let Some(percent) = self.tenths.reached(done, total) {
            output::message(&format!("{} {percent} %", self.done));
        }
    }

    /// Writes a line without corrupting the bar.
    pub(crate) fn println(&self, text: &str) {
        match &self.bar {
            Some(bar) => bar.suspend(|| output::message(text)),
            None => output::message(text),
        }
    }
}

impl Drop for Gauge {
    fn drop(&mut self) {
        if let Some(bar) = &self.bar {
            bar.finish_and_clear();
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_tenth_is_reported_once_even_if_progress_goes_back() {
        let mut tenths = Tenths::default();
        let reported = [0, 9, 10, 19, 55, 12, 59, 100, 100].map(|done| tenths.reached(done, 100));
        let expected = [
            None,
            None,
            Some(10),
            None,
            Some(50),
            None,
            None,
            Some(100),
            None,
        ];
        assert_eq!(reported, expected);
        assert_eq!(Tenths::default().reached(0, 0), None);
    }
}
