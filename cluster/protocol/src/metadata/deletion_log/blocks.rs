//! The log's records of deleted blocks, in *parts*: one for each domain and set of readers.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::RangeInclusive;
use std::sync::Arc;

use serde::{Deserialize, Serialize};
use ultrakv_base::DebugUnwrap as _;
use ultrakv_cache::BlockKey;
use ultrakv_wire::{DomainTag, NodeId};

use super::backlog::{Backlog, StoreKind};
use super::readers::Readers;
use crate::metadata::packed::{self, Packed};

/// The most deleted blocks in the log, which then takes 60 MiB. Beyond that, the domain with the most loses its records.
pub(in crate::metadata) const BLOCKS_MAX: usize = 5 << 20;
/// What a part counts for, beside its blocks. Each record copies the table of parts, so that must stay small.
const PART_BLOCKS: usize = 512;
/// Each record copies the last chunk of its part.
const CHUNK_BLOCKS_MAX: usize = 2_048;

/// The first bytes of a block's key, which is a keyed digest.
pub type KeyPrefix = [u8; 8];

/// Returns the bytes by which the log names a block.
#[must_use]
pub fn key_prefix(key: &BlockKey) -> KeyPrefix {
    let prefix = key.as_bytes().first_chunk().copied();
    prefix.debug_unwrap_or_default()
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(in crate::metadata) struct BlockDeletion {
    pub(super) domain: DomainTag,
    #[serde(with = "packed")]
    pub(super) missed_by: Vec<NodeId>,
    /// Which of their stores has missed it.
    pub(super) store: StoreKind,
    #[serde(with = "packed")]
    pub(super) keys: Vec<KeyPrefix>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
struct Deleted {
    key: KeyPrefix,
    /// Its record's position, counted from the chunk's first.
    offset: u32,
}

impl Packed for Deleted {
    const BYTES: usize = size_of::<KeyPrefix>() + size_of::<u32>();

    fn put(&self, to: &mut Vec<u8>) {
        to.extend(self.key);
        to.extend(self.offset.to_le_bytes());
    }

    fn take(bytes: &[u8]) -> Option<Self> {
        let (key, offset) = bytes.split_first_chunk()?;
        Some(Self {
            key: *key,
            offset: u32::from_le_bytes(offset.try_into().ok()?),
        })
    }
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
struct Chunk {
    first_position: u64,
    #[serde(with = "packed")]
    blocks: Vec<Deleted>,
}

impl Chunk {
    fn position(&self, block: &Deleted) -> u64 {
        self.first_position.saturating_add(block.offset.into())
    }

    fn last_position(&self) -> u64 {
        self.blocks.last().map_or(0, |last| self.position(last))
    }
}

#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
struct PartKey {
    /// `None` stands for all domains, in a part that only has a cut.
    domain: Option<DomainTag>,
    readers: Arc<[NodeId]>,
    store: StoreKind,
}

#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
struct Part {
    /// The records up to this position were dropped for lack of space, so the readers lose the whole domain. It is 0 if none were.
    cut: u64,
    chunks: Vec<Arc<Chunk>>,
}

impl Part {
    fn last_position(&self) -> u64 {
        let last = self.chunks.last().map_or(0, |it| it.last_position());
        last.max(self.cut)
    }

    fn len(&self) -> usize {
        self.chunks.iter().map(|chunk| chunk.blocks.len()).sum()
    }

    fn push(&mut self, position: u64, keys: &[KeyPrefix]) {
        let open = self
            .chunks
            .last()
            .filter(|it| it.blocks.len() + keys.len() <= CHUNK_BLOCKS_MAX);
        let offset = open.and_then(|chunk| u32::try_from(position - chunk.first_position).ok());
        let blocks = keys.iter().map(|key| Deleted {
            key: *key,
            offset: offset.unwrap_or(0),
        });
        match self.chunks.last_mut() {
            Some(open) if offset.is_some() => {
                let open = &mut Arc::make_mut(open).blocks;
                open.reserve_exact(keys.len());
                open.extend(blocks);
            }
            _ => self.chunks.push(Arc::new(Chunk {
                first_position: position,
                blocks: blocks.collect(),
            })),
        }
    }
}

#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct DeletedBlocks(BTreeMap<PartKey, Arc<Part>>);

impl DeletedBlocks {
    pub(super) fn len(&self) -> usize {
        self.0.values().map(|part| part.len()).sum()
    }

    pub(super) fn add(&mut self, position: u64, deletion: BlockDeletion, readers: &mut Readers) {
        let named = readers.nodes().filter(|it| deletion.missed_by.contains(it));
        let key = PartKey {
            domain: Some(deletion.domain),
            readers: named.collect(),
            store: deletion.store,
        };
        if key.readers.is_empty() || deletion.keys.is_empty() {
            return;
        }
        Arc::make_mut(self.0.entry(key).or_default()).push(position, &deletion.keys);
        if self.len() + PART_BLOCKS * self.0.len() > BLOCKS_MAX {
            self.cut_largest_domain(readers);
        }
    }

    fn cut_largest_domain(&mut self, readers: &mut Readers) {
        let mut sizes = BTreeMap::<_, usize>::new();
        for (key, part) in &self.0 {
            *sizes.entry(key.domain).or_default() += PART_BLOCKS + part.len();
        }
        let Some((domain, _)) = sizes.into_iter().max_by_key(|(_, size)| *size) else {
            return;
        };
        // One part remains for each kind of store, with the readers that still needed a record.
        let mut cuts = BTreeMap::<StoreKind, (BTreeSet<NodeId>, u64)>::new();
        for (key, part) in self.0.extract_if(.., |key, _| key.domain == domain) {
            let (behind, position) = cuts.entry(key.store).or_default();
            behind.extend(readers.behind(key.readers.iter().copied(), part.last_position()));
            *position = part.last_position().max(*position);
        }
        for (store, (behind, position)) in cuts {
            // The cut may lie behind a reader's last record.
            readers.set_due(position, |node| behind.contains(&node));
            self.cut(domain, behind.into_iter().collect(), store, position);
        }
    }

    /// Records that these readers have lost records of a domain, or of all, up to a position.
    pub(super) fn cut(
        &mut self,
        domain: Option<DomainTag>,
        readers: Vec<NodeId>,
        store: StoreKind,
        position: u64,
    ) {
        if readers.is_empty() {
            return;
        }
        let key = PartKey {
            domain,
            readers: readers.into(),
            store,
        };
        let part = Arc::make_mut(self.0.entry(key).or_default());
        part.cut = part.cut.max(position);
    }

    pub(super) fn trim(&mut self, readers: &Readers) {
        self.0.retain(|key, part| {
            let applied = readers.applied_by(key.readers.iter().copied());
            let is_applied = |chunk: &Arc<Chunk>| chunk.last_position() <= applied;
            if part.chunks.first().is_some_and(is_applied) {
                Arc::make_mut(part).chunks.retain(|it| !is_applied(it));
            }
            part.last_position() > applied
        });
    }

    /// The domains that a reader will lose, of those that were cut after this position.
    pub(super) fn cut_after(&self, node: NodeId, position: u64) -> BTreeSet<Option<DomainTag>> {
        let own = self.0.iter().filter(|(key, _)| key.readers.contains(&node));
        let cut = own.filter(|(_, part)| part.cut > position);
        cut.map(|(key, _)| key.domain).collect()
    }

    /// Adds the records at these positions that a store of this node must apply.
    pub(super) fn collect(
        &self,
        node: NodeId,
        store: StoreKind,
        positions: &RangeInclusive<u64>,
        backlog: &mut Backlog,
    ) {
        for (key, part) in &self.0 {
            if !key.readers.contains(&node) || !key.store.includes(store) {
                continue;
            }
            if positions.contains(&part.cut) {
                match key.domain {
                    Some(domain) => _ = backlog.overflowed.insert(domain),
                    None => backlog.is_unknown = true,
                }
            }
            let chunks = part.chunks.iter();
            for chunk in chunks.skip_while(|chunk| chunk.last_position() < *positions.start()) {
                let blocks = chunk.blocks.iter();
                let due = blocks.filter(|block| positions.contains(&chunk.position(block)));
                backlog.add_blocks(key.domain, due.map(|block| block.key));
            }
        }
    }
}
