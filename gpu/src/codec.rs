//! Decodes `int8` and `fp8` blocks on the GPU, so that only the encoded bytes cross the bus.

use bytes::Bytes;
use ultrakv_base::{to_u64, to_usize};
use ultrakv_cache::codec::offload::TileMap;
use ultrakv_cache::codec::{Codec, Encoder, RawBlock};
use ultrakv_cache::layout::BlockLayout;

use crate::host::Span;
use crate::step::{Remaining, STEP_BYTES, Step, Tiles};
use crate::worker::Track;
use crate::{DeviceRanges, Gpu, GpuError, TRANSFER_BYTES_MAX};

impl Gpu {
    /// Whether [`Gpu::decode`] supports a payload.
    pub fn decodes(payload: &[u8]) -> bool {
        supported(payload).is_ok()
    }

    /// Uploads a stored payload, frame included, and decodes it into `to`. The result is bit-equal to that of `Decoder::decode`, which
    /// does not verify checksums either.
    ///
    /// # Errors
    /// [`GpuError::Unsupported`] for other codecs than `int8` and `fp8`, `int8` with fewer than 48 coded tokens, tiles that were kept
    /// exactly or exceed [`STEP_BYTES`], and malformed payloads. [`GpuError::Range`] if `to` does not have the decoded length.
    /// [`GpuError::TooLarge`], [`GpuError::OtherGpu`] or [`GpuError::Lost`].
    pub async fn decode(&self, payload: Bytes, to: DeviceRanges) -> Result<(), GpuError> {
        self.decode_all(vec![(payload, to)]).await
    }

    /// As [`Gpu::decode`], for several blocks. Those of one shape share launches.
    ///
    /// # Errors
    /// As [`Gpu::decode`]. Nothing is written unless all blocks are supported.
    pub async fn decode_all(&self, blocks: Vec<(Bytes, DeviceRanges)>) -> Result<(), GpuError> {
        let mut batches = Vec::new();
        for (payload, to) in &blocks {
            add_tiles(&mut batches, payload, to)?;
        }
        let (payloads, targets): (Vec<_>, _) = blocks.into_iter().unzip();
        let steps = batches.into_iter().map(Step::Decode).collect();
        let decoded = self.transfer(Track::Up, steps, targets, payloads);
        decoded.await.map(drop)
    }

    /// Downloads the exact block in `from`, and encodes it on the calling thread.
    ///
    /// # Errors
    /// As [`Gpu::decode`] for the result. Numbers that the codec keeps exactly, such as NaN, are [`GpuError::Unsupported`].
    pub async fn encode(
        &self,
        from: DeviceRanges,
        codec: Codec,
        layout: BlockLayout,
        tokens: u32,
        exact_tokens: u16,
    ) -> Result<Bytes, GpuError> {
        let map = TileMap::new(codec, layout, tokens, exact_tokens).ok_or(GpuError::Unsupported)?;
        check_length(&map, &from)?;
        let plain = self.download(from).await?;
        let mut payload = Vec::new();
        let block = RawBlock {
            exact_tokens,
            ..RawBlock::new(layout, tokens, &plain)
        };
        let encoded = Encoder::default().encode(codec, &block, &mut payload);
        encoded.map_err(|_| GpuError::Unsupported)?;
        supported(&payload).map(|_| payload.into())
    }
}

fn supported(payload: &[u8]) -> Result<TileMap, GpuError> {
    let map = TileMap::of_payload(payload);
    map.filter(|map| map.plain_tile_bytes() <= to_usize(STEP_BYTES))
        .ok_or(GpuError::Unsupported)
}

fn check_length(map: &TileMap, ranges: &DeviceRanges) -> Result<(), GpuError> {
    match ranges.len() {
        len if len != map.frame().plain_bytes => Err(GpuError::Range),
        len if len > TRANSFER_BYTES_MAX => Err(GpuError::TooLarge),
        _ => Ok(()),
    }
}

/// Adds a block's tiles to the last batch, and to new ones when that is full or has another shape.
fn add_tiles(batches: &mut Vec<Tiles>, payload: &[u8], to: &DeviceRanges) -> Result<(), GpuError> {
    let map = supported(payload)?;
    check_length(&map, to)?;
    let frame = map.frame();
    let mut remaining = Remaining::of(to);
    let shape = [
        frame.layout.dtype.code().into(),
        frame.tokens.into(),
        frame.exact_tokens.into(),
        frame.layout.head_size.into(),
    ];
    // At least 8 tokens of 16 numbers are coded, so an encoded tile and its row are smaller than the plain tile.
    let per_step = to_usize(STEP_BYTES) / map.plain_tile_bytes();
    for tile in map.tiles() {
        let is_open = |last: &Tiles| last.shape == shape && last.encoded.len() < per_step;
        if !batches.last().is_some_and(is_open) {
            batches.push(Tiles {
                shape,
                ..Tiles::default()
            });
        }
        let scheme = 2 * u32::from(frame.codec == Codec::Fp8) + u32::from(tile.is_value);
        let (batch, bytes) =
            (batches.last_mut().zip(payload.get(tile.bytes))).ok_or(GpuError::Range)?;
        batch.encoded.push((scheme, Span::of(bytes)));
        batch
            .plain
            .extend(remaining.take(to_u64(map.plain_tile_bytes())));
    }
    Ok(())
}
