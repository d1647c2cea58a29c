//! Read-only directory queries: the longest cached prefix and its location, the holders of a block, and the blocks of a slot.

use std::iter::Peekable;

use parking_lot::{RwLock, RwLockReadGuard};
use ultrakv_base::DebugUnwrap as _;
use ultrakv_cache::{BlockAddress, near};
use ultrakv_wire::NodeId;

use super::incarnation::{DirectoryIncarnation, IncarnationNumber, Incarnations};
use super::key::{Accept, DirectoryKey, Form, RecordLocation, Tier};
use super::partition::{Holder, Partition, Row};
use super::table::Entry;
use super::{Cell, Directory};

/// Most blocks that are looked up under one lock: the longest run, and the number of bits in [`RunHolder::held`].
const PIECE_BLOCKS: usize = ultrakv_cache::PLACEMENT_RUN_BLOCKS;

/// Number of runs ahead whose partition locks are prefetched: a lock can miss the cache like any other memory.
const PREFETCH_RUNS: usize = 8;

/// The part of a cached prefix that lies within one run.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct PrefixRun {
    /// The index in the chain of the first block of this part of the prefix.
    pub first: usize,
    /// The number of blocks in the run, 1 to 16.
    pub blocks: usize,
    holders: (usize, usize),
}

/// A holder of blocks in one segment: the part of a cached prefix that lies within one run.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct RunHolder {
    /// Index of the holder's incarnation in [`Prefix::incarnations`].
    pub incarnation: usize,
    /// A bitmap of the blocks of one run that the holder has in an accepted form. Bit 0 is the first block.
    pub held: u16,
    /// The slowest tier in which the holder has any of the run's blocks.
    pub tier: Tier,
    number: IncarnationNumber,
}

/// The longest cached prefix of a chain. A caller reuses one across lookups to avoid allocation.
#[derive(Clone, Debug, Default)]
pub struct Prefix {
    blocks: usize,
    runs: Vec<PrefixRun>,
    holders: Vec<RunHolder>,
    incarnations: Vec<DirectoryIncarnation>,
    numbers: Vec<IncarnationNumber>,
}

impl Prefix {
    /// The length of the cached prefix: the number of blocks from the root without a gap.
    #[must_use]
    pub const fn blocks(&self) -> usize {
        self.blocks
    }

    /// The segments of the prefix in order, each within one run.
    #[must_use]
    pub fn runs(&self) -> &[PrefixRun] {
        &self.runs
    }

    /// The holders of the part of the prefix within one run. Every block has a holder, but one holder may lack some of the blocks.
    #[must_use]
    pub fn holders(&self, run: &PrefixRun) -> &[RunHolder] {
        let (first, end) = run.holders;
        self.holders.get(first..end).debug_unwrap_or_default()
    }

    /// The incarnations that hold blocks of the prefix.
    #[must_use]
    pub fn incarnations(&self) -> &[DirectoryIncarnation] {
        &self.incarnations
    }

    fn clear(&mut self) {
        self.blocks = 0;
        self.runs.clear();
        self.holders.clear();
        self.incarnations.clear();
        self.numbers.clear();
    }

    /// Resolves incarnation numbers to incarnations, under the lock that prevents a number from being reassigned.
    fn resolve_incarnations(&mut self, incarnations: &Incarnations) {
        for holder in &mut self.holders {
            let known = self
                .numbers
                .iter()
                .position(|number| *number == holder.number);
            holder.incarnation = known.unwrap_or_else(|| {
                if let Some(incarnation) = incarnations.incarnation(holder.number) {
                    self.numbers.push(holder.number);
                    self.incarnations.push(incarnation);
                }
                self.incarnations.len().saturating_sub(1)
            });
        }
    }
}

/// A holder of a block.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct BlockHolder {
    /// The shard incarnation that holds the block.
    pub incarnation: DirectoryIncarnation,
    /// The tier and codec in which the holder has the block.
    pub form: Form,
}

impl BlockHolder {
    /// The node that has the block.
    pub const fn node(&self) -> NodeId {
        self.incarnation.node
    }
}

/// One block that a slot lists.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Listing {
    /// The listed block's key in the directory.
    pub key: DirectoryKey,
    /// The block's holders; never empty.
    pub holders: Vec<BlockHolder>,
}

impl Directory {
    /// Finds the longest prefix of `chain` in which every block has a holder in an accepted form.
    ///
    /// Blocks are checked in order from the root, because eviction and lost nodes leave gaps that would make a binary search wrong.
    /// Consecutive addresses of one run cost one lock.
    ///
    /// Memory latency dominates, so the next run's rows are prefetched one by one while the current run is read. A processor tracks
    /// only about twenty outstanding cache lines and drops further prefetches.
    pub fn longest_prefix(&self, chain: &[BlockAddress], accept: Accept, found: &mut Prefix) {
        found.clear();
        let incarnations = self.incarnations.read();
        let mut pieces = Pieces::new(self, pieces(chain), pieces(chain));
        let mut first = pieces.wait();
        while let Some(piece) = first {
            let next = pieces.next_if_free();
            let matched = piece.find(&incarnations, accept, found, next.as_ref());
            found.blocks += matched;
            if matched < piece.blocks.len() {
                break;
            }
            drop(piece);
            first = next.or_else(|| pieces.wait());
        }
        found.resolve_incarnations(&incarnations);
    }

