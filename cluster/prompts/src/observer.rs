//! An observer: it applies all nodes' reports to its history and its curve, and finds the reasons for their misses.

use std::collections::{BTreeMap, BTreeSet, VecDeque};

use ultrakv_base::to_u64;
use ultrakv_cache::{HashedChain, Now};
use ultrakv_wire::NodeId;

use crate::curve::{Curve, Shape};
use crate::history::{DECLINED, Entry, History, NOT_SAVED, steps};
use crate::miss::{Miss, MissReason};
use crate::report::{Batch, PromptLookup, PromptStore};

/// A store is applied this late, unless a later lookup needs it. The lookup that it followed may still be on its way from another node.
const STORE_DELAY_MS: u64 = 1_000;
const WAITING_HASHES_MAX: usize = 1 << 20;
/// The most namespaces and model names that are tracked, and the latest namespaces in which a missed prompt is searched.
const SPACES_MAX: usize = 4_096;
const MODELS_MAX: usize = 256;
const RECENT_SPACES: usize = 16;
/// A model's name is forgotten if no engine has used it for this long.
const MODEL_MS: u64 = 3_600_000;
/// A node that has reported for longer than this has reported to other observers before.
const LATE_MS: u64 = 5_000;

/// A digest of the incarnation of each member that responds.
pub(crate) type Holders = BTreeMap<NodeId, u64>;

/// What is known of a namespace.
#[derive(Clone, Copy, Debug, Default)]
struct Space {
    block_bytes: u64,
    is_looked_up: bool,
    /// Whether it holds the same prompts as one that is looked up, as an engine's other ranks do.
    is_twin: bool,
}

#[derive(Debug)]
pub(crate) struct Observer {
    history: History,
    pub(crate) curve: Option<Curve>,
    spaces: BTreeMap<u64, Space>,
    recent: VecDeque<u64>,
    /// Stores by their time and a number, with their holders.
    waiting: BTreeMap<(Now, u64), (PromptStore, u64)>,
    waiting_hashes: usize,
    stores: u64,
    /// The bytes of all new blocks, and the bytes and number of those that are no twins or attachments.
    all_bytes: u64,
    own_bytes: u64,
    own_blocks: u64,
    models: BTreeMap<String, Now>,
}

impl Observer {
    pub(crate) fn new(budget_bytes: u64, first: &Batch, now: Now) -> Self {
        let mut history = History::new(budget_bytes);
        if first.reporting_ms > LATE_MS {
            history.lose(now);
        }
        Self {
            history,
            curve: None,
            spaces: BTreeMap::new(),
            recent: VecDeque::new(),
            waiting: BTreeMap::new(),
            waiting_hashes: 0,
            stores: 0,
            all_bytes: 0,
            own_bytes: 0,
            own_blocks: 0,
            models: BTreeMap::new(),
        }
    }

    /// Returns the miss of each lookup.
    pub(crate) fn observe(
        &mut self,
        batch: &Batch,
        holders: &Holders,
        shape: Shape,
        now: Now,
    ) -> Vec<Miss> {
        let at = |sent: u64| Now(now.0.saturating_sub(batch.sent_ms.saturating_sub(sent)));
        for (sent, store) in &batch.stores {
            // A holder that has failed since then equals no member's digest.
            let holder = |node| holders.get(&node).copied().unwrap_or(u64::MAX);
            let holder = store.node.map_or(DECLINED, holder);
            self.stores += 1;
            self.waiting_hashes += store.hashes.len() + 16;
            self.waiting
                .insert((at(*sent), self.stores), (store.clone(), holder));
        }
        let mut misses = Vec::with_capacity(batch.lookups.len());
        for (sent, lookup) in &batch.lookups {
            self.apply_stores(at(*sent));
            misses.push(self.explain(lookup, holders, at(*sent)));
            self.record(lookup, holders, shape, at(*sent));
        }
        self.apply_stores(Now(now.0.saturating_sub(STORE_DELAY_MS)));
        misses
    }

    /// The names under which engines have looked prompts up lately.
    pub(crate) fn models(&mut self, now: Now) -> BTreeSet<String> {
        self.models.retain(|_, used| now.since_ms(*used) < MODEL_MS);
        self.models.keys().cloned().collect()
    }

