//! The archive format, without I/O. `docs/reference/formats.md` specifies it.
//!
//! ```text
//! "UKVBACKP" · version u32 · checksum u64
//! records: head length u32 · payload length u32 · head (MessagePack) · payload · checksum u64
//! ```
//!
//! Each checksum is seeded with the one before it, so records cannot be dropped or reordered unnoticed.

#![warn(clippy::indexing_slicing)]

#[cfg(test)]
mod tests;

use std::collections::{BTreeSet, VecDeque};

use bytes::{Buf as _, Bytes, BytesMut};
use serde::{Deserialize, Serialize};
use ultrakv_actors::plan::BLOCK_BYTES_MAX;
use ultrakv_base::to_u64;
use ultrakv_cache::{BlockHeader, BlockKey, ENTRY_OVERHEAD_BYTES, HEADER_BYTES};
use ultrakv_cluster_protocol::metadata::ErasureMark;
use ultrakv_cluster_protocol::metadata::{
    ClusterId, KeySource, PinRecord, QuotaRecord, Sharing, TokenDigest, TokenRecord,
};
use ultrakv_cluster_protocol::replica::{GUARD_BYTES_MAX, NAME_BYTES_MAX, RECORD_BYTES_MAX};
use ultrakv_config::StrategyOptions;
use xxhash_rust::xxh3::{Xxh3, xxh3_64_with_seed};

use super::BackupError::{self, Damaged};

const MAGIC: &[u8; 8] = b"UKVBACKP";
const VERSION: u32 = 2;
const PREAMBLE_BYTES: usize = 20;
const LENGTHS_BYTES: usize = 8;
const CHECKSUM_BYTES: usize = 8;
/// The size limit of the header of an archive's record. The manifest has the largest one.
const HEAD_BYTES_MAX: u32 = 32 << 20;
const HEAD_DEPTH_MAX: usize = 32;
/// Payloads up to this size are copied into the current chunk. A larger one becomes a chunk of its own, without a copy.
const COPY_BYTES_MAX: usize = 64 << 10;
const CHUNK_BYTES_MAX: usize = 1 << 20;

/// The metadata of a backup.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct Manifest {
    pub(super) created_unix_ms: u64,
    pub(super) cluster: ClusterId,
    pub(super) domains: Vec<DomainRecord>,
    pub(super) tokens: Vec<(TokenDigest, TokenRecord)>,
    /// The services' last erasures before the backup. Version 1 lacks them.
    #[serde(default)]
    pub(super) erasures: Option<Vec<ErasureMark>>,
}

/// A domain in a backup's manifest: a service on its own, or a share group. Entries and blocks refer to it by its index in the manifest.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct DomainRecord {
    pub(super) sharing: Sharing,
    pub(super) keys: KeySource,
    pub(super) services: Vec<ServiceRecord>,
    pub(super) pins: Vec<([u8; 32], PinRecord)>,
}

/// A service's settings that were made at run time, as a backup stores them.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct ServiceRecord {
    pub(super) name: String,
    pub(super) strategy: Option<String>,
    pub(super) options: StrategyOptions,
    pub(super) quota: Option<QuotaRecord>,
}

/// The header of an entry's record in a backup archive. The payload is the entry's name and then its value.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct EntryRecord {
    pub(super) domain: usize,
    /// The part of the entry's key that is derived from the domain's secret and the client's salt.
    pub(super) namespace: [u8; 16],
    pub(super) name_bytes: usize,
    pub(super) is_kept: bool,
    pub(super) expires_unix_ms: Option<u64>,
}

/// The header of a block's record in a backup archive. The payload is the block's header and then its bytes, as they are stored.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct BlockRecord {
    pub(super) domain: usize,
    pub(super) key: [u8; 32],
    pub(super) run: [u8; 32],
    pub(super) parent: Option<[u8; 32]>,
    pub(super) depth: u16,
    pub(super) pin: PinKind,
    pub(super) expires_unix_ms: Option<u64>,
}

/// A block's pin.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub(super) enum PinKind {
    None,
    Soft,
    Hard,
}

/// The header of a record in a backup archive.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(super) enum Record {
    Manifest(Box<Manifest>),
    Entry(EntryRecord),
    Block(BlockRecord),
    End { missed_blocks: u64 },
}

/// A summary of the contents of an intact archive.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Summary {
    /// When the backup began.
    pub created_unix_ms: u64,
    /// The services whose data the archive holds.
    pub services: Vec<String>,
    /// The number of access tokens in the archive.
    pub tokens: u64,
    /// The number of entries in the archive.
    pub entries: u64,
    /// The number of blocks in the archive.
    pub blocks: u64,
    /// Blocks that are left out because they, or the start of their run, left the cache before they were read.
    pub missed_blocks: u64,
    /// The size of the archive, in bytes.
    pub bytes: u64,
    /// For each domain, its services and the memory that its `kept` entries need.
    #[serde(skip)]
    pub(super) kept_bytes: Vec<(Vec<String>, u64)>,
}