    fn cell_of(&self, piece: &[BlockAddress]) -> Option<&Cell> {
        self.cells.get(usize::from(piece.first()?.slot()))
    }

    /// The nodes that have live incarnations, in order.
    #[must_use]
    pub fn nodes(&self) -> Vec<NodeId> {
        let incarnations = self.incarnations.read();
        let currents = incarnations.currents();
        let mut nodes: Vec<NodeId> = currents
            .filter_map(|(_, current)| incarnations.incarnation(current.number))
            .map(|incarnation| incarnation.node)
            .collect();
        nodes.sort_unstable();
        nodes.dedup();
        nodes
    }

    /// Returns the holders of a block, in the order in which they reported it.
    #[must_use]
    pub fn holders(&self, location: RecordLocation) -> Vec<BlockHolder> {
        let incarnations = self.incarnations.read();
        let Some(partition) = self.cell(location.slot) else {
            return Vec::new();
        };
        let partition = partition.read();
        let row = partition.row(location.key);
        row.map_or_else(Vec::new, |row| live_holders(&partition, row, &incarnations))
    }

    /// Lists a slot's blocks in key order, starting at `from`, for repair and slot moves. Examines at most `blocks_max` blocks, and
    /// also returns the position to continue at, or `None` at the end.
    #[must_use]
    pub fn list(
        &self,
        from: RecordLocation,
        blocks_max: usize,
    ) -> (Vec<Listing>, Option<RecordLocation>) {
        let incarnations = self.incarnations.read();
        let Some(partition) = self.cell(from.slot) else {
            return (Vec::new(), None);
        };
        let partition = partition.read();
        let mut rows = partition.rows_from(from.key);
        let mut listings = Vec::new();
        for row in rows.by_ref().take(blocks_max) {
            let holders = live_holders(&partition, row, &incarnations);
            if !holders.is_empty() {
                listings.push(Listing {
                    key: row.key(),
                    holders,
                });
            }
        }
        let next = rows.next().map(|row| RecordLocation {
            key: row.key(),
            ..from
        });
        (listings, next)
    }
}

/// Splits a chain into segments of one run, of at most sixteen blocks each.
fn pieces(chain: &[BlockAddress]) -> impl Iterator<Item = &[BlockAddress]> {
    let runs = chain.chunk_by(|left, right| left.run == right.run);
    runs.flat_map(|run| run.chunks(PIECE_BLOCKS))
}

/// An iterator over a chain's segments of one run each, which locks each one's partition.
struct Pieces<'a, P: Iterator<Item = &'a [BlockAddress]>> {
    directory: &'a Directory,
    left: Peekable<P>,
    /// A second iterator over the chain's segments, which runs a few ahead for prefetching.
    ahead: P,
}

impl<'a, P: Iterator<Item = &'a [BlockAddress]>> Pieces<'a, P> {
    fn new(directory: &'a Directory, left: P, ahead: P) -> Self {
        let mut pieces = Self {
            directory,
            left: left.peekable(),
            ahead,
        };
        (0..PREFETCH_RUNS).for_each(|_| pieces.prefetch());
        pieces
    }

    /// Prefetches the next partition's lock.
    fn prefetch(&mut self) {
        let cell = self.ahead.next();
        if let Some(cell) = cell.and_then(|blocks| self.directory.cell_of(blocks)) {
            near::prefetch(cell);
        }
    }

    /// Returns the next piece, waiting for its partition's lock. The caller must hold no partition lock, or the writer might wait
    /// for that one meanwhile.
    fn wait(&mut self) -> Option<Piece<'a>> {
        let piece = self.take(|partition| Some(partition.read()))?;
        for address in piece.blocks {
            piece.partition.prefetch(DirectoryKey::of(&address.key));
        }
        Some(piece)
    }

    /// Returns the next piece, unless its partition is being written.
    fn next_if_free(&mut self) -> Option<Piece<'a>> {
        self.take(RwLock::try_read)
    }

    fn take(
        &mut self,
        lock: impl FnOnce(&'a RwLock<Partition>) -> Option<RwLockReadGuard<'a, Partition>>,
    ) -> Option<Piece<'a>> {
        let cell = self.directory.cell_of(self.left.peek()?)?;
        let partition = lock(&cell.partition)?;
        let blocks = self.left.next()?;
        self.prefetch();
        Some(Piece { blocks, partition })
    }
}

