//! The names and binary layouts of the files. All numbers are little-endian.
//!
//! A segment is two files: its payloads, and an index of fixed-size rows. Each row has its own checksum, so a damaged
//! row costs one block, and a row is erased by overwriting it with zeros. A payload is covered by the checksum in its block header.

#![warn(clippy::indexing_slicing)]

use std::ops::Range;

use bytes::{Buf as _, BufMut as _};
use ultrakv_base::to_u64;
use ultrakv_cache::{ArenaId, BlockHeader, BlockKey, Listed, Pin, SLOT_COUNT};
use ultrakv_wire::DomainTag;
use xxhash_rust::xxh3::xxh3_64_with_seed;

/// The version of the files that this build writes, and the newest that it reads.
pub const VERSION: u32 = 1;

pub(crate) const HEADER_BYTES: usize = 24;
pub(crate) const ROW_BYTES: usize = 176;
/// The largest payload. Rows that claim more are damaged, so reading never allocates more.
pub(crate) const PAYLOAD_BYTES_MAX: u64 = 1 << 30;

pub(crate) const CHECKSUM_BYTES: usize = 8;
const REPAIR_BYTES_MAX: usize = 16 << 10;
const NO_KEY: BlockKey = BlockKey::from_bytes([0; 32]);

/// The kinds of file in the disk tier's folder.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum File {
    Blocks(u32),
    Index(u32),
    /// The file of node state that is persisted beside the blocks.
    State,
    /// The file of the entry log.
    Entries,
    /// A standalone node's erased users.
    Erasures,
    /// The random id of a block folder other than the main one.
    Id,
    /// The main folder's list of the other folders, with the deletions that they have missed.
    Folders,
    /// The list of the blocks that are retained for clients.
    Retained,
    /// The main folder's list of the mount points that block folders are on.
    Mounts,
    /// How far the tier has applied its cluster's log of deletions.
    Cursor,
    /// How much of its disk's write budget a block folder has spent.
    Wear,
    /// The index of the blocks in a memory folder.
    MemoryIndex,
}

/// The result of checking a file's header.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Header {
    Valid,
    Newer(u32),
    Damaged,
}

impl File {
    pub(crate) fn name(self) -> String {
        match self {
            Self::Blocks(number) => format!("{number:010}.blocks"),
            Self::Index(number) => format!("{number:010}.index"),
            Self::State => "state".to_owned(),
            Self::Entries => "entries".to_owned(),
            Self::Erasures => "erasures".to_owned(),
            Self::Id => "folder-id".to_owned(),
            Self::Folders => "folders".to_owned(),
            Self::Retained => "retained".to_owned(),
            Self::Mounts => "mounts".to_owned(),
            Self::Cursor => "cursor".to_owned(),
            Self::Wear => "wear".to_owned(),
            Self::MemoryIndex => crate::memory_index::FILE_NAME.to_owned(),
        }
    }

    /// Parses a file name; `None` if it is not one of the disk tier's files.
    pub(crate) fn parse(name: &str) -> Option<Self> {
        let number = name.split('.').next()?.parse().unwrap_or(0);
        let candidates = [
            Self::Blocks(number),
            Self::Index(number),
            Self::State,
            Self::Entries,
            Self::Erasures,
            Self::Id,
            Self::Folders,
            Self::Retained,
            Self::Mounts,
            Self::Cursor,
            Self::Wear,
        ];
        candidates.into_iter().find(|file| file.name() == name)
    }

