//! The block requests and responses between nodes. Keys, block headers and outcomes are packed, and block bytes are the payload.
//!
//! Decoding is total: malformed input gives an error, never a panic.

#![warn(clippy::indexing_slicing)]

use std::fmt;

use bytes::Bytes;
use serde::de::{Error, Visitor};
use serde::{Deserialize, Deserializer, Serialize, Serializer};
use ultrakv_actors::{BlockPut, BootId, DomainTag};
use ultrakv_base::DebugUnwrap as _;
use ultrakv_cache::{BlockAddress, BlockHeader, BlockKey, HEADER_BYTES, Pin};
use ultrakv_wire::NodeId;

use super::loads::Load;

/// The limit on blocks per frame, whatever the sender requests. At 150 bytes each, a header stays under 256 KiB.
pub(super) const NAMES_MAX: usize = 1_024;
/// Bytes of a key and its run.
const ADDRESS_BYTES: usize = 64;
/// Bytes of one block's record in a read response: state, header and TTL.
const FOUND_BYTES: usize = 1 + HEADER_BYTES + 8;
/// Bytes of one block's record in a write request: key, run, parent flag, parent, depth, header, pin and TTL.
const PUT_RECORD_BYTES: usize = ADDRESS_BYTES + 1 + 32 + 4 + HEADER_BYTES + 1 + 8;

/// A byte string that is serialized as MessagePack binary, not as an array.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(super) struct Packed(pub(super) Vec<u8>);

impl Serialize for Packed {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        serializer.serialize_bytes(&self.0)
    }
}

impl<'de> Deserialize<'de> for Packed {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        struct Bytes;
        impl Visitor<'_> for Bytes {
            type Value = Vec<u8>;

            fn expecting(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
                formatter.write_str("bytes")
            }

            fn visit_bytes<E: Error>(self, bytes: &[u8]) -> Result<Vec<u8>, E> {
                Ok(bytes.to_vec())
            }
        }
        deserializer.deserialize_bytes(Bytes).map(Self)
    }
}

/// A packed list is malformed.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[error("a list of blocks cannot be read")]
pub(super) struct MalformedList;

/// A request to read blocks.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub(super) struct BlockReadRequest {
    /// The domain of the blocks to read.
    pub(super) domain: DomainTag,
    /// The packed addresses of the blocks to read.
    #[serde(rename = "places")]
    pub(super) addresses: Packed,
    /// The codecs that the reader accepts.
    pub(super) codecs: Vec<u8>,
    /// The limit on the response's block bytes, unless a single block is larger.
    pub(super) bytes_max: u64,
    /// The reader's timeout, in milliseconds.
    pub(super) within_ms: u32,
    /// Whether [`BlockAction::Use`] counts the use, so that this read does not.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub(super) is_counted: bool,
}

/// An incarnation of one of the responder's shards, and the sequence number of its last report before the request.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct ShardMark {
    pub(super) boot: BootId,
    pub(super) sequence: u64,
}

/// The result for each requested block. The payload is the blocks' bytes, concatenated.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub(super) struct BlockReadResponse {
    /// A packed [`Found`] for each requested block.
    pub(super) found: Packed,
    /// The incarnations of the responder's shards.
    #[serde(rename = "lives")]
    pub(super) incarnations: Vec<ShardMark>,
}

/// The result of reading one block.
#[derive(Clone, Copy, Debug, PartialEq)]
pub(super) enum Found {
    /// The node does not have the block.
    Absent,
    /// The block's header and TTL. Its bytes are in the payload.
    Here(BlockHeader, Option<u64>),
    /// The node has the block, but the response is full.
    Later,
    /// No result: the domain is unknown, the reader does not accept the codec, or the shard is busy.
    Unsure,
}

