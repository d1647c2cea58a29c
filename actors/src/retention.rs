//! The table of the blocks that this node retains for clients, and of the services that they are charged to.
//!
//! A *hold* keeps one block until some time, and with it the blocks before it. A block is charged once, to the prompt that added it.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use parking_lot::Mutex;
use serde::{Deserialize, Serialize};
use ultrakv_cache::{BlockAddress, BlockKey};

use crate::DomainTag;

/// The most blocks that a node retains. Each takes about 150 bytes of memory, outside the budget.
const BLOCKS_MAX: usize = 1 << 20;
/// The most holds of one service, which take no bytes of its quota.
const SERVICE_HOLDS_MAX: usize = BLOCKS_MAX / 16;
/// From this many holds of a service on, reads add none, which leaves the rest to its requests.
const PARTIAL_HOLDS_MAX: usize = SERVICE_HOLDS_MAX / 2;
/// The time to live of a released prompt that is still charged for blocks which others hold.
const RELEASED: u64 = 0;
/// The version of the saved table.
const VERSION: u32 = 1;
/// The most holds of one block that a read renews.
const RENEWED_MAX: usize = 16;
/// The expiry of a pinned hold.
const NEVER: u64 = u64::MAX;

/// A prompt that a client asks the cache to retain.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub struct RetainedPrompt {
    /// The id under which operators see the prompt. All its chains have the same.
    pub id: u64,
    /// The service whose quota is charged.
    pub service: String,
    /// The model's name, for operators.
    pub model: String,
    /// The tokens of one block.
    pub block_tokens: u32,
    /// How long the prompt is retained after its last use.
    pub ttl_ms: u64,
}

/// A retained chain on one node.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub struct RetainedChain {
    /// The prompt that the chain belongs to.
    pub prompt: RetainedPrompt,
    /// The chain's length in blocks.
    pub blocks: u32,
    /// When the chain is released; `None` if it is pinned.
    pub until_unix_ms: Option<u64>,
}

/// Why blocks are not retained.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize, thiserror::Error)]
#[non_exhaustive]
pub enum RetainError {
    /// The service's quota is used up.
    #[error("the service retains as many bytes as its quota allows")]
    Quota,
    /// The node's capacity for retained blocks is used up.
    #[error("the node retains as much as it can")]
    Full,
    /// A block is not cached, or expires too soon.
    #[error("not every block is cached for that long")]
    NotCached,
    /// The node that holds the blocks cannot retain them now.
    #[error("the node that holds the blocks did not respond, or cannot write its disk")]
    Unavailable,
}

impl RetainError {
    /// Returns a stable, machine-readable error code.
    #[must_use]
    pub const fn code(&self) -> &'static str {
        match self {
            Self::Quota => "retention_quota",
            Self::Full => "retention_full",
            Self::NotCached => "retention_not_cached",
            Self::Unavailable => "retention_unavailable",
        }
    }

    /// Returns advice on how to resolve the error.
    #[must_use]
    pub const fn hint(&self) -> &'static str {
        match self {
            Self::Quota => {
                "release prompts, or raise the quota with `ultrakv quota set --pinned-bytes`"
            }
            Self::Full => "release prompts, or enable persistence or raise its budget",
            Self::NotCached => "store the whole chain first, without a shorter ttl",
            Self::Unavailable => "repeat the request, which is safe",
        }
    }
}

/// The limits on the bytes of one service, and of all.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Limits {
    pub(crate) service: u64,
    pub(crate) total: u64,
}

type Owner = Arc<(RetainedPrompt, DomainTag)>;

#[derive(Clone, Debug)]
struct Block {
    parent: Option<BlockKey>,
    /// The length of the chain that ends here.
    length: u32,
    bytes: u64,
    /// The block's retained children, and its own holds.
    references: u32,
    owner: Owner,
}

#[derive(Debug, Default)]
pub(crate) struct Table {
    blocks: BTreeMap<BlockKey, Block>,
    /// The expiry of each hold, by its last block and the id of its prompt.
    holds: BTreeMap<(BlockKey, u64), (u64, Owner)>,
    by_expiry: BTreeSet<(u64, (BlockKey, u64))>,
    pub(crate) bytes_by_service: BTreeMap<String, u64>,
    holds_by_service: BTreeMap<String, usize>,
    /// Whether the table has changed since it was saved.
    pub(crate) is_changed: bool,
}

