//! Read-only directory queries: the longest cached prefix and its location, the holders of a block, and the blocks of a slot.

use std::iter::Peekable;

use parking_lot::{RwLock, RwLockReadGuard};
use ultrakv_cache::{BlockAddress, near};
use ultrakv_wire::NodeId;

use super::incarnation::{IncarnationNumber, Incarnations, Life};
use super::key::{Accept, DirectoryKey, Form, Place, Tier};
use super::partition::{Holder, Partition, Row};
use super::table::Entry;
use super::{Cell, Directory};

/// Blocks looked up under one lock, and the bits of [`RunHolder::held`]: no run has more.
const PIECE_BLOCKS: usize = ultrakv_cache::PLACEMENT_RUN_BLOCKS;

/// Runs whose partitions are asked for ahead of their turn to be locked: a lock comes from memory like anything else.
const ASKED_RUNS: usize = 8;

/// A stretch of the prefix within one run.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct PrefixRun {
    /// Where in the chain it begins.
    pub first: usize,
    /// Its blocks, 1 to 16.
    pub blocks: usize,
    holders: (usize, usize),
}

/// One that holds blocks of a stretch.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct RunHolder {
    /// Index of its life in [`Prefix::lives`].
    pub life: usize,
    /// Which blocks of the stretch it holds in an accepted form: bit 0 is the first.
    pub held: u16,
    /// The slowest tier among them.
    pub tier: Tier,
    number: IncarnationNumber,
}

/// The longest prefix of a chain; one is kept by a caller, so that asking allocates nothing.
#[derive(Clone, Debug, Default)]
pub struct Prefix {
    blocks: usize,
    runs: Vec<PrefixRun>,
    holders: Vec<RunHolder>,
    lives: Vec<Life>,
    numbers: Vec<IncarnationNumber>,
}

impl Prefix {
    /// Blocks from the root without a gap.
    #[must_use]
    pub const fn blocks(&self) -> usize {
        self.blocks
    }

    /// Stretches of the prefix, in order, each within one run.
    #[must_use]
    pub fn runs(&self) -> &[PrefixRun] {
        &self.runs
    }

    /// Who holds blocks of a stretch. Every block of it has a holder; one holder may lack some of them.
    #[must_use]
    pub fn holders(&self, run: &PrefixRun) -> &[RunHolder] {
        let (first, end) = run.holders;
        self.holders.get(first..end).unwrap_or_default()
    }

    /// The lives that hold blocks of the prefix.
    #[must_use]
    pub fn lives(&self) -> &[Life] {
        &self.lives
    }

    fn clear(&mut self) {
        self.blocks = 0;
        self.runs.clear();
        self.holders.clear();
        self.lives.clear();
        self.numbers.clear();
    }

    /// Puts names to numbers, while nobody can give a number to another life.
    fn name(&mut self, lives: &Incarnations) {
        for holder in &mut self.holders {
            let known = self
                .numbers
                .iter()
                .position(|number| *number == holder.number);
            holder.life = known.unwrap_or_else(|| {
                if let Some(life) = lives.life(holder.number) {
                    self.numbers.push(holder.number);
                    self.lives.push(life);
                }
                self.lives.len().saturating_sub(1)
            });
        }
    }
}

/// One that holds a block.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct BlockHolder {
    /// The holder.
    pub life: Life,
    /// In which form it has the block.
    pub form: Form,
}

/// One block that a slot lists.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Listing {
    /// The block.
    pub key: DirectoryKey,
    /// Who holds it: never nobody.
    pub holders: Vec<BlockHolder>,
}

impl Directory {
    /// The longest prefix of `chain` of which every block is held by somebody in a form that the reader accepts.
    ///
    /// Blocks are taken one after another from the root: with gaps, which eviction and lost nodes leave, no binary
    /// search would be right. Consecutive addresses of one run cost one lock.
    ///
    /// What takes time is the memory, so the next run's rows are asked for while one run is read, block by block: a processor
    /// waits for some twenty lines at once, and what is asked for beyond them is forgotten.
    pub fn longest_prefix(&self, chain: &[BlockAddress], accept: Accept, found: &mut Prefix) {
        found.clear();
        let lives = self.lives.read();
        let mut pieces = Pieces::new(self, pieces(chain), pieces(chain));
        let mut first = pieces.wait();
        while let Some(piece) = first {
            let next = pieces.next_if_free();
            let matched = piece.find(&lives, accept, found, next.as_ref());
            found.blocks += matched;
            if matched < piece.blocks.len() {
                break;
            }
            drop(piece);
            first = next.or_else(|| pieces.wait());
        }
        found.name(&lives);
    }

    fn cell_of(&self, piece: &[BlockAddress]) -> Option<&Cell> {
        self.cells.get(usize::from(piece.first()?.slot()))
    }

    /// The nodes of which lives are known, in order.
    #[must_use]
    pub fn nodes(&self) -> Vec<NodeId> {
        let lives = self.lives.read();
        let currents = lives.currents();
        let mut nodes: Vec<NodeId> = currents
            .filter_map(|(_, current)| lives.life(current.number))
            .map(|life| life.node)
            .collect();
        nodes.sort_unstable();
        nodes.dedup();
        nodes
    }

    /// Who holds a block, in the order in which they reported it.
    #[must_use]
    pub fn holders(&self, place: Place) -> Vec<BlockHolder> {
        let lives = self.lives.read();
        let Some(partition) = self.cell(place.slot) else {
            return Vec::new();
        };
        let partition = partition.read();
        let row = partition.row(place.key);
        row.map_or_else(Vec::new, |row| named(&partition, row, &lives))
    }

