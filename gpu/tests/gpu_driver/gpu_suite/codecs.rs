//! The codec kernels against the CPU's codecs, bit for bit.

use bytes::Bytes;
use ultrakv_cache::codec::{Codec, Decoder, Encoder, Frame, RawBlock};
use ultrakv_cache::layout::{BlockKind, BlockLayout, Dtype};
use ultrakv_gpu::{Gpu, GpuError};

use super::{Driver, MIB, assert_holds, assert_same, filled, noise, open, run, scattered};

pub(super) const fn layout(
    dtype: Dtype,
    layers: u16,
    kv_heads: u16,
    head_size: u16,
) -> BlockLayout {
    BlockLayout {
        kind: BlockKind::Kv,
        dtype,
        layers,
        kv_heads,
        head_size,
    }
}

/// Returns a block of random numbers: each has the bits `set`, and random ones within `random`.
pub(super) fn numbers(layout: BlockLayout, tokens: u32, random: u32, set: u32) -> Bytes {
    let width = usize::try_from(layout.dtype.bytes()).unwrap();
    let [random, set] = [random, set].map(u32::to_le_bytes);
    let mut bytes = noise(tokens.into(), layout.payload_bytes(tokens).unwrap()).to_vec();
    for (at, byte) in bytes.iter_mut().enumerate() {
        *byte = *byte & random[at % width] | set[at % width];
    }
    bytes.into()
}

pub(super) fn on_cpu(codec: Codec, block: &RawBlock<'_>) -> Bytes {
    let mut payload = Vec::new();
    Encoder::default()
        .encode(codec, block, &mut payload)
        .unwrap();
    payload.into()
}

async fn compare(gpu: &Gpu, codec: Codec, block: RawBlock<'_>, piece: u64) {
    let RawBlock {
        layout,
        tokens,
        exact_tokens,
        plain,
        ..
    } = block;
    println!(
        "{codec} {layout:?} {tokens} {exact_tokens} {:02x?}",
        &plain[..8]
    );
    let (payload, mut decoded) = (on_cpu(codec, &block), vec![0; plain.len()]);
    let frame = Frame::parse(&payload).unwrap();
    Decoder::default()
        .decode(&frame, &payload, &mut decoded)
        .unwrap();

    let ranges = scattered(gpu, frame.plain_bytes, piece).await;
    gpu.upload(vec![plain.to_vec().into()], ranges.clone())
        .await
        .unwrap();
    let encoded = gpu.encode(ranges.clone(), codec, layout, tokens, exact_tokens);
    assert_same(&encoded.await.unwrap(), &payload);
    gpu.upload(vec![noise(1, ranges.len())], ranges.clone())
        .await
        .unwrap();
    gpu.decode(payload, ranges.clone()).await.unwrap();
    assert_holds(gpu, &ranges, &decoded).await;
}

#[test]
fn every_type_and_magnitude_equals_the_cpu() {
    run(Driver::Either, async || {
        let gpu = open(MIB).await;
        // For each type: ordinary, of very different sizes, all negative and nearly equal, huge, tiny, and zeros of both signs.
        let bf16 = [
            (0x83ff, 0x3c00),
            (0x9fff, 0x2000),
            (0x3, 0xc140),
            (0x81ff, 0x7000),
            (0x8fff, 0),
            (0x8000, 0),
        ];
        let f16 = [
            (0x8fff, 0x3000),
            (0xbfff, 0),
            (0x3, 0xc900),
            (0x83ff, 0x7800),
            (0x81ff, 0),
            (0x8000, 0),
        ];
        let widen = |(random, set): (u32, u32)| {
            (
                random << 16 | if random == 0x8000 { 0 } else { 0xffff },
                set << 16,
            )
        };
        for (dtype, patterns) in [
            (Dtype::Bf16, bf16),
            (Dtype::F16, f16),
            (Dtype::F32, bf16.map(widen)),
        ] {
            for (random, set) in patterns {
                let layout = layout(dtype, 1, 2, 18);
                let plain = numbers(layout, 50, random, set);
                for codec in [Codec::Int8, Codec::Fp8] {
                    compare(&gpu, codec, RawBlock::new(layout, 50, &plain), MIB).await;
                }
            }
        }
    });
}

