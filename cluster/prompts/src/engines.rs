//! The sizes of the engines' own caches. What an engine holds needs no memory of a node, so the capacity curve adds them.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use ultrakv_cache::Now;

use crate::Prompts;
use crate::message::Request;

const ENGINES_MAX: usize = 16_384;
/// An engine has stopped if it has not reported while others did for this long.
const SILENCE_MS_MAX: u64 = 900_000;
/// A longer time without any report counts as this long, because idle engines keep their caches.
const IDLE_MS_MAX: u64 = 60_000;
const TIMEOUT: Duration = Duration::from_secs(1);

#[derive(Debug, Default)]
pub(crate) struct EngineSizes {
    /// The bytes of each engine's cache, and `busy_ms` at its last report.
    sizes: BTreeMap<u64, (u64, u64)>,
    busy_ms: u64,
    last_report: Option<Now>,
}

impl EngineSizes {
    pub(crate) fn record(&mut self, engine: u64, bytes: u64, now: Now) {
        let elapsed_ms = self.last_report.map_or(0, |last| now.since_ms(last));
        self.last_report = Some(now);
        self.busy_ms += elapsed_ms.min(IDLE_MS_MAX);
        self.sizes
            .retain(|_, (_, reported)| self.busy_ms - *reported < SILENCE_MS_MAX);
        if self.sizes.len() < ENGINES_MAX || self.sizes.contains_key(&engine) {
            self.sizes.insert(engine, (bytes, self.busy_ms));
        }
    }

    pub(crate) fn total(&self) -> u64 {
        let sizes = self.sizes.values();
        sizes.fold(0, |sum, (bytes, _)| sum.saturating_add(*bytes))
    }
}

impl Prompts {
    /// Tells the observers, in the background, the size of the cache of an engine that saves late.
    pub fn report_engine(self: &Arc<Self>, engine: u64, bytes: u64) {
        if !self.explains_misses() {
            return;
        }
        let deadline = self.node.clock.deadline(TIMEOUT);
        for observer in self.observers() {
            let prompts = Arc::clone(self);
            let request = Request::EngineSize(engine, bytes);
            tokio::spawn(async move { prompts.call(observer, request, deadline).await });
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_engine_counts_through_an_idle_night_but_not_once_only_others_report() {
        const MORNING: u64 = 36_000_000;
        let mut sizes = EngineSizes::default();
        sizes.record(1, 100, Now(0));
        sizes.record(2, 20, Now(0));
        sizes.record(2, 20, Now(MORNING));
        assert_eq!(sizes.total(), 120);
        for minute in 1..=SILENCE_MS_MAX / IDLE_MS_MAX {
            sizes.record(2, 20, Now(MORNING + minute * IDLE_MS_MAX));
        }
        assert_eq!(sizes.total(), 20);
    }
}