/// The saved table: its version, the prompts, the blocks with their parents, lengths and bytes, and the holds with their expiries. The
/// last number of a row is the index of its prompt.
type Saved = (
    u32,
    Vec<(RetainedPrompt, DomainTag)>,
    Vec<([u8; 32], Option<[u8; 32]>, u32, u64, usize)>,
    Vec<([u8; 32], u64, usize)>,
);

impl Table {
    /// Holds all of these chains of blocks with their sizes, or none. Returns the holds that are new.
    pub(crate) fn add(
        &mut self,
        owner: (RetainedPrompt, DomainTag),
        chains: &[Vec<(BlockKey, u64)>],
        limits: Limits,
        now_unix_ms: u64,
    ) -> Result<Vec<(BlockKey, u64)>, RetainError> {
        // A tiny block is charged its share of the table.
        let charged = |bytes: &u64| (*bytes).max(limits.total >> BLOCKS_MAX.ilog2());
        let new = chains
            .iter()
            .flatten()
            .filter(|(key, _)| !self.blocks.contains_key(key));
        let bytes: u64 = new.map(|(_, bytes)| charged(bytes)).sum();
        let (id, service) = (owner.0.id, &owner.0.service);
        let ends = chains.iter().filter_map(|chain| chain.last());
        let holds = ends
            .filter(|(key, _)| !self.holds.contains_key(&(*key, id)))
            .count();
        if bytes > 0 && self.bytes_by_service.get(service).unwrap_or(&0) + bytes > limits.service
            || holds > 0
                && self.holds_by_service.get(service).unwrap_or(&0) + holds > SERVICE_HOLDS_MAX
        {
            return Err(RetainError::Quota);
        }
        let all: u64 = self.bytes_by_service.values().sum();
        if bytes > 0 && all + bytes > limits.total || holds > 0 && self.len() >= BLOCKS_MAX {
            return Err(RetainError::Full);
        }
        let (until, owner) = (now_unix_ms.saturating_add(owner.0.ttl_ms), Arc::new(owner));
        let mut ends = Vec::new();
        for chain in chains {
            let mut parent = None;
            for (length, (key, bytes)) in (1..).zip(chain) {
                match self.blocks.get_mut(key) {
                    Some(block) => {
                        // The block was retained without those before it, which were on another node.
                        ends.extend(parent.filter(|_| block.parent != parent));
                        let former = &block.owner.0;
                        if former.ttl_ms == RELEASED && former.service == owner.0.service {
                            block.owner = Arc::clone(&owner);
                        }
                    }
                    None => {
                        self.insert(*key, (parent, length, charged(bytes)), &owner);
                        parent.iter().for_each(|parent| self.refer_to(parent));
                    }
                }
                parent = Some(*key);
            }
            ends.extend(parent);
        }
        let names = ends.iter().map(|key| (*key, id));
        let created = names
            .filter(|name| !self.holds.contains_key(name))
            .collect();
        ends.iter().for_each(|key| self.hold(*key, until, &owner));
        Ok(created)
    }

    fn insert(&mut self, key: BlockKey, row: (Option<BlockKey>, u32, u64), owner: &Owner) {
        let (parent, length, bytes) = row;
        let service = self.bytes_by_service.entry(owner.0.service.clone());
        *service.or_default() += bytes;
        let block = Block {
            parent,
            length,
            bytes,
            references: 0,
            owner: Arc::clone(owner),
        };
        self.blocks.insert(key, block);
    }

    fn refer_to(&mut self, key: &BlockKey) {
        if let Some(block) = self.blocks.get_mut(key) {
            block.references += 1;
        }
    }

    /// Adds or extends a hold.
    fn hold(&mut self, key: BlockKey, mut until: u64, owner: &Owner) {
        let (name, mut owner) = ((key, owner.0.id), Arc::clone(owner));
        match self.holds.get(&name) {
            Some((earlier, former)) => {
                self.by_expiry.remove(&(*earlier, name));
                until = until.max(*earlier);
                if former.0.ttl_ms > owner.0.ttl_ms {
                    owner = Arc::clone(former);
                }
            }
            None => {
                self.refer_to(&key);
                *self
                    .holds_by_service
                    .entry(owner.0.service.clone())
                    .or_default() += 1;
            }
        }
        self.holds.insert(name, (until, owner));
        self.by_expiry.insert((until, name));
        self.is_changed = true;
    }

