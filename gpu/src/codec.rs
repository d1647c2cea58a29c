//! Encodes and decodes `int8` and `fp8` blocks on the GPU, so that only the encoded bytes cross the bus.

use std::ops::Range;

use bytes::Bytes;
use ultrakv_cache::codec::Codec;
use ultrakv_cache::codec::offload::{Tile, TileMap};
use ultrakv_cache::layout::BlockLayout;

use crate::driver::{narrow, wide};
use crate::memory::Piece;
use crate::step::{Remaining, STEP_BYTES, Step, Tiles};
use crate::worker::Track;
use crate::{Gpu, GpuError, Place, TRANSFER_BYTES_MAX};

/// The size of the kernels' `Row`: offset, scheme and error bound.
const ROW_BYTES: usize = 12;

/// The tiles of one step.
struct Batch {
    tiles: Tiles,
    /// Their bytes in the payload.
    encoded: Range<usize>,
    plain: Vec<Piece>,
}

impl Gpu {
    /// Uploads a stored payload, frame included, and decodes it into `to`. The result is bit-equal to that of `Decoder::decode`, which
    /// does not verify checksums either.
    ///
    /// # Errors
    /// [`GpuError::Unsupported`] for other codecs than `int8` and `fp8`, `int8` with fewer than 48 coded tokens, tiles that were kept
    /// exactly or exceed 2 MiB, and malformed payloads. [`GpuError::Range`] if `to` does not have the decoded length.
    /// [`GpuError::TooLarge`], [`GpuError::OtherGpu`] or [`GpuError::Lost`].
    pub async fn decode(&self, payload: Bytes, to: Place) -> Result<(), GpuError> {
        let map = TileMap::of_payload(&payload).ok_or(GpuError::Unsupported)?;
        let step =
            |batch: Batch| Step::Decode(batch.tiles, payload.slice(batch.encoded), batch.plain);
        let steps = batches(&map, &to)?.into_iter().map(step).collect();
        self.transfer(Track::Up, steps, vec![to], 0).await.map(drop)
    }

    /// Encodes the exact block in `from` and downloads the payload, which is bit-equal to that of `Encoder::encode`.
    ///
    /// # Errors
    /// As [`Gpu::decode`]. Numbers that the codec would keep exactly, such as NaN, are [`GpuError::Unsupported`].
    pub async fn encode(
        &self,
        from: Place,
        codec: Codec,
        layout: BlockLayout,
        tokens: u32,
        exact_tokens: u16,
    ) -> Result<Bytes, GpuError> {
        let map = TileMap::new(codec, layout, tokens, exact_tokens).ok_or(GpuError::Unsupported)?;
        let (mut steps, mut lengths) = (Vec::new(), Vec::new());
        for batch in batches(&map, &from)? {
            lengths.push((batch.tiles.rows.len(), batch.tiles.packed_bytes));
            steps.push(Step::Encode(batch.tiles, batch.plain));
        }
        let bytes = lengths.iter().map(|(_, packed)| packed).sum();
        let output = self.transfer(Track::Down, steps, vec![from], bytes).await?;

        let mut payload = Vec::with_capacity(map.payload_bytes());
        payload.resize(map.frame().head_bytes(), 0);
        let (mut rest, mut error_max) = (output.as_slice(), 0.0_f32);
        for (rows, packed) in lengths {
            let table = rest.split_off(..rows).ok_or(GpuError::Range)?;
            for [.., a, b, c, d] in table.as_chunks::<ROW_BYTES>().0 {
                let error = f32::from_le_bytes([*a, *b, *c, *d]);
                if error < 0.0 {
                    return Err(GpuError::Unsupported);
                }
                error_max = error_max.max(error);
            }
            payload.extend_from_slice(rest.split_off(..packed - rows).ok_or(GpuError::Range)?);
        }
        map.seal(&mut payload, error_max);
        Ok(payload.into())
    }
}

fn batches(map: &TileMap, place: &Place) -> Result<Vec<Batch>, GpuError> {
    let frame = map.frame();
    if place.len() != frame.plain_bytes {
        return Err(GpuError::Range);
    }
    if place.len() > TRANSFER_BYTES_MAX {
        return Err(GpuError::TooLarge);
    }
    // At least 8 tokens of 16 numbers are coded, so an encoded tile and its row are smaller than the plain tile.
    let tile_bytes = map.plain_tile_bytes();
    let per_step = narrow(STEP_BYTES) / tile_bytes;
    if per_step == 0 {
        return Err(GpuError::Unsupported);
    }
    let shape = [
        frame.layout.dtype.code().into(),
        frame.tokens.into(),
        frame.exact_tokens.into(),
        frame.layout.head_size.into(),
    ];
    let word = |number: usize| u32::try_from(number).unwrap_or(u32::MAX);
    let (tiles, mut remaining) = (map.tiles().collect::<Vec<_>>(), Remaining::of(place));
    let batch = |tiles: &[Tile]| {
        let start = tiles.first().map_or(0, |tile| tile.bytes.start);
        let end = tiles.last().map_or(0, |tile| tile.bytes.end);
        let table_bytes = tiles.len() * ROW_BYTES;
        let rows = tiles.iter().flat_map(|tile| {
            let scheme = 2 * u32::from(frame.codec == Codec::Fp8) + u32::from(tile.is_value);
            [word(table_bytes + tile.bytes.start - start), scheme, 0]
        });
        Batch {
            tiles: Tiles {
                count: word(tiles.len()),
                shape,
                rows: rows.flat_map(u32::to_le_bytes).collect(),
                packed_bytes: table_bytes + end - start,
            },
            encoded: start..end,
            plain: remaining.take(wide(tiles.len() * tile_bytes)).collect(),
        }
    };
    Ok(tiles.chunks(per_step).map(batch).collect())
}
