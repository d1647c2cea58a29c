//! Sends leased blocks over HTTP without copying them, after one pass that checks them.

use std::collections::VecDeque;
use std::pin::Pin;
use std::task::{Context, Poll};

use axum::body::{Bytes, HttpBody};
use hyper::body::{Frame, SizeHint};
use ultrakv_actors::BlockLease;
use ultrakv_base::to_u64;
use ultrakv_cache::{BlockKey, Checksum};

/// Verifies a block's checksum against its key; a mismatch counts as a miss. `visit` sees each chunk in the same pass over memory.
pub(crate) async fn verify(
    key: &BlockKey,
    block: &BlockLease,
    mut visit: impl FnMut(&[u8]),
) -> bool {
    let add = |chunk: &[u8], checksum: &mut Checksum| {
        visit(chunk);
        checksum.update(chunk);
    };
    verify_with(key, block, add).await
}

/// As [`verify`], with a function that adds each chunk to the checksum.
pub(crate) async fn verify_with(
    key: &BlockKey,
    block: &BlockLease,
    mut add: impl FnMut(&[u8], &mut Checksum),
) -> bool {
    let mut checksum = block.header.begin_checksum(key);
    for extent in &block.extents {
        for chunk in extent.chunks(Checksum::CHUNK_BYTES) {
            add(chunk, &mut checksum);
            tokio::task::consume_budget().await;
        }
    }
    let is_intact = checksum.finish() == block.header.checksum;
    if !is_intact {
        metrics::counter!("ultrakv_blocks_corrupt_total").increment(1);
        tracing::error!(
            code = "block_damaged",
            ?key,
            "block checksum mismatch; treating the block as missing"
        );
    }
    is_intact
}

/// Returns the block if it is intact, with the XXH3-64 of its payload for HTTP clients.
pub(super) async fn checked(
    key: &BlockKey,
    block: Option<BlockLease>,
) -> Option<(BlockLease, u64)> {
    let block = block?;
    let mut plain = Checksum::default();
    let is_intact = verify(key, &block, |chunk| plain.update(chunk)).await;
    is_intact.then(|| (block, plain.finish()))
}

/// A response body of known length that consists of several buffers, which are sent without copying.
#[derive(Default)]
pub(super) struct Pieces {
    pieces: VecDeque<Bytes>,
    left_bytes: u64,
}

impl Pieces {
    pub(super) fn push(&mut self, piece: Bytes) {
        let bytes = to_u64(piece.len());
        self.left_bytes = self.left_bytes.saturating_add(bytes);
        self.pieces.push_back(piece);
    }
}

impl HttpBody for Pieces {
    type Data = Bytes;
    type Error = !;

    fn poll_frame(
        mut self: Pin<&mut Self>,
        _context: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, !>>> {
        let Some(piece) = self.pieces.pop_front() else {
            return Poll::Ready(None);
        };
        let bytes = to_u64(piece.len());
        self.left_bytes = self.left_bytes.saturating_sub(bytes);
        Poll::Ready(Some(Ok(Frame::data(piece))))
    }

    fn is_end_stream(&self) -> bool {
        self.pieces.is_empty()
    }

    fn size_hint(&self) -> SizeHint {
        SizeHint::with_exact(self.left_bytes)
    }
}