/// The part of a chain that lies within one run, and its locked directory partition.
struct Piece<'a> {
    blocks: &'a [BlockAddress],
    partition: RwLockReadGuard<'a, Partition>,
}

impl Piece<'_> {
    /// Adds the leading blocks that are held, with their holders, to `found`, and returns their number. Prefetches one row of the
    /// next piece per block.
    fn find(
        &self,
        incarnations: &Incarnations,
        accept: Accept,
        found: &mut Prefix,
        next: Option<&Self>,
    ) -> usize {
        let first = found.holders.len();
        let mut blocks = 0;
        // Neighbouring blocks usually have the same holders, which are then examined once.
        let mut alike: Option<(&Row, u16)> = None;
        for address in self.blocks {
            if let Some(next) = next
                && let Some(address) = next.blocks.get(blocks)
            {
                next.partition.prefetch(DirectoryKey::of(&address.key));
            }
            let Some(row) = self.partition.row(DirectoryKey::of(&address.key)) else {
                break;
            };
            let bit = 1 << blocks;
            match &mut alike {
                Some((of, bits)) if of.has_same_holders(row) => *bits |= bit,
                _ => {
                    let mut holders = self.partition.holders(row);
                    if !holders.any(|holder| is_usable(holder, incarnations, accept)) {
                        break;
                    }
                    let former = alike.replace((row, bit));
                    self.record_blocks(former, incarnations, accept, first, found);
                }
            }
            blocks += 1;
        }
        self.record_blocks(alike, incarnations, accept, first, found);
        if blocks > 0 {
            let holders = (first, found.holders.len());
            found.runs.push(PrefixRun {
                first: found.blocks,
                blocks,
                holders,
            });
        }
        blocks
    }

    /// Credits a group of blocks with identical holders to each of those holders.
    fn record_blocks(
        &self,
        alike: Option<(&Row, u16)>,
        incarnations: &Incarnations,
        accept: Accept,
        first: usize,
        found: &mut Prefix,
    ) {
        let Some((row, bits)) = alike else {
            return;
        };
        let holders = self.partition.holders(row);
        for holder in holders.filter(|holder| is_usable(*holder, incarnations, accept)) {
            record_blocks(&mut found.holders, first, holder, bits);
        }
    }
}

fn is_usable(holder: Holder, incarnations: &Incarnations, accept: Accept) -> bool {
    incarnations.live.is_live(holder.incarnation) && accept.accepts(holder.form)
}

/// Adds blocks to a holder of the segment whose holders start at index `first`.
fn record_blocks(holders: &mut Vec<RunHolder>, first: usize, holder: Holder, bits: u16) {
    let of_run = holders.get_mut(first..).debug_unwrap_or_default();
    if let Some(known) = of_run
        .iter_mut()
        .find(|known| known.number == holder.incarnation)
    {
        known.held |= bits;
        known.tier = known.tier.max(holder.form.tier());
    } else {
        let tier = holder.form.tier();
        let number = holder.incarnation;
        holders.push(RunHolder {
            incarnation: 0,
            held: bits,
            tier,
            number,
        });
    }
}

fn live_holders(partition: &Partition, row: &Row, incarnations: &Incarnations) -> Vec<BlockHolder> {
    let holders = partition.holders(row);
    let live = holders.filter_map(|holder| {
        Some(BlockHolder {
            incarnation: incarnations.incarnation(holder.incarnation)?,
            form: holder.form,
        })
    });
    live.collect()
}

#[cfg(test)]
mod tests {
    use ultrakv_cache::BlockKey;

    use super::*;

    /// Builds a chain of runs, each in the slot that its digest selects.
    fn chain(runs: u8) -> Vec<BlockAddress> {
        let key =
            |run: u8, block: u8| BlockKey::from_bytes(*blake3::hash(&[run, block]).as_bytes());
        let blocks = (0..runs).flat_map(|run| (0..16).map(move |block| (run, block)));
        blocks
            .map(|(run, block)| BlockAddress {
                key: key(run, block),
                run: key(run, 0),
            })
            .collect()
    }

    #[test]
    fn a_partition_that_is_written_is_no_next_piece_until_it_is_waited_for_and_nothing_is_skipped()
    {
        let directory = Directory::new(u64::MAX);
        let chain = chain(20);
        let all: Vec<&[BlockAddress]> = pieces(&chain).collect();
        assert_eq!(all.len(), 20);
        let written = directory.cell_of(all[2]).unwrap().partition.write();
        let mut left = Pieces::new(&directory, pieces(&chain), pieces(&chain));
        assert_eq!(left.wait().unwrap().blocks, all[0]);
        assert_eq!(left.next_if_free().unwrap().blocks, all[1]);
        assert!(left.next_if_free().is_none());
        drop(written);
        for blocks in &all[2..] {
            assert_eq!(left.wait().unwrap().blocks, *blocks);
        }
        assert!(left.next_if_free().is_none() && left.wait().is_none());
    }
}
