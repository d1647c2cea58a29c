//! The index that a node leaves beside its memory at a clean stop. `docs/reference/formats.md` specifies it.
//!
//! After the header come frames, each with its length and checksum: the caller's summary, the blocks, and an empty one. A block has the
//! disk tier's row, followed by what only memory needs.

#![warn(clippy::indexing_slicing)]

use std::collections::BTreeMap;
use std::io::{self, Read, Write};

use bytes::{Buf as _, BufMut as _};
use ultrakv_base::to_u64;
use ultrakv_cache::{ArenaId, ContractId, Extents, Listed, PageRange, Pin, SavedBlock};
use ultrakv_wire::DomainTag;

use crate::format::{
    CHECKSUM_BYTES, File, HEADER_BYTES, Header, Position, ROW_BYTES, VERSION, seal, unseal,
};
use crate::{Deletion, Record};

/// The name of the index in its folder.
pub const FILE_NAME: &str = "memory-index";
/// A frame of blocks ends once it has this many bytes.
const FRAME_BYTES: usize = 512 << 10;
/// The frame's checksum ties a row to its place, so all rows have the same seed.
const ROW_POSITION: Position = Position { segment: 0, row: 0 };

/// Why an index cannot be read.
#[derive(Debug, thiserror::Error)]
pub enum IndexError {
    /// It is cut short, or fails a checksum.
    #[error("the index is damaged")]
    Damaged,
    /// A later release wrote it.
    #[error("the index has version {0}, and this release reads up to {VERSION}")]
    Newer(u32),
    /// The operating system refused.
    #[error("the index cannot be read: {0}")]
    Io(#[from] io::Error),
}

/// Writes an index.
pub struct IndexWriter<'a> {
    output: &'a mut dyn Write,
    frames: u64,
    frame: Vec<u8>,
}

impl<'a> IndexWriter<'a> {
    /// Writes the header and the summary.
    pub fn begin(output: &'a mut dyn Write, summary: Vec<u8>) -> io::Result<Self> {
        output.write_all(&File::MemoryIndex.header(VERSION))?;
        let mut writer = Self {
            output,
            frames: 0,
            frame: summary,
        };
        writer.end_frame()?;
        Ok(writer)
    }

    /// Adds a block of a domain.
    pub fn push(
        &mut self,
        block: &SavedBlock,
        domain: DomainTag,
        now_unix_ms: u64,
    ) -> io::Result<()> {
        let record = Record::of(
            &block.listed,
            block.header,
            domain,
            block.is_in_directory,
            now_unix_ms,
        );
        let ranges = block.extents.as_slice();
        let count = u32::try_from(ranges.len()).map_err(io::Error::other)?;
        let pin = match block.listed.pin {
            Pin::None => 0,
            Pin::Soft => 1,
            Pin::Hard => 2,
        };
        self.frame.extend(record.encode(ROW_POSITION, count));
        self.frame
            .extend([block.part, pin, block.contract_id.number(), block.hits]);
        for range in ranges {
            self.frame.put_u32_le(range.first);
            self.frame.put_u32_le(range.pages);
        }
        if self.frame.len() >= FRAME_BYTES {
            self.end_frame()?;
        }
        Ok(())
    }

    /// Writes the last blocks, and the mark of the end.
    pub fn finish(mut self) -> io::Result<()> {
        if !self.frame.is_empty() {
            self.end_frame()?;
        }
        self.end_frame()
    }

    fn end_frame(&mut self) -> io::Result<()> {
        let length = to_u64(self.frame.len());
        self.output
            .write_all(&seal(length.to_le_bytes().to_vec(), self.frames))?;
        self.output
            .write_all(&seal(std::mem::take(&mut self.frame), self.frames))?;
        self.frames += 1;
        Ok(())
    }
}

/// Reads an index.
pub struct IndexReader {
    input: Box<dyn Read + Send>,
    frames: u64,
}