    fn space(&mut self, digest: u64) -> &mut Space {
        if self.spaces.len() >= SPACES_MAX && !self.spaces.contains_key(&digest) {
            self.spaces.retain(|space, _| self.recent.contains(space));
        }
        self.spaces.entry(digest).or_default()
    }

    /// Whether a prefix has an entry that matches in another recent namespace, and in which.
    fn other_space(&self, own: u64, hash: u64, is_match: fn(&Entry) -> bool) -> Option<u64> {
        let mut others = self.recent.iter().copied().filter(|space| *space != own);
        others.find(|space| {
            self.history
                .get(hash ^ space)
                .as_ref()
                .is_some_and(is_match)
        })
    }

    fn apply_stores(&mut self, until: Now) {
        while let Some(first) = self.waiting.first_entry()
            && (first.key().0 < until || self.waiting_hashes > WAITING_HASHES_MAX)
        {
            let ((at, _), (store, holder)) = first.remove_entry();
            self.waiting_hashes -= store.hashes.len() + 16;
            self.apply_store(&store, holder, at);
        }
    }

    fn apply_store(&mut self, store: &PromptStore, holder: u64, at: Now) {
        let mut space = *self.space(store.space);
        if let Some((_, hash)) = steps(&store.hashes, store.first).next() {
            space.is_twin |=
                !space.is_looked_up && self.other_space(store.space, hash, |_| true).is_some();
            space.block_bytes = store.block_bytes;
            *self.space(store.space) = space;
        }
        let bytes = store.new_blocks.saturating_mul(store.block_bytes);
        self.all_bytes = self.all_bytes.saturating_add(bytes);
        if space.is_twin || store.hashes.is_empty() {
            return;
        }
        self.own_bytes = self.own_bytes.saturating_add(bytes);
        self.own_blocks += store.new_blocks;
        if self.own_blocks > 1 << 24 {
            self.all_bytes /= 2;
            self.own_bytes /= 2;
            self.own_blocks /= 2;
        }
        let entry = Entry {
            used: at,
            expires: store.ttl_ms.map_or(Now(0), |ms| at.add_ms(ms)),
            holder,
        };
        // The curve has the blocks that were looked up. A store's last block has an entry only if the prompt ends there.
        let mut seen = 0;
        let mut is_unseen = false;
        for (depth, hash) in steps(&store.hashes, store.first) {
            match self.history.get(hash ^ store.space) {
                Some(_) => seen = depth + 1 - store.first,
                None => is_unseen |= depth + 1 < store.first + store.hashes.len() || depth < 128,
            }
            self.history.set(hash ^ store.space, entry);
        }
        let chain = HashedChain {
            hashes: &store.hashes[seen..],
            first: store.first + seen,
            block_tokens: store.block_tokens,
            block_bytes: self.with_twins(store.block_bytes),
        };
        if is_unseen && let Some(curve) = self.curve.as_mut() {
            curve.store(&chain);
        }
    }

    /// Adds to a block's bytes its share of twins and attachments.
    fn with_twins(&self, bytes: u64) -> u64 {
        let all =
            u128::from(bytes) * u128::from(self.all_bytes) / u128::from(self.own_bytes.max(1));
        u64::try_from(all).unwrap_or(u64::MAX)
    }

