//! Verifies the blocks in another node's response to a read.

use bytes::Bytes;
use ultrakv_actors::LeasedBlock;
use ultrakv_cache::{BlockAddress, Checksum};

use super::fetch::CODECS;
use super::message::{BlockReadResponse, Found, MalformedList, Pieces, ShardMark, unpack_found};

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
pub(super) async fn check(
    header: &BlockReadResponse,
    payload: &Bytes,
    addresses: &[BlockAddress],
) -> VerifiedResponse {
    let unsure = |_| addresses.iter().map(|_| BlockResult::Unsure).collect();
    let results = verify_all(header, payload, addresses).await;
    VerifiedResponse {
        results: results.unwrap_or_else(unsure),
        incarnations: header.incarnations.clone(),
    }
}

async fn verify_all(
    header: &BlockReadResponse,
    payload: &Bytes,
    addresses: &[BlockAddress],
) -> Result<Vec<BlockResult>, MalformedList> {
    let mut pieces = Pieces::new(payload);
    let mut results = Vec::with_capacity(addresses.len());
    let found = unpack_found(&header.found, addresses.len())?;
    for (found, address) in found.into_iter().zip(addresses) {
        results.push(match found {
            Found::Absent => BlockResult::Absent,
            Found::Later => BlockResult::Later,
            Found::Unsure => BlockResult::Unsure,
            Found::Here(header, ttl_ms) => {
                let block = LeasedBlock {
                    header,
                    payload: pieces.next(header.payload_bytes)?,
                    ttl_ms,
                };
                verify_block(block, address).await
            }
        });
    }
    pieces.end().map(|()| results)
}

async fn verify_block(block: LeasedBlock, address: &BlockAddress) -> BlockResult {
    if !CODECS.contains(&block.header.codec.code()) {
        return BlockResult::Unsure;
    }
    let mut checksum = block.header.begin_checksum(&address.key);
    for chunk in block.payload.chunks(Checksum::CHUNK_BYTES) {
        checksum.update(chunk);
        tokio::task::consume_budget().await;
    }
    if block.header.is_consistent() && checksum.finish() == block.header.checksum {
        BlockResult::Block(block)
    } else {
        BlockResult::Corrupt
    }
}