fn checksum(seed: u64, bytes: &[u8]) -> u64 {
    xxh3_64_with_seed(bytes, seed)
}

/// Turns records into the chunks of an archive.
pub(super) struct Encoder {
    chunks: VecDeque<Bytes>,
    /// The archive's buffered bytes that follow the finished `chunks`.
    tail: BytesMut,
    checksum: u64,
}

impl Encoder {
    pub(super) fn new() -> Self {
        let mut tail = BytesMut::from(MAGIC.as_slice());
        tail.extend_from_slice(&VERSION.to_le_bytes());
        let checksum = checksum(0, &tail);
        tail.extend_from_slice(&checksum.to_le_bytes());
        Self {
            chunks: VecDeque::new(),
            tail,
            checksum,
        }
    }

    /// Appends a record, whose payload is `prefix` and then `data`.
    pub(super) fn write(
        &mut self,
        record: &Record,
        prefix: &[u8],
        data: Bytes,
    ) -> Result<(), BackupError> {
        let too_large = || BackupError::Storage("a record exceeds the format's limits".to_owned());
        let head = rmp_serde::to_vec(record).map_err(|_| too_large())?;
        let head_bytes = u32::try_from(head.len()).ok();
        let head_bytes = head_bytes
            .filter(|bytes| *bytes <= HEAD_BYTES_MAX)
            .ok_or_else(too_large)?;
        let payload_bytes = u32::try_from(prefix.len() + data.len()).map_err(|_| too_large())?;
        let head_bytes = head_bytes.to_le_bytes();
        let payload_bytes = payload_bytes.to_le_bytes();
        let mut checksum = Xxh3::with_seed(self.checksum);
        for part in [
            head_bytes.as_slice(),
            payload_bytes.as_slice(),
            head.as_slice(),
            prefix,
        ] {
            checksum.update(part);
            self.tail.extend_from_slice(part);
        }
        checksum.update(&data);
        if data.len() <= COPY_BYTES_MAX {
            self.tail.extend_from_slice(&data);
        } else {
            self.chunks.extend([self.tail.split().freeze(), data]);
        }
        self.checksum = checksum.digest();
        self.tail.extend_from_slice(&self.checksum.to_le_bytes());
        Ok(())
    }

    /// Takes the next chunk of the encoded archive.
    pub(super) fn pop(&mut self) -> Option<Bytes> {
        let mut chunk = self
            .chunks
            .pop_front()
            .unwrap_or_else(|| self.tail.split().freeze());
        if chunk.len() > CHUNK_BYTES_MAX {
            self.chunks.push_front(chunk.split_off(CHUNK_BYTES_MAX));
        }
        (!chunk.is_empty()).then_some(chunk)
    }
}

/// A record that passed every check.
#[derive(Debug, PartialEq)]
pub(super) enum Item {
    Manifest(Box<Manifest>),
    /// An entry with its name and value.
    Entry(EntryRecord, Bytes, Bytes),
    Block(Box<BlockRecord>, BlockHeader, Bytes),
    End,
}

/// Verifies an archive incrementally, buffering one record at a time. The input may be arbitrary bytes.
#[derive(Default)]
pub struct Verifier {
    buffer: BytesMut,
    /// The checksum of the archive's last verified record; none before the preamble is read.
    checksum: Option<u64>,
    /// The number of domains in the archive; none before the manifest is read.
    domains: Option<usize>,
    is_ended: bool,
    summary: Summary,
    now_unix_ms: u64,
}

impl Verifier {
    /// Creates a verifier for a restore at the given time. Entries that have expired by then do not count towards the memory needed.
    #[must_use]
    pub fn at(now_unix_ms: u64) -> Self {
        Self {
            now_unix_ms,
            ..Self::default()
        }
    }

    /// Checks the archive's next bytes.
    ///
    /// # Errors
    /// If they are damaged, or of a newer format.
    pub fn update(&mut self, chunk: &[u8]) -> Result<(), BackupError> {
        self.push(chunk);
        while self.next_item()?.is_some() {}
        Ok(())
    }

    /// Ends the verification of the archive, and returns its summary.
    ///
    /// # Errors
    /// If the archive is not complete.
    pub fn finish(self) -> Result<Summary, BackupError> {
        self.is_ended
            .then_some(self.summary)
            .ok_or(Damaged("it is truncated"))
    }

    pub(super) fn push(&mut self, chunk: &[u8]) {
        self.summary.bytes += to_u64(chunk.len());
        self.buffer.extend_from_slice(chunk);
    }