    /// Encodes the file's header: `magic 8 · version u32 · segment number u32 · checksum u64`. Every later version keeps this layout.
    pub(crate) fn header(self, version: u32) -> Vec<u8> {
        let (magic, number) = match self {
            Self::Blocks(number) => (b"UKVBLOCK", number),
            Self::Index(number) => (b"UKVINDEX", number),
            Self::State => (b"UKVSTATE", 0),
            Self::Entries => (b"UKVENTRY", 0),
            Self::Erasures => (b"UKVERASE", 0),
            Self::Id => (b"UKVDIRID", 0),
            Self::Folders => (b"UKVDLIST", 0),
            Self::Retained => (b"UKVRETAI", 0),
            Self::Mounts => (b"UKVMOUNT", 0),
            Self::Cursor => (b"UKVCURSR", 0),
            Self::Wear => (b"UKVWEARS", 0),
            Self::MemoryIndex => (b"UKVMEMRY", 0),
        };
        let mut bytes = magic.to_vec();
        bytes.put_u32_le(version);
        bytes.put_u32_le(number);
        seal(bytes, 0)
    }

    pub(crate) fn check(self, header: &[u8; HEADER_BYTES]) -> Header {
        match (&header[8..]).get_u32_le() {
            version if *header != *self.header(version) => Header::Damaged,
            version if version > VERSION => Header::Newer(version),
            _ => Header::Valid,
        }
    }
}

/// Appends the XXH3-64 of the bytes.
pub(crate) fn seal(mut bytes: Vec<u8>, seed: u64) -> Vec<u8> {
    seal_from(&mut bytes, 0, seed);
    bytes
}

/// Appends the XXH3-64 of the bytes from `start` on.
pub(crate) fn seal_from(bytes: &mut Vec<u8>, start: usize, seed: u64) {
    let checksum = xxh3_64_with_seed(bytes.get(start..).unwrap_or_default(), seed);
    bytes.put_u64_le(checksum);
}

/// Verifies the trailing checksum, and returns the bytes before it.
pub(crate) fn unseal(bytes: &[u8], seed: u64) -> Option<&[u8]> {
    let (body, checksum) = bytes.split_last_chunk::<CHECKSUM_BYTES>()?;
    (xxh3_64_with_seed(body, seed) == u64::from_le_bytes(*checksum)).then_some(body)
}

/// As [`unseal`], for bytes in which one bit has flipped. Every bit is tried, so only short bytes are repaired.
pub(crate) fn repair(bytes: &[u8], seed: u64) -> Option<Vec<u8>> {
    let is_short = bytes.len() <= REPAIR_BYTES_MAX;
    is_short.then(|| repair_within(bytes, 0..bytes.len(), seed))?
}

/// As [`repair`], for a bit in a known range of the bytes.
pub(crate) fn repair_within(bytes: &[u8], range: Range<usize>, seed: u64) -> Option<Vec<u8>> {
    let mut bytes = bytes.to_vec();
    (range.start * 8..range.end * 8).find_map(|bit| {
        *bytes.get_mut(bit / 8)? ^= 1 << (bit % 8);
        let body = unseal(&bytes, seed).map(<[u8]>::to_vec);
        *bytes.get_mut(bit / 8)? ^= 1 << (bit % 8);
        body
    })
}

/// The position of a block's row in the disk index: its segment and row number.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct Position {
    pub(crate) segment: u32,
    pub(crate) row: u32,
}

impl Position {
    /// The row's offset in its index file.
    pub(crate) fn offset(self) -> u64 {
        to_u64(HEADER_BYTES) + u64::from(self.row) * to_u64(ROW_BYTES)
    }

    /// Returns the seed of the row's checksum. It depends on the position, so that a stale or misplaced row is invalid.
    pub(crate) fn seed(self) -> u64 {
        u64::from(self.segment) << 32 | u64::from(self.row)
    }
}

/// Everything about a block except its payload.
#[derive(Clone, Copy, Debug, PartialEq)]
pub struct Record {
    /// The block's key.
    pub key: BlockKey,
    /// The key of the first block of this block's run, if known.
    pub run: Option<BlockKey>,
    /// The preceding block in the chain, if known.
    pub parent: Option<BlockKey>,
    /// The slot of the block's run, and the flag [`Self::UNLISTED`].
    pub slot: u16,
    /// The number of blocks before this block in its chain.
    pub depth: u16,
    /// The domain and purge generation that the block belongs to.
    pub domain: DomainTag,
    /// When the block expires; `u64::MAX` for never.
    pub expires_unix_ms: u64,
    /// The block's codec, length and checksum.
    pub header: BlockHeader,
}