    fn explain(&self, lookup: &PromptLookup, holders: &Holders, now: Now) -> Miss {
        let tokens = |blocks: usize| to_u64(blocks) * u64::from(lookup.block_tokens);
        let local = lookup.local();
        let cached = lookup.cached.clamp(local, lookup.hashes.len());
        let usable = lookup.usable.clamp(local, cached);
        let mut miss = if lookup.is_too_slow {
            Miss::of(tokens(local), MissReason::TooSlow, tokens(usable - local))
        } else {
            Miss::of(tokens(usable), MissReason::Unknown, 0)
        };
        // Windows and states have no history.
        miss.add(MissReason::Unknown, tokens(cached.saturating_sub(usable)));
        let missed = |from: usize| steps(&lookup.hashes[from..], from);
        let mut seen = missed(cached)
            .filter_map(|(depth, hash)| Some((depth, self.history.get(hash ^ lookup.space)?)));
        let mut end = cached;
        // Whatever became of the later blocks, they are of no use without the first.
        if let Some((depth, entry)) = seen.next() {
            end = seen.last().map_or(depth, |(depth, _)| depth) + 1;
            let mut up = holders
                .iter()
                .filter(|(node, _)| !lookup.silent.contains(node));
            let reason = match entry.holder {
                NOT_SAVED => MissReason::NotSaved,
                DECLINED => MissReason::Declined,
                _ if entry.expires != Now(0) && entry.expires <= now => MissReason::Expired,
                holder if up.any(|(_, digest)| *digest == holder) => MissReason::Evicted,
                _ => MissReason::NodeDown,
            };
            miss.add(reason, tokens(end - cached));
            miss.last_used_ms = now.since_ms(entry.used);
        }
        let was_stored: fn(&Entry) -> bool = |entry| entry.holder > DECLINED;
        let other = missed(end)
            .next()
            .and_then(|(_, hash)| self.other_space(lookup.space, hash, was_stored));
        if let Some(space) = other {
            let stored = missed(end).filter(|(_, hash)| {
                self.history
                    .get(hash ^ space)
                    .as_ref()
                    .is_some_and(was_stored)
            });
            let last = stored.last().map_or(end, |(depth, _)| depth + 1);
            miss.add(MissReason::OtherWeights, tokens(last - end));
            end = last;
        }
        let rest = if self.history.is_complete(now) {
            MissReason::NeverSeen
        } else {
            MissReason::Unknown
        };
        miss.add(rest, tokens(lookup.hashes.len() - end));
        // No cache has a part of a block, so a prompt whose blocks all hit has missed nothing.
        if !miss.tokens.is_empty()
            && let Some(engine) = lookup.engine
        {
            miss.add(rest, engine.tail_tokens.into());
        }
        miss
    }

    fn record(&mut self, lookup: &PromptLookup, holders: &Holders, shape: Shape, now: Now) {
        for (depth, hash) in steps(&lookup.hashes, 0) {
            let mut entry = self.history.get(hash ^ lookup.space).unwrap_or_default();
            let holder = lookup.holders.iter().find(|(end, _)| depth < *end);
            if let Some(holder) = holder.and_then(|(_, node)| holders.get(node)) {
                entry.holder = *holder;
            }
            if depth < lookup.cached || entry.holder <= DECLINED {
                self.history
                    .set(hash ^ lookup.space, Entry { used: now, ..entry });
            }
        }
        if self.recent.front() != Some(&lookup.space) {
            self.recent.retain(|space| *space != lookup.space);
            self.recent.truncate(RECENT_SPACES - 1);
            self.recent.push_front(lookup.space);
        }
        if let Some(used) = self.models.get_mut(&lookup.model) {
            *used = now;
        } else if self.models.len() < MODELS_MAX {
            self.models.insert(lookup.model.clone(), now);
        }
        let space = self.space(lookup.space);
        space.is_looked_up = true;
        space.is_twin = false;
        let block_bytes = space.block_bytes;
        let chain = HashedChain {
            hashes: &lookup.hashes,
            first: 0,
            block_tokens: lookup.block_tokens,
            block_bytes: self.with_twins(block_bytes),
        };
        // Nothing is known of the blocks' size before the first store.
        if chain.block_bytes > 0 {
            let mean = self.all_bytes / self.own_blocks.max(1);
            self.curve.take_if(|curve| !curve.fits(shape, mean));
            let curve = self
                .curve
                .get_or_insert_with(|| Curve::new(shape, mean, chain.block_tokens));
            curve.look_up(&chain, lookup.local(), now);
        }
    }
}

#[cfg(test)]
mod tests {
    use ultrakv_cache::PolicyKind;

    use super::MissReason::*;
    use super::*;
    use crate::hash_parts;

    const NODE: NodeId = NodeId::from_u128(1);

    struct Fixture(Observer, u64);

    fn hashes(prompt: u8) -> Vec<u64> {
        Vec::from_iter((0..10).map(|depth| hash_parts(&[&[prompt, depth]])))
    }