/// A request to store blocks. The payload is their bytes, concatenated.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub(super) struct BlockWriteRequest {
    /// The domain of the blocks to store.
    pub(super) domain: DomainTag,
    /// The encoding that the blocks may be stored in, packed by [`ultrakv_actors::Encoding::pack`]. If it is empty, they are stored
    /// as they arrive.
    pub(super) encoding: Packed,
    /// The packed records that describe the blocks.
    pub(super) blocks: Packed,
    /// Whether to respond only after the directory records are committed.
    pub(super) committed: bool,
    /// The writer's timeout, in milliseconds.
    pub(super) within_ms: u32,
    /// Whether the directory must list the first block.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub(super) listed: bool,
    /// Marks the blocks as copies, and is [`super::deleted::CopyTicket::settled`]. A node of 0.3.0 ignores it.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(super) settled: Option<u64>,
}

/// One [`Code`] for each block that the request carried or named.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub(super) struct CodesResponse {
    pub(super) codes: Packed,
}

/// An operation on blocks at their holder.
#[derive(Clone, Copy, Debug, PartialEq, Serialize, Deserialize)]
pub(super) enum BlockAction {
    /// Removes the blocks.
    Remove,
    /// Sets the blocks' pins: 0 none, 1 soft, 2 hard.
    Pin(u8),
    /// Leases the blocks for this many milliseconds.
    Lease(u32),
    /// Hints that the blocks will be used in this many milliseconds.
    Expect(u64),
    /// Queries which of the blocks the node holds, as a [`ProbeResponse`].
    Probe {
        /// If set, announces that the first of the probed blocks is being stored on the given node.
        stored_at: Option<NodeId>,
        /// The sender's turnover: the bytes offered to it so far, divided by its capacity.
        turnover: f64,
    },
    /// Queries the first block's ancestors, as an [`AncestorsResponse`].
    Ancestors,
    /// Counts one use of the blocks.
    Use,
    /// Counts a hit in an engine's own cache as a use of the blocks.
    EngineHit,
}

/// A block and its nearest ancestors on one node, the block first; empty if the node lacks the block.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub(super) struct AncestorsResponse {
    pub(super) addresses: Packed,
}

/// What a node knows of some consecutive blocks of a chain.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub(super) struct ProbeResponse {
    /// For each block, 1 if the node holds it and otherwise 0.
    pub(super) held: Packed,
    /// The number of children of the last probed block that the node holds.
    pub(super) children: u32,
    /// The probed blocks whose writes were announced to the node: each one's index, and the node that stores it.
    pub(super) announced: Vec<(u16, NodeId)>,
    pub(super) load: Load,
}

/// A request to apply a [`BlockAction`] to blocks.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub(super) struct ActionRequest {
    /// The domain of the blocks that the action applies to.
    pub(super) domain: DomainTag,
    /// The action to apply to the blocks.
    pub(super) act: BlockAction,
    /// The packed addresses of the blocks.
    #[serde(rename = "places")]
    pub(super) addresses: Packed,
    /// The sender's timeout, in milliseconds.
    pub(super) within_ms: u32,
}

/// The result of a write or an action for one block.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Code {
    /// The node does not have the block.
    Absent,
    /// The block was stored, or the action was applied.
    Done,
    /// The block was stored already.
    Known,
    /// The cache declined the block for now.
    NotAdmitted,
    /// The block is larger than the node's whole budget.
    TooLarge,
    /// The block was not stored, because all the node's capacity is in use.
    NoCapacity,
    /// The quota of hard pins is full.
    PinQuota,
    /// The payload does not match the header.
    Malformed,
    /// The shard did not respond, so the outcome is unknown.
    Unsure,
    /// The service has used up its quota on that node, and none of its blocks can be evicted.
    Quota,
    /// The block is a copy, and may have been deleted since it was read.
    Deleted,
}

