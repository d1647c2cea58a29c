//! A hash table of fixed-size rows by block key, which grows in bounded memory. All methods may block.
//!
//! It uses linear hashing (Litwin, 1980): each new row adds one bucket, so the table never has to be rebuilt.

use std::io;
use std::path::Path;
use std::sync::Arc;

use parking_lot::Mutex;
use ultrakv_base::{to_u64, to_usize};
use xxhash_rust::xxh3::xxh3_64;

use super::BackupError;
use super::spool::Spool;

/// The number of a row.
pub(super) type Link = Option<usize>;

pub(super) fn encode_link(link: Link) -> [u8; 8] {
    link.map_or(0, |number| to_u64(number) + 1).to_le_bytes()
}

pub(super) fn decode_link(bytes: [u8; 8]) -> Link {
    to_usize(u64::from_le_bytes(bytes)).checked_sub(1)
}

/// Runs a step on something that has a table, on a thread that may block.
pub(super) async fn blocking<S: Send + 'static, T: Send + 'static>(
    state: &Arc<Mutex<S>>,
    step: impl FnOnce(&mut S) -> io::Result<T> + Send + 'static,
) -> Result<T, BackupError> {
    let state = Arc::clone(state);
    let outcome = tokio::task::spawn_blocking(move || step(&mut state.lock())).await;
    outcome.map_err(io::Error::other)?.map_err(|error| {
        BackupError::Storage(format!(
            "cannot keep the list of blocks in backup.spool: {error}"
        ))
    })
}

/// Rows of `N` bytes, numbered from 0. Each begins with its key, which must not change.
pub(super) struct Table<const N: usize> {
    rows: Spool<N>,
    /// For each row, the hash of its key and the next row in its bucket.
    chains: Spool<16>,
    /// The first row in each bucket. There are as many buckets as rows.
    buckets: Spool<8>,
}

impl<const N: usize> Table<N> {
    pub(super) fn new(folder: &Path) -> Self {
        Self {
            rows: Spool::new(folder.to_owned()),
            chains: Spool::new(folder.to_owned()),
            buckets: Spool::new(folder.to_owned()),
        }
    }

    pub(super) const fn len(&self) -> usize {
        self.rows.len()
    }

    pub(super) fn get(&self, number: usize) -> io::Result<[u8; N]> {
        self.rows.get(number)
    }

    pub(super) fn set(&mut self, number: usize, row: [u8; N]) -> io::Result<()> {
        self.rows.set(number, row)
    }

    /// The number of the row with this key.
    pub(super) fn find(&self, key: &[u8; 32]) -> io::Result<Link> {
        if self.len() == 0 {
            return Ok(None);
        }
        let wanted = xxh3_64(key);
        let mut link = decode_link(self.buckets.get(self.bucket_of(wanted))?);
        while let Some(number) = link {
            let (hash, next) = self.chain(number)?;
            if hash == wanted && self.get(number)?.starts_with(key) {
                break;
            }
            link = next;
        }
        Ok(link)
    }

    /// Adds a row whose key the table lacks, and returns its number.
    pub(super) fn insert(&mut self, row: [u8; N]) -> io::Result<usize> {
        let number = self.len();
        self.rows.push(row)?;
        self.chains.push([0; 16])?;
        self.add_bucket()?;
        let key = &row[..32];
        self.link(number, xxh3_64(key))?;
        Ok(number)
    }

    /// Adds a bucket, and gives it its share of the one that stood for it so far.
    fn add_bucket(&mut self) -> io::Result<()> {
        let added = self.buckets.len();
        self.buckets.push(encode_link(None))?;
        let split = added - self.buckets.len().next_power_of_two() / 2;
        let mut link = decode_link(self.buckets.get(split)?);
        self.buckets.set(split, encode_link(None))?;
        while let Some(number) = link {
            let (hash, next) = self.chain(number)?;
            self.link(number, hash)?;
            link = next;
        }
        Ok(())
    }

    fn bucket_of(&self, hash: u64) -> usize {
        let size = self.buckets.len().next_power_of_two();
        let bucket = to_usize(hash) % size;
        if bucket < self.buckets.len() {
            bucket
        } else {
            bucket - size / 2
        }
    }

    fn chain(&self, number: usize) -> io::Result<(u64, Link)> {
        let [hash @ .., a, b, c, d, e, f, g, h] = self.chains.get(number)?;
        Ok((
            u64::from_le_bytes(hash),
            decode_link([a, b, c, d, e, f, g, h]),
        ))
    }

    /// Puts a row first in its bucket.
    fn link(&mut self, number: usize, hash: u64) -> io::Result<()> {
        let bucket = self.bucket_of(hash);
        let mut chain = [0; 16];
        let (first, second) = chain.split_at_mut(8);
        first.copy_from_slice(&hash.to_le_bytes());
        second.copy_from_slice(&self.buckets.get(bucket)?);
        self.chains.set(number, chain)?;
        self.buckets.set(bucket, encode_link(Some(number)))
    }
}