    /// Renews the retained blocks among consecutive ones that were read.
    fn renew(&mut self, read: &[BlockAddress], now_unix_ms: u64) {
        let retained = read.partition_point(|it| self.blocks.contains_key(&it.key));
        let (retained, mut renewed) = (read.split_at(retained).0, Vec::new());
        for BlockAddress { key, .. } in retained {
            let holds = self.holds.range((*key, 0)..=(*key, u64::MAX));
            let holds = holds.take(RENEWED_MAX);
            renewed.extend(holds.map(|(_, (_, owner))| (*key, Arc::clone(owner))));
        }
        // A read that ends inside a prompt renews that part, for the prompt that added it.
        if let Some(last) = retained.last()
            && renewed.last().is_none_or(|(key, _)| *key != last.key)
            && let Some(Block { owner, .. }) = self.blocks.get(&last.key)
            && owner.0.ttl_ms != RELEASED
            && self.holds_by_service.get(&owner.0.service) < Some(&PARTIAL_HOLDS_MAX)
        {
            renewed.push((last.key, Arc::clone(owner)));
        }
        for (key, owner) in renewed {
            self.hold(key, now_unix_ms.saturating_add(owner.0.ttl_ms), &owner);
        }
    }

    /// Marks the blocks that a hold's prompt has added as released, so that a read of those that others hold does not bring it back.
    fn mark_released(&mut self, name: (BlockKey, u64)) {
        let (mut next, mut released) = (Some(name.0), None);
        while let Some(block) = next.and_then(|key| self.blocks.get_mut(&key))
            && block.owner.0.id == name.1
            && block.owner.0.ttl_ms != RELEASED
        {
            let owner = released.get_or_insert_with(|| {
                let mut owner = (*block.owner).clone();
                owner.0.ttl_ms = RELEASED;
                Arc::new(owner)
            });
            (block.owner, next) = (Arc::clone(owner), block.parent);
        }
    }

    /// Ends a hold, and adds the blocks that nothing holds any more to `freed`.
    pub(crate) fn release(&mut self, name: (BlockKey, u64), freed: &mut Vec<BlockKey>) {
        let Some((until, owner)) = self.holds.remove(&name) else {
            return;
        };
        if let Some(holds) = self.holds_by_service.get_mut(&owner.0.service) {
            *holds -= 1;
        }
        self.by_expiry.remove(&(until, name));
        self.is_changed = true;
        let mut next = Some(name.0);
        while let Some(key) = next
            && let Some(block) = self.blocks.get_mut(&key)
        {
            block.references -= 1;
            if block.references > 0 {
                return;
            }
            if let Some(bytes) = self.bytes_by_service.get_mut(&block.owner.0.service) {
                *bytes -= block.bytes;
            }
            next = block.parent;
            self.blocks.remove(&key);
            freed.push(key);
        }
    }

    /// Ends the holds that have expired, and returns the freed blocks.
    pub(crate) fn expire(&mut self, now_unix_ms: u64) -> Vec<BlockKey> {
        let mut freed = Vec::new();
        while let Some((until, name)) = self.by_expiry.first().copied()
            && until <= now_unix_ms
        {
            self.release(name, &mut freed);
        }
        freed
    }

    /// Ends the holds that match by their last block, prompt, domain and whether they are pinned. Returns their number, and the freed
    /// blocks.
    pub(crate) fn release_where(
        &mut self,
        is_match: impl Fn(&BlockKey, &RetainedPrompt, DomainTag, bool) -> bool,
    ) -> (usize, Vec<BlockKey>) {
        let holds = self.holds.iter();
        let holds =
            holds.filter(|((key, _), (until, it))| is_match(key, &it.0, it.1, *until == NEVER));
        let (names, mut freed) = (Vec::from_iter(holds.map(|(name, _)| *name)), Vec::new());
        for name in &names {
            self.mark_released(*name);
            self.release(*name, &mut freed);
        }
        (names.len(), freed)
    }

    /// Makes a prompt's holds permanent, and returns their number.
    pub(crate) fn pin(&mut self, id: u64) -> usize {
        let holds = self.holds.iter().filter(|((_, own), _)| *own == id);
        let holds = Vec::from_iter(holds.map(|((key, _), (_, owner))| (*key, Arc::clone(owner))));
        for (key, owner) in &holds {
            self.hold(*key, NEVER, owner);
        }
        holds.len()
    }

    /// The holds, those that end last first.
    pub(crate) fn chains(&self) -> impl Iterator<Item = RetainedChain> {
        let names = self.by_expiry.iter().rev();
        names.filter_map(|(_, name)| self.chain(name))
    }

