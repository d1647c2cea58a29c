//! The blocks of a backup: chooses one copy of each, and orders them while they are still being listed, in bounded memory.
//!
//! Each block is a row in a [`Table`], and the rows link themselves into trees. A block can be taken once its parent has been. The trees
//! are walked depth first, so that a restore places one chain after the other. All methods may block.

mod row;
#[cfg(test)]
mod tests;

use std::io;
use std::path::Path;

use ultrakv_wire::NodeId;

use super::peer::ListedBlock;
use super::table::{Link, Table};
use row::{ROW_BYTES, Row, State};

/// The rows that one call handles, so that a cancelled backup ends soon.
const STEP_ROWS: usize = 4_096;

pub(super) struct Catalog {
    rows: Table<ROW_BYTES>,
    /// The top of the stack of rows that can be taken.
    stack: Link,
    /// How many rows were searched for missing parents, and then again for cycles.
    searched: usize,
    /// Whether all blocks have been added.
    pub(super) is_complete: bool,
    /// The blocks that are still to be taken.
    pub(super) blocks: u64,
    /// The payload bytes of all blocks.
    pub(super) bytes: u64,
    /// The blocks that are left out, because no copy lists their run.
    pub(super) unaddressable: u64,
}

impl Catalog {
    pub(super) fn new(folder: &Path) -> Self {
        Self {
            rows: Table::new(folder),
            stack: None,
            searched: 0,
            is_complete: false,
            blocks: 0,
            bytes: 0,
            unaddressable: 0,
        }
    }

    pub(super) fn add(&mut self, node: NodeId, blocks: &[ListedBlock]) -> io::Result<()> {
        blocks
            .iter()
            .try_for_each(|block| self.add_copy(node, block))
    }

    /// Whether [`Self::take`] can make progress without further blocks.
    pub(super) const fn can_take(&self) -> bool {
        self.stack.is_some() || self.is_complete && self.blocks > 0
    }

    /// Takes the next blocks, each with the node to read it from. It may return none although [`Self::can_take`] holds.
    pub(super) fn take(&mut self) -> io::Result<Vec<(NodeId, ListedBlock)>> {
        let mut taken = Vec::new();
        for _ in 0..STEP_ROWS {
            if let Some(number) = self.stack {
                let mut row = self.row(number)?;
                self.stack = row.below;
                row.state = State::Taken;
                self.rows.set(number, row.encode())?;
                self.push_children(&row)?;
                self.blocks -= 1;
                taken.push((row.node, row.block));
            } else if self.can_take() {
                self.search_orphans()?;
            } else {
                break;
            }
        }
        Ok(taken)
    }

    fn row(&self, number: usize) -> io::Result<Row> {
        Ok(Row::decode(&self.rows.get(number)?))
    }

    /// The row with this key and its number. It is added if it is new.
    fn entry(&mut self, key: [u8; 32]) -> io::Result<(usize, Row)> {
        if let Some(number) = self.rows.find(&key)? {
            return Ok((number, self.row(number)?));
        }
        let row = Row::absent(key);
        Ok((self.rows.insert(row.encode())?, row))
    }

    /// A row keeps the best copy: an addressable one with the strongest pin and the greatest depth.
    fn add_copy(&mut self, node: NodeId, block: &ListedBlock) -> io::Result<()> {
        let (number, mut row) = self.entry(block.key)?;
        let rank = |block: &ListedBlock| (block.run.is_some(), block.pin, block.depth);
        if rank(block) > rank(&row.block) {
            row.node = node;
            row.block = *block;
        }
        match (row.state, block.run) {
            (State::Absent, None) => {
                self.unaddressable += 1;
                row.state = State::Unaddressable;
            }
            (State::Absent | State::Unaddressable, Some(_)) => {
                self.unaddressable -= u64::from(row.state == State::Unaddressable);
                self.blocks += 1;
                self.bytes += block.bytes;
                return self.link(number, row);
            }
            _ => {}
        }
        self.rows.set(number, row.encode())
    }

    /// Adds a row to its parent's children if it must wait for that, or else to the stack.
    fn link(&mut self, number: usize, mut row: Row) -> io::Result<()> {
        let Some(key) = row.block.parent.filter(|key| *key != row.block.key) else {
            return self.push(number, row);
        };
        let (parent_number, mut parent) = self.entry(key)?;
        if parent.state == State::Taken {
            return self.push(number, row);
        }
        row.state = State::Waiting;
        row.sibling = parent.first_child;
        parent.first_child = Some(number);
        self.rows.set(parent_number, parent.encode())?;
        self.rows.set(number, row.encode())
    }

    fn push(&mut self, number: usize, mut row: Row) -> io::Result<()> {
        row.state = State::Ready;
        row.below = self.stack;
        self.stack = Some(number);
        self.rows.set(number, row.encode())
    }

    fn push_children(&mut self, parent: &Row) -> io::Result<()> {
        let mut next_child = parent.first_child;
        while let Some(number) = next_child {
            let child = self.row(number)?;
            next_child = child.sibling;
            if child.state == State::Waiting {
                self.push(number, child)?;
            }
        }
        Ok(())
    }

    /// Visits one row, in search of blocks whose parents will never be taken.
    fn search_orphans(&mut self) -> io::Result<()> {
        let is_second_pass = self.searched >= self.rows.len();
        let number = self.searched % self.rows.len();
        self.searched += 1;
        let row = self.row(number)?;
        match row.state {
            State::Absent | State::Unaddressable => self.push_children(&row),
            // Blocks remain after the first pass only if clients gave parents that form a cycle.
            State::Waiting if is_second_pass => self.push(number, row),
            _ => Ok(()),
        }
    }
}
