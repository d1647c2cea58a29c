//! Verifies the blocks in another node's response to a read.

use bytes::Bytes;
use ultrakv_actors::LeasedBlock;
use ultrakv_cache::{BlockAddress, BlockHeader};

use super::fetch::CODECS;
use super::message::{BlockReadResponse, Found, Pieces, ShardMark, unpack_found};

/// A node's verified result for each requested block.
pub(super) struct VerifiedResponse {
    pub(super) results: Vec<BlockResult>,
    pub(super) incarnations: Vec<ShardMark>,
}

pub(super) enum BlockResult {
    Block(LeasedBlock),
    Absent,
    /// The block's bytes do not match its key, and never will, whichever node sends them.
    Corrupt,
    Later,
    Unsure,
}

/// Verifies every block against its key. If the response is malformed, all blocks are `Unsure`.
pub(super) fn check(
    header: &BlockReadResponse,
    payload: &Bytes,
    addresses: &[BlockAddress],
) -> VerifiedResponse {
    let unsure = || addresses.iter().map(|_| BlockResult::Unsure).collect();
    let mut pieces = Pieces::new(payload);
    let results = unpack_found(&header.found, addresses.len()).and_then(|found| {
        let results = found.iter().zip(addresses).map(|(found, address)| {
            Ok(match found {
                Found::Absent => BlockResult::Absent,
                Found::Later => BlockResult::Later,
                Found::Unsure => BlockResult::Unsure,
                Found::Here(header, ttl_ms) => {
                    let bytes = pieces.next(header.payload_bytes)?;
                    verify_block(header, *ttl_ms, bytes, address)
                }
            })
        });
        results.collect::<Result<Vec<_>, _>>()
    });
    let is_whole = pieces.end().is_ok();
    VerifiedResponse {
        results: results.ok().filter(|_| is_whole).unwrap_or_else(unsure),
        incarnations: header.incarnations.clone(),
    }
}

fn verify_block(
    header: &BlockHeader,
    ttl_ms: Option<u64>,
    payload: Bytes,
    address: &BlockAddress,
) -> BlockResult {
    if !CODECS.contains(&header.codec.code()) {
        return BlockResult::Unsure;
    }
    if !header.is_consistent() || !header.verify(&address.key, &payload) {
        return BlockResult::Corrupt;
    }
    BlockResult::Block(LeasedBlock {
        header: *header,
        payload,
        ttl_ms,
    })
}