    fn chain(&self, name: &(BlockKey, u64)) -> Option<RetainedChain> {
        let (until, owner) = self.holds.get(name)?;
        Some(RetainedChain {
            prompt: owner.0.clone(),
            blocks: self.blocks.get(&name.0)?.length,
            until_unix_ms: Some(*until).filter(|until| *until != NEVER),
        })
    }

    /// The holds with their domains and their blocks, parents first.
    pub(crate) fn paths(&self) -> impl Iterator<Item = (RetainedChain, DomainTag, Vec<BlockKey>)> {
        self.holds.iter().filter_map(|(name, (_, owner))| {
            let parent = |key: &BlockKey| self.blocks.get(key)?.parent;
            let mut keys = Vec::from_iter(std::iter::successors(Some(name.0), parent));
            keys.reverse();
            Some((self.chain(name)?, owner.1, keys))
        })
    }

    /// The number of blocks, or of holds if there are more.
    pub(crate) fn len(&self) -> usize {
        self.blocks.len().max(self.holds.len())
    }

    /// Copies the table, to be encoded without its lock.
    fn saved(&self) -> Saved {
        let (mut numbers, mut prompts) = (BTreeMap::new(), Vec::new());
        let mut number = |owner: &Owner| {
            *numbers.entry(Arc::as_ptr(owner)).or_insert_with(|| {
                prompts.push((owner.0.clone(), owner.1));
                prompts.len() - 1
            })
        };
        let blocks = Vec::from_iter(self.blocks.iter().map(|(key, it)| {
            let parent = it.parent.map(|parent| *parent.as_bytes());
            (
                *key.as_bytes(),
                parent,
                it.length,
                it.bytes,
                number(&it.owner),
            )
        }));
        let holds = self.holds.iter();
        let holds =
            holds.map(|((key, _), (until, owner))| (*key.as_bytes(), *until, number(owner)));
        let holds = holds.collect();
        (VERSION, prompts, blocks, holds)
    }

    fn decode(bytes: &[u8]) -> Option<Self> {
        let (VERSION, prompts, blocks, holds): Saved = rmp_serde::from_slice(bytes).ok()? else {
            return None;
        };
        let owners: Vec<Owner> = prompts.into_iter().map(Arc::new).collect();
        let mut table = Self::default();
        for (key, parent, length, bytes, owner) in &blocks {
            let row = (parent.map(BlockKey::from_bytes), *length, *bytes);
            table.insert(BlockKey::from_bytes(*key), row, owners.get(*owner)?);
        }
        for parent in blocks.iter().filter_map(|block| block.1) {
            table.refer_to(&BlockKey::from_bytes(parent));
        }
        for (key, until, owner) in holds {
            table.hold(BlockKey::from_bytes(key), until, owners.get(owner)?);
        }
        Some(table)
    }
}

/// A node's table of retained blocks, which readers pass without its lock while it is empty.
#[derive(Debug, Default)]
pub(crate) struct Retention {
    table: Mutex<Table>,
    has_any: AtomicBool,
    /// Held while the table and the blocks' protection change together.
    pub(crate) changing: tokio::sync::Mutex<()>,
}

impl Retention {
    pub(crate) fn with<T>(&self, call: impl FnOnce(&mut Table) -> T) -> T {
        let table = &mut *self.table.lock();
        let result = call(table);
        self.has_any.store(table.len() > 0, Ordering::Relaxed);
        result
    }

    pub(crate) fn contains(&self, key: &BlockKey) -> bool {
        self.has_any.load(Ordering::Relaxed) && self.table.lock().blocks.contains_key(key)
    }

    pub(crate) fn renew(&self, read: &[BlockAddress], now_unix_ms: impl FnOnce() -> u64) {
        if self.has_any.load(Ordering::Relaxed) {
            self.table.lock().renew(read, now_unix_ms());
        }
    }

    /// The table's encoding, if it has changed since the last call.
    pub(crate) fn take_changes(&self) -> Option<Vec<u8>> {
        let saved = self.with(|it| std::mem::take(&mut it.is_changed).then(|| it.saved()))?;
        rmp_serde::to_vec(&saved).ok()
    }