    impl Fixture {
        fn observe(&mut self, batch: Batch) -> Vec<Miss> {
            let shape = Shape {
                policy: PolicyKind::default(),
                memory_bytes: 1 << 20,
                disk_bytes: 1 << 20,
                engine_bytes: 0,
            };
            self.1 += 10;
            self.0
                .observe(&batch, &[(NODE, 7)].into(), shape, Now(self.1))
        }

        fn store(&mut self, prompt: u8, change: impl Fn(&mut PromptStore)) {
            let mut store = PromptStore {
                hashes: hashes(prompt)[..8].to_vec(),
                node: Some(NODE),
                ..PromptStore::default()
            };
            change(&mut store);
            self.observe(Batch {
                stores: vec![(0, store)],
                ..Batch::default()
            });
        }

        /// Looks up ten blocks of one token, `age_ms` before it is reported.
        fn missed(
            &mut self,
            prompt: u8,
            age_ms: u64,
            change: impl Fn(&mut PromptLookup),
        ) -> Vec<(MissReason, u64)> {
            let mut lookup = PromptLookup {
                hashes: hashes(prompt),
                block_tokens: 1,
                ..PromptLookup::default()
            };
            change(&mut lookup);
            let batch = Batch {
                lookups: vec![(0, lookup)],
                sent_ms: age_ms,
                ..Batch::default()
            };
            Vec::from_iter(self.observe(batch).remove(0).tokens)
        }
    }

    #[test]
    fn each_fate_of_a_prefix_has_its_reason() {
        let it = &mut Fixture(Observer::new(0, &Batch::default(), Now(0)), 100);
        assert_eq!(it.missed(1, 0, |_| {}), [(NeverSeen, 10)]);
        assert_eq!(it.missed(1, 0, |_| {}), [(NotSaved, 10)]);
        (2..=5).for_each(|prompt| it.store(prompt, |_| {}));
        it.store(6, |store| store.node = None);
        it.store(7, |store| store.ttl_ms = Some(5));
        assert_eq!(
            it.missed(2, 0, |it| (it.cached, it.usable) = (3, 3)),
            [(NeverSeen, 2), (Evicted, 5)]
        );
        assert_eq!(
            it.missed(3, 0, |it| it.silent = vec![NODE]),
            [(NeverSeen, 2), (NodeDown, 8)]
        );
        assert_eq!(
            it.missed(4, 0, |it| it.space = 9),
            [(NeverSeen, 2), (OtherWeights, 8)]
        );
        let slow = |it: &mut PromptLookup| (it.cached, it.usable, it.is_too_slow) = (8, 6, true);
        assert_eq!(
            it.missed(5, 0, slow),
            [(NeverSeen, 2), (TooSlow, 6), (Unknown, 2)]
        );
        assert_eq!(it.missed(6, 0, |_| {}), [(NeverSeen, 2), (Declined, 8)]);
        assert_eq!(it.missed(7, 0, |_| {}), [(NeverSeen, 2), (Expired, 8)]);
        // The report of a store overtakes that of its lookup.
        it.store(8, |_| {});
        assert_eq!(it.missed(8, 50, |_| {}), [(NeverSeen, 10)]);
    }

    #[test]
    fn blocks_in_the_engines_own_cache_are_not_missed() {
        let it = &mut Fixture(Observer::new(0, &Batch::default(), Now(0)), 100);
        it.store(1, |_| {});
        let engine = |local_blocks| {
            Some(crate::EngineLookup {
                local_blocks,
                tail_tokens: 3,
            })
        };
        assert_eq!(
            it.missed(1, 0, |it| it.engine = engine(7)),
            [(NeverSeen, 5), (Evicted, 1)]
        );
        assert_eq!(it.missed(1, 0, |it| it.engine = engine(99)), []);
    }

    #[test]
    fn an_observer_that_begins_late_calls_nothing_new() {
        let first = Batch {
            reporting_ms: LATE_MS + 1,
            ..Batch::default()
        };
        let it = &mut Fixture(Observer::new(0, &first, Now(0)), 0);
        assert_eq!(it.missed(1, 0, |_| {}), [(Unknown, 10)]);
    }
}
