//! The sizes of the engines' own caches. What an engine holds needs no memory of a node, so the capacity curve adds them.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use futures::future::join_all;
use ultrakv_cache::Now;

use super::{ENGINES_MAX, EngineState, Row};
use crate::Prompts;
use crate::message::Request;
use crate::report::hash_parts;

const INTERVAL: Duration = Duration::from_secs(5);
/// A size counts for this long. A node of 0.3.0 repeats those of its engines every minute.
const CURRENT_MS: u64 = 150_000;

/// The bytes that the engines of each node hold, as an observer knows them.
#[derive(Debug, Default)]
pub(crate) struct CacheSizes(BTreeMap<u64, (u64, Now)>);

impl CacheSizes {
    pub(crate) fn record(&mut self, sender: u64, bytes: u64, now: Now) {
        self.0.retain(|_, (_, at)| now.since_ms(*at) < CURRENT_MS);
        if self.0.len() < ENGINES_MAX || self.0.contains_key(&sender) {
            self.0.insert(sender, (bytes, now));
        }
    }

    pub(crate) fn total(&self, now: Now) -> u64 {
        let sizes = self.0.values();
        let current = sizes.filter(|(_, at)| now.since_ms(*at) < CURRENT_MS);
        current.fold(0, |sum, (bytes, _)| sum.saturating_add(*bytes))
    }
}

impl Prompts {
    /// Keeps the observers informed of what this node's engines hold.
    pub(crate) async fn share_engine_sizes(self: &Arc<Self>) -> ! {
        let sender = hash_parts(&[self.node.me.to_string().as_bytes()]);
        let mut sent = 0;
        loop {
            tokio::time::sleep(INTERVAL).await;
            let now = self.node.clock.now();
            let held = |_: &str, row: &Row| match row.state(now) {
                EngineState::Up => row.report.held_bytes,
                EngineState::Silent | EngineState::Stopped => 0,
            };
            let sizes = self.engines.read(now, held).into_iter();
            let bytes = sizes.fold(0, u64::saturating_add);
            if bytes == 0 && sent == 0 {
                continue;
            }
            sent = bytes;
            let deadline = self.node.clock.deadline(INTERVAL);
            let send = |observer| self.call(observer, Request::EngineSize(sender, bytes), deadline);
            join_all(self.observers().into_iter().map(send)).await;
        }
    }
}