impl Code {
    /// All result codes, in the order of their wire numbers. Add new ones at the end.
    const ALL: [Self; 11] = [
        Self::Absent,
        Self::Done,
        Self::Known,
        Self::NotAdmitted,
        Self::TooLarge,
        Self::NoCapacity,
        Self::PinQuota,
        Self::Malformed,
        Self::Unsure,
        Self::Quota,
        Self::Deleted,
    ];

    /// Whether the node has the block now.
    pub(super) const fn is_stored(&self) -> bool {
        matches!(self, Self::Done | Self::Known)
    }

    fn number(self) -> u8 {
        let index = Self::ALL.iter().position(|code| *code == self);
        index
            .and_then(|index| u8::try_from(index).ok())
            .debug_unwrap_or(u8::MAX)
    }

    pub(super) fn pack(codes: &[Self]) -> Packed {
        Packed(codes.iter().map(|code| code.number()).collect())
    }

    /// Decodes the codes of a response for `count` blocks.
    pub(super) fn unpack(packed: &Packed, count: usize) -> Result<Vec<Self>, MalformedList> {
        if packed.0.len() != count {
            return Err(MalformedList);
        }
        let codes = packed.0.iter();
        codes
            .map(|number| {
                Self::ALL
                    .get(usize::from(*number))
                    .copied()
                    .ok_or(MalformedList)
            })
            .collect()
    }
}

pub(super) fn pack_addresses<'a>(addresses: impl IntoIterator<Item = &'a BlockAddress>) -> Packed {
    let mut bytes = Vec::new();
    for address in addresses {
        bytes.extend_from_slice(address.key.as_bytes());
        bytes.extend_from_slice(address.run.as_bytes());
    }
    Packed(bytes)
}

pub(super) fn unpack_addresses(packed: &Packed) -> Result<Vec<BlockAddress>, MalformedList> {
    let (addresses, []) = packed.0.as_chunks::<ADDRESS_BYTES>() else {
        return Err(MalformedList);
    };
    if addresses.len() > NAMES_MAX {
        return Err(MalformedList);
    }
    addresses
        .iter()
        .map(|address| Reader(address).address())
        .collect()
}

pub(super) fn pack_found(found: &[Found]) -> Packed {
    let mut bytes = Vec::with_capacity(found.len() * FOUND_BYTES);
    for found in found {
        let (state, header, ttl_ms) = match found {
            Found::Absent => (0, [0; HEADER_BYTES], None),
            Found::Here(header, ttl_ms) => (1, header.encode(), *ttl_ms),
            Found::Later => (2, [0; HEADER_BYTES], None),
            Found::Unsure => (3, [0; HEADER_BYTES], None),
        };
        bytes.push(state);
        bytes.extend_from_slice(&header);
        bytes.extend_from_slice(&ttl_ms.unwrap_or(u64::MAX).to_le_bytes());
    }
    Packed(bytes)
}

pub(super) fn unpack_found(packed: &Packed, count: usize) -> Result<Vec<Found>, MalformedList> {
    let (found, []) = packed.0.as_chunks::<FOUND_BYTES>() else {
        return Err(MalformedList);
    };
    if found.len() != count {
        return Err(MalformedList);
    }
    let read = |bytes: &[u8; FOUND_BYTES]| {
        let mut reader = Reader(bytes);
        match reader.byte()? {
            0 => Ok(Found::Absent),
            1 => Ok(Found::Here(reader.header()?, reader.ttl()?)),
            2 => Ok(Found::Later),
            3 => Ok(Found::Unsure),
            _ => Err(MalformedList),
        }
    };
    found.iter().map(read).collect()
}

pub(super) fn pack_puts<'a>(blocks: impl IntoIterator<Item = &'a BlockPut>) -> Packed {
    let mut bytes = Vec::new();
    for put in blocks {
        bytes.extend_from_slice(put.address.key.as_bytes());
        bytes.extend_from_slice(put.address.run.as_bytes());
        bytes.push(u8::from(put.parent.is_some()));
        let parent = put.parent.unwrap_or(BlockKey::from_bytes([0; 32]));
        bytes.extend_from_slice(parent.as_bytes());
        bytes.extend_from_slice(&put.depth.to_le_bytes());
        bytes.extend_from_slice(&put.header.encode());
        bytes.push(pin_number(put.pin));
        bytes.extend_from_slice(&put.ttl_ms.unwrap_or(u64::MAX).to_le_bytes());
    }
    Packed(bytes)
}

