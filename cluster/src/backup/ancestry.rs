//! The blocks that a restore has stored, so that it can continue a chain which the archive resumes later. All methods may block.

use std::io;
use std::path::Path;

use bytes::{Buf as _, BufMut as _};
use ultrakv_cache::{BlockAddress, BlockKey};

use super::table::{Link, Table, decode_link, encode_link};

/// A block's key and run, the link to its parent, and whether it was placed with its chain.
const ROW_BYTES: usize = 32 + 32 + 8 + 1;

pub(super) struct Ancestry(Table<ROW_BYTES>);

impl Ancestry {
    pub(super) fn new(folder: &Path) -> Self {
        Self(Table::new(folder))
    }

    /// Adds blocks, each with its parent. A link always leads to an earlier row, so there are no cycles.
    pub(super) fn add(
        &mut self,
        blocks: &[(BlockAddress, Option<BlockKey>)],
        is_chained: bool,
    ) -> io::Result<()> {
        for (address, parent) in blocks {
            if self.find(Some(address.key))?.is_some() {
                continue;
            }
            let mut row = [0; ROW_BYTES];
            let mut bytes = row.as_mut_slice();
            bytes.put_slice(address.key.as_bytes());
            bytes.put_slice(address.run.as_bytes());
            bytes.put_slice(&encode_link(self.find(*parent)?));
            bytes.put_u8(is_chained.into());
            self.0.insert(row)?;
        }
        Ok(())
    }

    /// Whether a block was placed with its chain, and not by its slot.
    pub(super) fn is_chained(&self, key: BlockKey) -> io::Result<bool> {
        match self.find(Some(key))? {
            Some(number) => Ok(self.0.get(number)?.ends_with(&[1])),
            None => Ok(false),
        }
    }

    /// A block's chain from its first known ancestor on; empty if the block is unknown.
    pub(super) fn path_to(&self, key: BlockKey) -> io::Result<Vec<BlockAddress>> {
        let mut path = Vec::new();
        let mut link = self.find(Some(key))?;
        while let Some(number) = link {
            let row = self.0.get(number)?;
            let mut bytes = row.as_slice();
            let [key, run] = [(); 2].map(|()| {
                let mut key = [0; 32];
                bytes.copy_to_slice(&mut key);
                BlockKey::from_bytes(key)
            });
            path.push(BlockAddress { key, run });
            link = decode_link(bytes.get_u64_le().to_le_bytes());
        }
        path.reverse();
        Ok(path)
    }

    fn find(&self, key: Option<BlockKey>) -> io::Result<Link> {
        key.map_or(Ok(None), |key| self.0.find(key.as_bytes()))
    }
}