    /// What a slot lists from a key on, in order of keys; repair and moves go through a slot with it. At most
    /// `blocks_max` are looked at, and the second answer is where to go on, `None` at the end.
    #[must_use]
    pub fn list(&self, from: Place, blocks_max: usize) -> (Vec<Listing>, Option<Place>) {
        let lives = self.lives.read();
        let Some(partition) = self.cell(from.slot) else {
            return (Vec::new(), None);
        };
        let partition = partition.read();
        let mut rows = partition.rows_from(from.key);
        let mut listings = Vec::new();
        for row in rows.by_ref().take(blocks_max) {
            let holders = named(&partition, row, &lives);
            if !holders.is_empty() {
                listings.push(Listing {
                    key: row.key(),
                    holders,
                });
            }
        }
        let next = rows.next().map(|row| Place {
            key: row.key(),
            ..from
        });
        (listings, next)
    }
}

/// Stretches of one run, of at most sixteen blocks.
fn pieces(chain: &[BlockAddress]) -> impl Iterator<Item = &[BlockAddress]> {
    let runs = chain.chunk_by(|left, right| left.run == right.run);
    runs.flat_map(|run| run.chunks(PIECE_BLOCKS))
}

/// Pieces in their order, each with its partition locked.
struct Pieces<'a, P: Iterator<Item = &'a [BlockAddress]>> {
    directory: &'a Directory,
    left: Peekable<P>,
    /// The same, some pieces ahead.
    asked: P,
}

impl<'a, P: Iterator<Item = &'a [BlockAddress]>> Pieces<'a, P> {
    fn new(directory: &'a Directory, left: P, asked: P) -> Self {
        let mut pieces = Self {
            directory,
            left: left.peekable(),
            asked,
        };
        (0..ASKED_RUNS).for_each(|_| pieces.ask());
        pieces
    }

    /// Asks for one partition more.
    fn ask(&mut self) {
        let cell = self.asked.next();
        if let Some(cell) = cell.and_then(|blocks| self.directory.cell_of(blocks)) {
            near::ask(cell);
        }
    }

    /// The next piece, as soon as nobody writes in its partition. The caller holds none: else whoever writes might wait for
    /// that one meanwhile.
    fn wait(&mut self) -> Option<Piece<'a>> {
        let piece = self.take(|partition| Some(partition.read()))?;
        for address in piece.blocks {
            piece.partition.ask(DirectoryKey::of(&address.key));
        }
        Some(piece)
    }

    /// The next piece, unless somebody writes in its partition now.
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
        self.ask();
        Some(Piece { blocks, partition })
    }
}

/// A stretch of one run, and the partition that lists it.
struct Piece<'a> {
    blocks: &'a [BlockAddress],
    partition: RwLockReadGuard<'a, Partition>,
}

impl Piece<'_> {
    /// Blocks that are held, from the first; they and their holders are added to what was found. As many rows of the next
    /// piece are asked for.
    fn find(
        &self,
        lives: &Incarnations,
        accept: Accept,
        found: &mut Prefix,
        next: Option<&Self>,
    ) -> usize {
        let first = found.holders.len();
        let mut blocks = 0;
        // Neighbours mostly have the same holders, which are then looked at once.
        let mut alike: Option<(&Row, u16)> = None;
        for address in self.blocks {
            if let Some(next) = next
                && let Some(address) = next.blocks.get(blocks)
            {
                next.partition.ask(DirectoryKey::of(&address.key));
            }
            let Some(row) = self.partition.row(DirectoryKey::of(&address.key)) else {
                break;
            };
            let bit = 1 << blocks;
            match &mut alike {
                Some((of, bits)) if of.is_held_as(row) => *bits |= bit,
                _ => {
                    let mut holders = self.partition.holders(row);
                    if !holders.any(|holder| is_taken(holder, lives, accept)) {
                        break;
                    }
                    let former = alike.replace((row, bit));
                    self.note(former, (lives, accept), (first, found));
                }
            }
            blocks += 1;
        }
        self.note(alike, (lives, accept), (first, found));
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

    /// Adds blocks that are held alike to their holders.
    fn note(
        &self,
        alike: Option<(&Row, u16)>,
        (lives, accept): (&Incarnations, Accept),
        (first, found): (usize, &mut Prefix),
    ) {
        let Some((row, bits)) = alike else {
            return;
        };
        let holders = self.partition.holders(row);
        for holder in holders.filter(|holder| is_taken(*holder, lives, accept)) {
            note(&mut found.holders, first, holder, bits);
        }
    }
}

fn is_taken(holder: Holder, lives: &Incarnations, accept: Accept) -> bool {
    lives.live.is_live(holder.life) && accept.takes(holder.form)
}

/// Adds blocks to a holder of the stretch whose holders begin at `first`.
fn note(holders: &mut Vec<RunHolder>, first: usize, holder: Holder, bits: u16) {
    let of_run = holders.get_mut(first..).unwrap_or_default();
    if let Some(known) = of_run.iter_mut().find(|known| known.number == holder.life) {
        known.held |= bits;
        known.tier = known.tier.max(holder.form.tier());
    } else {
        let (tier, number) = (holder.form.tier(), holder.life);
        holders.push(RunHolder {
            life: 0,
            held: bits,
            tier,
            number,
        });
    }
}

fn named(partition: &Partition, row: &Row, lives: &Incarnations) -> Vec<BlockHolder> {
    let holders = partition.holders(row);
    let living = holders.filter_map(|holder| {
        Some(BlockHolder {
            life: lives.life(holder.life)?,
            form: holder.form,
        })
    });
    living.collect()
}

#[cfg(test)]
mod tests {
    use ultrakv_cache::BlockKey;

    use super::*;

    /// A chain of runs, each in a slot of its own where the digests say so.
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