/// Decodes the blocks of a write, without their bytes. Fails unless they cover the payload exactly.
pub(super) fn unpack_puts(
    packed: &Packed,
    mut payload_bytes: u64,
) -> Result<Vec<BlockPut>, MalformedList> {
    let (records, []) = packed.0.as_chunks::<PUT_RECORD_BYTES>() else {
        return Err(MalformedList);
    };
    if records.len() > NAMES_MAX {
        return Err(MalformedList);
    }
    let mut blocks = Vec::with_capacity(records.len());
    for bytes in records {
        let mut reader = Reader(bytes);
        let address = reader.address()?;
        let has_parent = reader.byte()?;
        let parent = reader.key()?;
        let depth = reader.count()?;
        let header = reader.header()?;
        let pin = pin_of(reader.byte()?).ok_or(MalformedList)?;
        payload_bytes = payload_bytes
            .checked_sub(header.payload_bytes)
            .ok_or(MalformedList)?;
        blocks.push(BlockPut {
            address,
            parent: (has_parent == 1).then_some(parent),
            depth,
            header,
            payload: Bytes::new(),
            pin,
            ttl_ms: reader.ttl()?,
        });
    }
    (payload_bytes == 0).then_some(blocks).ok_or(MalformedList)
}

/// Splits a payload into its blocks.
pub(super) struct Pieces<'a> {
    payload: &'a Bytes,
    at: usize,
}

impl<'a> Pieces<'a> {
    pub(super) const fn new(payload: &'a Bytes) -> Self {
        Self { payload, at: 0 }
    }

    /// Returns the next `bytes` bytes, without copying.
    pub(super) fn next(&mut self, bytes: u64) -> Result<Bytes, MalformedList> {
        let length = usize::try_from(bytes).map_err(|_| MalformedList)?;
        let end = self.at.checked_add(length).ok_or(MalformedList)?;
        if end > self.payload.len() {
            return Err(MalformedList);
        }
        let piece = self.payload.slice(self.at..end);
        self.at = end;
        Ok(piece)
    }

    pub(super) const fn end(&self) -> Result<(), MalformedList> {
        if self.at == self.payload.len() {
            Ok(())
        } else {
            Err(MalformedList)
        }
    }
}

pub(super) const fn pin_number(pin: Pin) -> u8 {
    match pin {
        Pin::None => 0,
        Pin::Soft => 1,
        Pin::Hard => 2,
    }
}

pub(super) const fn pin_of(number: u8) -> Option<Pin> {
    match number {
        0 => Some(Pin::None),
        1 => Some(Pin::Soft),
        2 => Some(Pin::Hard),
        _ => None,
    }
}

/// Reads fields from the front of a slice.
struct Reader<'a>(&'a [u8]);