    /// The archive's next record; none until all of it has been pushed.
    pub(super) fn next_item(&mut self) -> Result<Option<Item>, BackupError> {
        if self.checksum.is_none() {
            self.read_preamble()?;
        }
        if self.is_ended && !self.buffer.is_empty() {
            return Err(Damaged("bytes follow its end"));
        }
        let (Some(seed), Some(mut lengths)) = (self.checksum, self.buffer.get(..LENGTHS_BYTES))
        else {
            return Ok(None);
        };
        let head_bytes = lengths.get_u32_le();
        let payload_bytes = lengths.get_u32_le();
        let too_long = |_| Damaged("a record is too long");
        if head_bytes > HEAD_BYTES_MAX
            || u64::from(payload_bytes) > BLOCK_BYTES_MAX + to_u64(HEADER_BYTES)
        {
            return Err(Damaged("a record is too long"));
        }
        let head_bytes = usize::try_from(head_bytes).map_err(too_long)?;
        let payload_bytes = usize::try_from(payload_bytes).map_err(too_long)?;
        let record_bytes = LENGTHS_BYTES + head_bytes + payload_bytes;
        if self.buffer.len() < record_bytes + CHECKSUM_BYTES {
            return Ok(None);
        }
        let mut bytes = self.buffer.split_to(record_bytes).freeze();
        let expected = self.buffer.get_u64_le();
        if checksum(seed, &bytes) != expected {
            return Err(Damaged("a record's checksum does not match"));
        }
        self.checksum = Some(expected);
        bytes.advance(LENGTHS_BYTES);
        let head = bytes.split_to(head_bytes);
        let mut reader = rmp_serde::Deserializer::from_read_ref(&*head);
        reader.set_max_depth(HEAD_DEPTH_MAX);
        let record =
            Record::deserialize(&mut reader).map_err(|_| Damaged("a record cannot be decoded"))?;
        self.check(record, bytes).map(Some)
    }

    fn read_preamble(&mut self) -> Result<(), BackupError> {
        if self
            .buffer
            .iter()
            .zip(MAGIC)
            .any(|(found, magic)| found != magic)
        {
            return Err(Damaged("it does not begin like an UltraKV backup"));
        }
        if self.buffer.len() < PREAMBLE_BYTES {
            return Ok(());
        }
        let mut covered = self.buffer.split_to(PREAMBLE_BYTES - CHECKSUM_BYTES);
        let expected = self.buffer.get_u64_le();
        if checksum(0, &covered) != expected {
            return Err(Damaged("the checksum of its header does not match"));
        }
        covered.advance(MAGIC.len());
        self.checksum = Some(expected);
        match covered.get_u32_le() {
            1..=VERSION => Ok(()),
            0 => Err(Damaged("its format version is 0")),
            version => Err(BackupError::Newer(version)),
        }
    }

    fn check(&mut self, record: Record, mut payload: Bytes) -> Result<Item, BackupError> {
        match (record, self.domains) {
            (Record::Manifest(manifest), None) if payload.is_empty() => {
                let domains = &manifest.domains;
                let sharings: BTreeSet<_> = domains.iter().map(|domain| &domain.sharing).collect();
                if sharings.len() < domains.len() {
                    return Err(Damaged("a domain is listed twice"));
                }
                let services = domains.iter().flat_map(|domain| &domain.services);
                self.summary.services = services.map(|service| service.name.clone()).collect();
                self.summary.tokens = to_u64(manifest.tokens.len());
                self.summary.created_unix_ms = manifest.created_unix_ms;
                let names =
                    |it: &DomainRecord| it.services.iter().map(|it| it.name.clone()).collect();
                self.summary.kept_bytes = domains.iter().map(|it| (names(it), 0)).collect();
                self.domains = Some(domains.len());
                Ok(Item::Manifest(manifest))
            }
            (Record::Entry(entry), Some(domains)) if entry.domain < domains => {
                if entry.name_bytes > payload.len().min(NAME_BYTES_MAX)
                    || payload.len() > RECORD_BYTES_MAX + GUARD_BYTES_MAX
                {
                    return Err(Damaged("an entry has an invalid length"));
                }
                self.summary.entries += 1;
                if let Some((_, bytes)) = self.summary.kept_bytes.get_mut(entry.domain)
                    && entry.is_kept
                    && entry.expires_unix_ms.is_none_or(|at| at > self.now_unix_ms)
                {
                    *bytes += to_u64(payload.len()) + ENTRY_OVERHEAD_BYTES;
                }
                let name = payload.split_to(entry.name_bytes);
                Ok(Item::Entry(entry, name, payload))
            }
            (Record::Block(block), Some(domains)) if block.domain < domains => {
                let header = payload.split_to(HEADER_BYTES.min(payload.len()));
                let key = BlockKey::from_bytes(block.key);
                let header = BlockHeader::decode(&header).ok();
                let header =
                    header.filter(|header| header.is_consistent() && header.verify(&key, &payload));
                let header = header.ok_or(Damaged("a block does not match its header"))?;
                self.summary.blocks += 1;
                Ok(Item::Block(Box::new(block), header, payload))
            }
            (Record::End { missed_blocks }, Some(_)) if payload.is_empty() => {
                self.summary.missed_blocks = missed_blocks;
                self.is_ended = true;
                Ok(Item::End)
            }
            _ => Err(Damaged("a record is out of place")),
        }
    }
}