#[test]
fn every_shape_equals_the_cpu_in_scattered_pages() {
    run(Driver::Either, async || {
        let gpu = open(8 * MIB).await;
        let both = [Codec::Int8, Codec::Fp8].as_slice();
        let latent = BlockLayout {
            kind: BlockKind::Latent,
            ..layout(Dtype::Bf16, 2, 1, 144)
        };
        let shapes = [
            (layout(Dtype::Bf16, 3, 2, 16), 52, 4, both),
            // Three uneven segments.
            (layout(Dtype::Bf16, 1, 1, 32), 263, 1, both),
            (latent, 48, 0, both),
            (layout(Dtype::Bf16, 2, 2, 64), 8, 0, &[Codec::Fp8]),
            (layout(Dtype::Bf16, 1, 1, 256), 176, 168, &[Codec::Fp8]),
        ];
        for (layout, tokens, exact_tokens, codecs) in shapes {
            let plain = numbers(layout, tokens, 0x83ff, 0x3c00);
            for codec in codecs {
                let block = RawBlock {
                    exact_tokens,
                    ..RawBlock::new(layout, tokens, &plain)
                };
                let piece = if exact_tokens > 4 { 100_000 } else { 250 };
                compare(&gpu, *codec, block, piece).await;
            }
        }
    });
}

#[test]
fn blocks_of_several_shapes_and_codecs_are_decoded_together() {
    run(Driver::Either, async || {
        let (gpu, mut blocks, mut expected) = (open(MIB).await, Vec::new(), Vec::new());
        for (codec, tokens) in [
            (Codec::Int8, 48),
            (Codec::Fp8, 48),
            (Codec::Fp8, 9),
            (Codec::Int8, 48),
        ] {
            let layout = layout(Dtype::Bf16, 2, 1, 16);
            let mut plain = numbers(layout, tokens, 0x83ff, 0x3c00).to_vec();
            let payload = on_cpu(codec, &RawBlock::new(layout, tokens, &plain));
            let frame = Frame::parse(&payload).unwrap();
            Decoder::default()
                .decode(&frame, &payload, &mut plain)
                .unwrap();
            let ranges = scattered(&gpu, frame.plain_bytes, 250).await;
            expected.push((ranges.clone(), plain));
            blocks.push((payload, ranges));
        }
        gpu.decode_all(blocks).await.unwrap();
        for (ranges, plain) in expected {
            assert_holds(&gpu, &ranges, &plain).await;
        }
    });
}

#[test]
fn unsupported_blocks_are_refused_before_anything_is_written() {
    run(Driver::Either, async || {
        let gpu = open(MIB).await;
        for (dtype, odd) in [
            (Dtype::Bf16, 0x7fc0_u16),
            (Dtype::Bf16, 0x7e00),
            (Dtype::F16, 0xfc00),
        ] {
            let layout = layout(dtype, 1, 2, 16);
            let mut plain = numbers(layout, 48, 0x83ff, 0x3c00).to_vec();
            let good = on_cpu(Codec::Int8, &RawBlock::new(layout, 48, &plain));
            let short = RawBlock {
                exact_tokens: 1,
                ..RawBlock::new(layout, 48, &plain)
            };
            let mut payloads = vec![
                on_cpu(Codec::Int8, &short),
                on_cpu(Codec::Int4, &short),
                good.slice(..good.len() - 1),
                noise(1, 99),
            ];
            // The first tile's tag, and its unit.
            for at in [60, 61] {
                let mut damaged = good.to_vec();
                damaged[at] = 250;
                payloads.push(damaged.into());
            }
            plain[2000..2002].copy_from_slice(&odd.to_le_bytes());
            payloads.push(on_cpu(Codec::Fp8, &RawBlock::new(layout, 48, &plain)));

            let ranges = filled(&gpu, &plain.clone().into()).await;
            for payload in payloads {
                assert_eq!(
                    gpu.decode(payload, ranges.clone()).await,
                    Err(GpuError::Unsupported)
                );
            }
            for codec in Codec::ALL {
                assert_eq!(
                    gpu.encode(ranges.clone(), codec, layout, 48, 0).await,
                    Err(GpuError::Unsupported)
                );
            }
            assert_holds(&gpu, &ranges, &plain).await;
            let small = filled(&gpu, &noise(1, 9)).await;
            assert_eq!(gpu.decode(good, small).await, Err(GpuError::Range));
        }
    });
}
