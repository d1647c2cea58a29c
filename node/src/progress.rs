//! Progress display: a bar on a terminal, and otherwise one line per 10 %.

use std::io::{self, IsTerminal as _};

use indicatif::{ProgressBar, ProgressStyle};

use crate::output;

/// Which tenth of something was told last.
#[derive(Debug, Default)]
pub(crate) struct Tenths(u64);

impl Tenths {
    /// The percentage to tell now; none while the next tenth is not reached.
    pub(crate) fn reached(&mut self, done: u64, total: u64) -> Option<u64> {
        let tenths = done.saturating_mul(10) / total.max(1);
        let is_news = tenths > self.0;
        self.0 = self.0.max(tenths);
        is_news.then_some(tenths * 10)
    }
}

/// What shows it on stderr, until it is dropped.
pub(crate) struct Gauge {
    bar: Option<ProgressBar>,
    done: &'static str,
    tenths: Tenths,
}

impl Gauge {
    /// One whose bar looks like `template`; `done` is the word for what was done, such as "replayed".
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

    /// So much of the total is done.
    pub(crate) fn show(&mut self, done: u64, total: u64) {
        if let Some(bar) = &self.bar {
            bar.set_length(total);
            bar.set_position(done);
        } else if let Some(percent) = self.tenths.reached(done, total) {
            output::note(&format!("{} {percent} %", self.done));
        }
    }

    /// Writes a line that the bar does not tear.
    pub(crate) fn note(&self, text: &str) {
        match &self.bar {
            Some(bar) => bar.suspend(|| output::note(text)),
            None => output::note(text),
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
    fn each_tenth_is_told_once_and_none_again_when_less_is_done() {
        let mut tenths = Tenths::default();
        let told = [0, 9, 10, 19, 55, 12, 59, 100, 100].map(|done| tenths.reached(done, 100));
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
        assert_eq!(told, expected);
        assert_eq!(Tenths::default().reached(0, 0), None);
    }
}