impl Reader<'_> {
    fn take<const N: usize>(&mut self) -> Result<[u8; N], MalformedList> {
        let (field, rest) = self.0.split_first_chunk::<N>().ok_or(MalformedList)?;
        self.0 = rest;
        Ok(*field)
    }

    fn byte(&mut self) -> Result<u8, MalformedList> {
        self.take::<1>().map(|[byte]| byte)
    }

    fn count(&mut self) -> Result<u32, MalformedList> {
        self.take().map(u32::from_le_bytes)
    }

    fn key(&mut self) -> Result<BlockKey, MalformedList> {
        self.take().map(BlockKey::from_bytes)
    }

    fn address(&mut self) -> Result<BlockAddress, MalformedList> {
        Ok(BlockAddress {
            key: self.key()?,
            run: self.key()?,
        })
    }

    fn header(&mut self) -> Result<BlockHeader, MalformedList> {
        let bytes: [u8; HEADER_BYTES] = self.take()?;
        BlockHeader::decode(&bytes).map_err(|_| MalformedList)
    }

    fn ttl(&mut self) -> Result<Option<u64>, MalformedList> {
        let ms = u64::from_le_bytes(self.take()?);
        Ok((ms != u64::MAX).then_some(ms))
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;
    use ultrakv_cache::BlockLayout;

    use super::*;

    fn key(byte: u8) -> BlockKey {
        BlockKey::from_bytes([byte; 32])
    }

    fn put(byte: u8, parent: bool, ttl_ms: Option<u64>) -> BlockPut {
        let address = BlockAddress {
            key: key(byte),
            run: key(byte / 2),
        };
        let payload = Bytes::from(vec![byte; usize::from(byte) + 1]);
        BlockPut {
            address,
            parent: parent.then(|| key(byte.wrapping_sub(1))),
            depth: u32::from(byte) << 20,
            header: BlockHeader::seal(BlockLayout::OPAQUE, 3, &address.key, &payload),
            payload,
            pin: Pin::Soft,
            ttl_ms,
        }
    }

    proptest! {
        #[test]
        fn packed_lists_round_trip(
            blocks in prop::collection::vec((any::<u8>(), any::<bool>(), prop::option::of(0..1_000_000_u64)), 0..20),
            codes in prop::collection::vec(0..Code::ALL.len(), 0..20),
        ) {
            let mut blocks: Vec<_> = blocks.into_iter().map(|(byte, parent, ttl)| put(byte, parent, ttl)).collect();
            let length: usize = blocks.iter_mut().map(|put| std::mem::take(&mut put.payload).len()).sum();
            let again = unpack_puts(&pack_puts(&blocks), length.try_into().unwrap()).unwrap();
            prop_assert_eq!(format!("{blocks:?}"), format!("{again:?}"));
            let addresses: Vec<_> = blocks.iter().map(|put| put.address).collect();
            prop_assert_eq!(unpack_addresses(&pack_addresses(&addresses)), Ok(addresses));
            let found: Vec<_> = blocks.iter().map(|put| Found::Here(put.header, put.ttl_ms))
                .chain([Found::Absent, Found::Later, Found::Unsure]).collect();
            prop_assert_eq!(unpack_found(&pack_found(&found), found.len()), Ok(found));
            let codes: Vec<_> = codes.into_iter().map(|code| Code::ALL[code]).collect();
            prop_assert_eq!(Code::unpack(&Code::pack(&codes), codes.len()), Ok(codes));
        }

        #[test]
        fn noise_is_refused_or_read_and_never_panics(
            bytes in prop::collection::vec(any::<u8>(), 0..600), length in 0..600_u64,
            count in 0..20_usize,
        ) {
            let packed = Packed(bytes);
            let _ = unpack_addresses(&packed);
            if let Ok(found) = unpack_found(&packed, count) {
                prop_assert_eq!(found.len(), count);
            }
            if let Ok(codes) = Code::unpack(&packed, count) {
                prop_assert_eq!(codes.len(), count);
            }
            if let Ok(blocks) = unpack_puts(&packed, length) {
                prop_assert_eq!(blocks.iter().map(|put| put.header.payload_bytes).sum::<u64>(), length);
            }
        }
    }

    #[test]
    fn a_payload_that_is_too_short_or_too_long_is_refused() {
        let block = put(9, true, None);
        let packed = pack_puts([&block]);
        for length in [9, 11, 0] {
            assert!(unpack_puts(&packed, length).is_err());
        }
        let more = pack_addresses(vec![&block.address; NAMES_MAX + 1]);
        assert_eq!(unpack_addresses(&more), Err(MalformedList));
    }
}