impl IndexReader {
    /// Returns the reader and the summary.
    pub fn open(input: Box<dyn Read + Send>) -> Result<(Self, Vec<u8>), IndexError> {
        let mut reader = Self { input, frames: 0 };
        let header = reader.read(to_u64(HEADER_BYTES))?;
        match File::MemoryIndex.check(header.first_chunk().ok_or(IndexError::Damaged)?) {
            Header::Valid => {}
            Header::Newer(version) => return Err(IndexError::Newer(version)),
            Header::Damaged => return Err(IndexError::Damaged),
        }
        let summary = reader.next_frame()?;
        Ok((reader, summary))
    }

    /// Verifies the remaining frames.
    pub fn verify(mut self) -> Result<(), IndexError> {
        while !self.next_frame()?.is_empty() {}
        Ok(())
    }

    /// The next few thousand blocks, without those that have expired, are deleted or have no arena; `None` at the end.
    pub fn next_blocks(
        &mut self,
        arenas: &BTreeMap<DomainTag, ArenaId>,
        deletions: &[Deletion],
        now_unix_ms: u64,
    ) -> Result<Option<Vec<SavedBlock>>, IndexError> {
        let frame = self.next_frame()?;
        let mut rest = frame.as_slice();
        let mut blocks = Vec::new();
        while !rest.is_empty() {
            let (domain, mut block) = decode(&mut rest, now_unix_ms).ok_or(IndexError::Damaged)?;
            let is_gone = block.listed.ttl_ms == Some(0)
                || deletions.iter().any(|it| it.covers(&block.listed.key));
            if !is_gone && let Some(arena) = arenas.get(&domain) {
                block.listed.arena = *arena;
                blocks.push(block);
            }
        }
        Ok((!frame.is_empty()).then_some(blocks))
    }

    fn next_frame(&mut self) -> Result<Vec<u8>, IndexError> {
        // The length has a checksum of its own, so that damage cannot make the rest of the file one frame.
        let length = self
            .read_sealed(to_u64(size_of::<u64>()))?
            .as_slice()
            .get_u64_le();
        let frame = self.read_sealed(length)?;
        self.frames += 1;
        Ok(frame)
    }

    fn read_sealed(&mut self, length: u64) -> Result<Vec<u8>, IndexError> {
        let mut bytes = self.read(length.saturating_add(to_u64(CHECKSUM_BYTES)))?;
        let body = unseal(&bytes, self.frames).ok_or(IndexError::Damaged)?;
        bytes.truncate(body.len());
        Ok(bytes)
    }

    fn read(&mut self, length: u64) -> Result<Vec<u8>, IndexError> {
        let mut bytes = Vec::new();
        self.input.by_ref().take(length).read_to_end(&mut bytes)?;
        (to_u64(bytes.len()) == length)
            .then_some(bytes)
            .ok_or(IndexError::Damaged)
    }
}

/// Takes one block from the start of `bytes`. The caller sets its arena.
fn decode(bytes: &mut &[u8], now_unix_ms: u64) -> Option<(DomainTag, SavedBlock)> {
    let (row, rest) = bytes.split_first_chunk::<ROW_BYTES>()?;
    let (record, count) = Record::decode(row, ROW_POSITION)?;
    let (&[part, pin, contract, hits], rest) = rest.split_first_chunk()?;
    *bytes = rest;
    let mut range = || {
        Some(PageRange {
            first: bytes.try_get_u32_le().ok()?,
            pages: bytes.try_get_u32_le().ok()?,
        })
    };
    let extents = match count {
        1 => Extents::One(range()?),
        _ => Extents::Many((0..count).map(|_| range()).collect::<Option<_>>()?),
    };
    let listed = Listed {
        pin: *[Pin::None, Pin::Soft, Pin::Hard].get(usize::from(pin))?,
        ..record.listed(ArenaId(0), now_unix_ms)
    };
    let mut block = SavedBlock::new(listed, record.header, part, extents);
    block.contract_id = ContractId::numbered(contract);
    block.hits = hits;
    block.is_in_directory = record.slot & Record::UNLISTED == 0;
    Some((record.domain, block))
}
