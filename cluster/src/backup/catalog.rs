//! The blocks of a backup: chooses one copy of each, and orders them chain by chain, in bounded memory.
//!
//! Each listed copy is a row in a [`Spool`]. A hash table in another finds rows by key, and the rows link themselves into trees. These are
//! walked depth first, so that parents come before their children and a restore places one chain after the other. All methods may block.

mod row;
#[cfg(test)]
mod tests;

use std::io;
use std::path::PathBuf;

use ultrakv_base::to_usize;
use ultrakv_wire::NodeId;
use xxhash_rust::xxh3::xxh3_64;

use super::peer::ListedBlock;
use super::spool::Spool;
use row::{Link, ROW_BYTES, Row, decode_link, encode_link};

/// The rows that one call handles, so that a cancelled backup ends soon.
const STEP_ROWS: usize = 4_096;

pub(super) struct Catalog {
    rows: Spool<ROW_BYTES>,
    /// Links to rows, with linear probing. It has two places for each row.
    table: Spool<8>,
    /// How many rows were entered in the table.
    indexed: usize,
    /// How many rows were linked to their parents, from the last one down.
    linked: usize,
    /// How many rows were searched for cycles.
    searched: usize,
    /// The top of the stack of rows whose parents were taken.
    stack: Link,
    /// The blocks that are still to be taken.
    pub(super) blocks: u64,
    /// The payload bytes of all blocks.
    pub(super) bytes: u64,
    /// The blocks that are left out, because no copy lists their run.
    pub(super) unaddressable: u64,
}

impl Catalog {
    pub(super) fn new(folder: PathBuf) -> Self {
        Self {
            rows: Spool::new(folder.clone()),
            table: Spool::new(folder),
            indexed: 0,
            linked: 0,
            searched: 0,
            stack: None,
            blocks: 0,
            bytes: 0,
            unaddressable: 0,
        }
    }

    pub(super) fn add(&mut self, node: NodeId, blocks: &[ListedBlock]) -> io::Result<()> {
        let rows: Vec<_> = blocks
            .iter()
            .map(|block| Row::new(node, *block).encode())
            .collect();
        self.table
            .extend(&vec![encode_link(None); 2 * rows.len()])?;
        self.rows.extend(&rows)
    }

    /// Does a part of the ordering, after the last [`Self::add`]. Returns whether it is finished.
    pub(super) fn arrange(&mut self) -> io::Result<bool> {
        for _ in 0..STEP_ROWS {
            if self.indexed < self.rows.len() {
                self.index(self.indexed)?;
                self.indexed += 1;
            } else if self.linked < self.rows.len() {
                self.linked += 1;
                self.link(self.rows.len() - self.linked)?;
            } else {
                return Ok(true);
            }
        }
        Ok(false)
    }

    /// Takes the next blocks, each with the node to read it from.
    pub(super) fn take(&mut self) -> io::Result<Vec<(NodeId, ListedBlock)>> {
        let mut taken = Vec::new();
        while taken.len() < STEP_ROWS && self.blocks > 0 {
            let row = self.pop()?;
            let mut next_child = row.first_child;
            while let Some(number) = next_child {
                let child = self.row(number)?;
                next_child = child.next;
                if child.is_waiting {
                    self.push(number, child)?;
                }
            }
            self.blocks -= 1;
            taken.push((row.node, row.block));
        }
        Ok(taken)
    }

    fn row(&self, number: usize) -> io::Result<Row> {
        Ok(Row::decode(&self.rows.get(number)?))
    }

    /// The row with this key and its number, or else the free place for it in the table.
    fn find(&self, key: &[u8; 32]) -> io::Result<Result<(usize, Row), usize>> {
        let mut place = to_usize(xxh3_64(key)) % self.table.len();
        while let Some(number) = decode_link(self.table.get(place)?) {
            let row = self.row(number)?;
            if row.block.key == *key {
                return Ok(Ok((number, row)));
            }
            place = (place + 1) % self.table.len();
        }
        Ok(Err(place))
    }

    /// Enters a row in the table. The first row with a key gets the best copy: an addressable one with the strongest pin and the greatest
    /// depth.
    fn index(&mut self, number: usize) -> io::Result<()> {
        let mut row = self.row(number)?;
        let (first_number, first) = match self.find(&row.block.key)? {
            Ok(found) => found,
            Err(place) => return self.table.set(place, encode_link(Some(number))),
        };
        let rank = |block: &ListedBlock| (block.run.is_some(), block.pin, block.depth);
        if rank(&row.block) > rank(&first.block) {
            self.rows.set(first_number, row.encode())?;
        }
        row.is_waiting = false;
        self.rows.set(number, row.encode())
    }

    /// Adds a row to its parent's children, or else to the stack.
    fn link(&mut self, number: usize) -> io::Result<()> {
        let mut row = self.row(number)?;
        if !row.is_waiting {
            return Ok(());
        }
        if row.block.run.is_none() {
            self.unaddressable += 1;
            return Ok(());
        }
        self.blocks += 1;
        self.bytes += row.block.bytes;
        if let Some(key) = row.block.parent.filter(|key| *key != row.block.key)
            && let Ok((parent_number, mut parent)) = self.find(&key)?
            && parent.block.run.is_some()
        {
            row.next = parent.first_child;
            parent.first_child = Some(number);
            self.rows.set(parent_number, parent.encode())?;
            return self.rows.set(number, row.encode());
        }
        self.push(number, row)
    }

    fn push(&mut self, number: usize, mut row: Row) -> io::Result<()> {
        row.is_waiting = false;
        row.next = self.stack;
        self.stack = Some(number);
        self.rows.set(number, row.encode())
    }

    fn pop(&mut self) -> io::Result<Row> {
        if let Some(number) = self.stack {
            let row = self.row(number)?;
            self.stack = row.next;
            return Ok(row);
        }
        // Blocks remain only if clients gave parents that form a cycle.
        loop {
            let mut row = self.row(self.searched)?;
            if row.is_waiting && row.block.run.is_some() {
                row.is_waiting = false;
                self.rows.set(self.searched, row.encode())?;
                return Ok(row);
            }
            self.searched += 1;
        }
    }
}
