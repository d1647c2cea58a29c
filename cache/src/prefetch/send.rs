//! Issues queued prefetches as far as the budgets allow.

use std::collections::{BTreeMap, VecDeque};

use super::event::{LinkId, PrefetchEffect};
use super::plan::Planned;
use super::source::Source;
use super::{Flight, Prefetcher};
use crate::event::ArenaId;
use crate::time::Now;

/// Maximum blocks per fetch, so that budget is released gradually and an urgent block does not wait for a large batch.
pub(super) const FETCH_BLOCKS_MAX: usize = 16;

impl Prefetcher {
    /// Issues the fetches that the budgets allow, the more certain sources first.
    pub(super) fn pump(&mut self, now: Now, effects: &mut Vec<PrefetchEffect>) {
        for source in Source::ALL {
            let mut ready: BTreeMap<(ArenaId, LinkId), VecDeque<Planned>> = BTreeMap::new();
            let mut order = Vec::new();
            loop {
                let (planned, dropped) = self.queues.next(source, now);
                let tally = self.ledger.stats.by_source.of_mut(source);
                tally.held_back_blocks += dropped;
                let Some((planned, is_probe)) = planned else {
                    break;
                };
                let key = planned.wanted.address.key;
                if self.ledger.is_tracked(&key) {
                    self.queues.pop(source);
                    continue;
                }
                if !self.may_send(source, planned.bytes, is_probe) {
                    break;
                }
                self.queues.pop(source);
                self.ledger
                    .start_fetch(planned.arena, key, source, planned.bytes);
                let name = (planned.arena, planned.link);
                let batch = ready.entry(name).or_insert_with(|| {
                    order.push(name);
                    VecDeque::new()
                });
                batch.push_back(planned);
            }
            for (arena, link) in order {
                let mut batch = ready.remove(&(arena, link)).unwrap_or_default();
                while !batch.is_empty() {
                    let fetch = batch.drain(..batch.len().min(FETCH_BLOCKS_MAX)).collect();
                    self.send(source, arena, link, fetch, now, effects);
                }
            }
        }
    }

    fn may_send(&self, source: Source, bytes: u64, is_probe: bool) -> bool {
        let in_flight = self.ledger.in_flight_bytes().saturating_add(bytes);
        let at_risk = self.ledger.at_risk_bytes(source).saturating_add(bytes);
        // A probe has few blocks. It bypasses the allowance, but not the source's hard limit.
        let allowed = if is_probe {
            self.config.at_risk_bytes_max
        } else {
            self.throttles.of(source).allowance_bytes()
        };
        in_flight <= self.config.in_flight_bytes_max_of(source)
            && at_risk <= allowed
            && self.ledger.has_capacity()
    }

    fn send(
        &mut self,
        source: Source,
        arena: ArenaId,
        link: LinkId,
        fetch: Vec<Planned>,
        now: Now,
        effects: &mut Vec<PrefetchEffect>,
    ) {
        let ticket = self.ticket();
        let blocks = fetch.iter();
        let blocks: Vec<_> = blocks
            .map(|planned| (planned.wanted.address.key, planned.bytes))
            .collect();
        let bytes = blocks.iter().map(|(_, bytes)| bytes).sum();
        self.links.send(link, bytes);
        let until = fetch.iter().map(|planned| planned.until).max();
        let flight = Flight {
            link,
            blocks,
            queued_bytes: self.links.queued_bytes(link),
            until: until.unwrap_or(now),
            begun: now,
        };
        self.flights.insert(ticket, flight);
        effects.push(PrefetchEffect::Fetch {
            ticket,
            source,
            arena,
            link,
            blocks: fetch.iter().map(|planned| planned.wanted).collect(),
        });
    }
}