    /// Replaces the table with a saved one.
    pub(crate) fn restore(&self, bytes: &[u8]) {
        match Table::decode(bytes) {
            Some(saved) => self.with(|table| *table = saved),
            None => {
                tracing::warn!("the list of retained blocks cannot be read; they can be evicted")
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const LIMITS: Limits = Limits {
        service: 40,
        total: 60,
    };

    fn key(byte: u8) -> BlockKey {
        BlockKey::from_bytes([byte; 32])
    }

    /// Holds blocks of 10 bytes for 100 ms, under the id of the last.
    fn add(table: &mut Table, service: &str, blocks: &[u8], now: u64) -> Result<(), RetainError> {
        let prompt = RetainedPrompt {
            id: blocks[blocks.len() - 1].into(),
            service: service.to_owned(),
            model: "m".to_owned(),
            block_tokens: 16,
            ttl_ms: 100,
        };
        let chain = blocks.iter().map(|byte| (key(*byte), 10)).collect();
        table
            .add((prompt, DomainTag([7; 16])), &[chain], LIMITS, now)
            .map(drop)
    }

    #[test]
    fn shared_blocks_are_charged_once_and_stay_until_their_last_hold_ends() {
        let table = &mut Table::default();
        assert_eq!(add(table, "a", &[1, 2, 3], 0), Ok(()));
        assert_eq!(add(table, "a", &[1, 2, 4], 10), Ok(()));
        assert_eq!(add(table, "a", &[1, 5], 10), Err(RetainError::Quota));
        assert_eq!(add(table, "b", &[6, 7, 8], 10), Err(RetainError::Full));
        assert_eq!(add(table, "b", &[6, 7], 10), Ok(()));
        assert_eq!(table.expire(100), [key(3)]);

        let read = [1, 9].map(|byte| BlockAddress::after(&[], key(byte)));
        table.renew(&read, 105);
        assert_eq!(table.pin(7), 1);
        assert_eq!(table.expire(204), [key(4), key(2)]);
        assert_eq!(table.expire(u64::MAX - 1), [key(1)]);
        let released = table.release_where(|_, _, _, is_pinned| is_pinned);
        assert_eq!(released, (1, vec![key(7), key(6)]));
        assert_eq!(table.bytes_by_service.values().sum::<u64>(), 0);
    }

    #[test]
    fn a_read_renews_each_prompt_that_it_passes_but_no_released_one() {
        let table = &mut Table::default();
        let expiries = |table: &Table| {
            Vec::from_iter(
                table
                    .chains()
                    .map(|it| (it.prompt.id, it.until_unix_ms.unwrap())),
            )
        };
        assert_eq!(add(table, "a", &[1, 2], 0), Ok(()));
        assert_eq!(add(table, "a", &[1, 2, 3], 0), Ok(()));
        let mut brief = (*table.blocks[&key(2)].owner).clone();
        brief.0.ttl_ms = 5;
        table.hold(key(2), 5, &Arc::new(brief));
        let read = [1, 2, 3].map(|byte| BlockAddress::after(&[], key(byte)));
        table.renew(&read, 50);
        assert_eq!(expiries(table), [(3, 150), (2, 150)]);

        assert_eq!(table.release_where(|_, it, _, _| it.id == 2), (1, vec![]));
        table.renew(&read[..1], 60);
        assert_eq!(expiries(table), [(3, 150)]);
        assert_eq!(add(table, "a", &[1, 2, 3], 70), Ok(()));
        table.renew(&read[..1], 80);
        assert_eq!(expiries(table), [(3, 180), (3, 170)]);
    }

    #[test]
    fn a_head_that_comes_after_its_tail_is_released_too() {
        let table = &mut Table::default();
        assert_eq!(add(table, "a", &[3, 4], 0), Ok(()));
        assert_eq!(add(table, "a", &[1, 2, 3, 4], 10), Ok(()));
        assert_eq!(table.expire(109), []);
        assert_eq!(table.expire(110), [2, 1, 4, 3].map(key));
    }

    #[test]
    fn version_1_keeps_its_golden_bytes() {
        let [one, two] = [1, 2].map(|byte| [&b"\xdc\x00\x20"[..], &[byte; 32]].concat());
        let golden = [
            &b"\x94\x01\x91\x92\x95\x02\xa1a\xa1m\x10\x64\xdc\x00\x10"[..],
            &[7; 16],
            b"\x92\x95",
            &one,
            b"\xc0\x01\x0a\x00\x95",
            &two,
            &one,
            b"\x02\x0a\x00\x91\x93",
            &two,
            b"\x64\x00",
        ]
        .concat();
        let retention = Retention::default();
        assert_eq!(retention.with(|table| add(table, "a", &[1, 2], 0)), Ok(()));
        assert_eq!(retention.take_changes().as_ref(), Some(&golden));
        assert_eq!(retention.take_changes(), None);
        let mut restored = Table::decode(&golden).unwrap();
        assert_eq!(restored.bytes_by_service["a"], 20);
        assert_eq!(restored.expire(100), [key(2), key(1)]);
    }
}