impl Record {
    /// The bit of `slot` that marks a block which a cluster's directory does not list. A row with it is of version 2, which is only
    /// written once every member can read it; a reader of version 1 takes the row for damaged.
    pub const UNLISTED: u16 = 1 << 15;

    /// The record of a block in memory.
    #[must_use]
    pub fn of(
        block: &Listed,
        header: BlockHeader,
        domain: DomainTag,
        is_in_directory: bool,
        now_unix_ms: u64,
    ) -> Self {
        Self {
            key: block.key,
            run: block.run,
            parent: block.parent,
            slot: block.slot | if is_in_directory { 0 } else { Self::UNLISTED },
            depth: block.depth,
            domain,
            expires_unix_ms: block
                .ttl_ms
                .map_or(u64::MAX, |ms| now_unix_ms.saturating_add(ms)),
            header,
        }
    }

    /// The block as memory would list it, without a pin.
    #[must_use]
    pub fn listed(&self, arena: ArenaId, now_unix_ms: u64) -> Listed {
        let expires = Some(self.expires_unix_ms).filter(|at| *at < u64::MAX);
        Listed {
            key: self.key,
            slot: self.slot & !Self::UNLISTED,
            run: self.run,
            parent: self.parent,
            depth: self.depth,
            arena,
            pin: Pin::None,
            ttl_ms: expires.map(|at| at.saturating_sub(now_unix_ms)),
            payload_bytes: self.header.payload_bytes,
            codec: self.header.codec,
        }
    }

    /// The row of this block, whose payload is at `offset` of the blocks file.
    pub(crate) fn encode(&self, position: Position, offset: u32) -> Vec<u8> {
        let mut row = Vec::with_capacity(ROW_BYTES);
        for key in [Some(self.key), self.run, self.parent] {
            row.put_slice(key.unwrap_or(NO_KEY).as_bytes());
        }
        row.put_slice(&self.domain.0);
        row.put_slice(&self.header.encode());
        row.put_u64_le(self.expires_unix_ms);
        row.put_u32_le(offset);
        row.put_u16_le(self.slot);
        row.put_u16_le(self.depth);
        seal(row, position.seed())
    }

    /// The record and the offset of its payload; `None` if the row is erased or damaged.
    pub(crate) fn decode(row: &[u8; ROW_BYTES], position: Position) -> Option<(Self, u32)> {
        let mut rest = unseal(row, position.seed())?;
        let [key, run, parent] = [(); 3].map(|()| BlockKey::from_bytes(take(&mut rest)));
        let domain = DomainTag(take(&mut rest));
        let header: [u8; ultrakv_cache::HEADER_BYTES] = take(&mut rest);
        let header = BlockHeader::decode(&header).ok()?;
        let expires_unix_ms = rest.get_u64_le();
        let offset = rest.get_u32_le();
        let record = Self {
            key,
            run: Some(run).filter(|key| *key != NO_KEY),
            parent: Some(parent).filter(|key| *key != NO_KEY),
            slot: rest.get_u16_le(),
            depth: rest.get_u16_le(),
            domain,
            expires_unix_ms,
            header,
        };
        let is_valid = record.slot & !Self::UNLISTED < SLOT_COUNT
            && header.is_consistent()
            && header.payload_bytes <= PAYLOAD_BYTES_MAX;
        is_valid.then_some((record, offset))
    }

    /// Returns the bytes that the block occupies on disk.
    pub(crate) fn stored_bytes(&self) -> u64 {
        self.header.payload_bytes + to_u64(ROW_BYTES)
    }
}

fn take<const N: usize>(bytes: &mut &[u8]) -> [u8; N] {
    let mut field = [0; N];
    bytes.copy_to_slice(&mut field);
    field
}
