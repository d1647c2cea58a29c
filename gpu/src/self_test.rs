//! The test that a GPU passes before it is used: each kind of copy, and each kernel against the CPU. Also the baseline of its speed.

use std::error::Error;
use std::time::{Duration, Instant};

use bytes::Bytes;
use ultrakv_base::{to_u64, to_usize};
use ultrakv_cache::codec::{Codec, Decoder, Encoder, Frame, RawBlock};
use ultrakv_cache::layout::{BlockKind, BlockLayout, Dtype};

use crate::driver::{Context, Failure};
use crate::step::Move;
use crate::{DeviceRanges, Gpu, GpuError, HostArena, Import};

type Outcome = Result<(), Box<dyn Error + Send + Sync>>;

const LAYOUT: BlockLayout = BlockLayout {
    kind: BlockKind::Kv,
    dtype: Dtype::Bf16,
    layers: 1,
    kv_heads: 1,
    head_size: 16,
};
const TOKENS: u32 = 48;
/// The size of the self-test's block, in bytes.
const BLOCK_BYTES: u64 = 3072;
/// The number of pieces in the self-test's scattered copy: enough for it to use the gather and scatter kernel.
const PIECES: u64 = 16;

pub(crate) async fn run(gpu: &Gpu) -> Outcome {
    // Outside the pool, whose budget may be 0.
    let start = gpu
        .call(|_, context| context.allocate(3 * BLOCK_BYTES))
        .await?;
    let memory = Import::new(gpu.clone(), start..start + 3 * BLOCK_BYTES, None);
    // Numbers of both signs from 1/128 to 2.
    let numbers = (0..BLOCK_BYTES / 2).flat_map(|index| {
        let [_, low, high, ..] = (index * index * 0x9e37_79b9).to_le_bytes();
        [low, high & 0x83 | 0x3c]
    });
    let block: Bytes = numbers.collect();
    copies(gpu, &memory, &block).await?;
    copies_from_an_arena(gpu, &memory, &block).await?;
    for codec in [Codec::Int8, Codec::Fp8] {
        codecs(gpu, range(&memory, 0, BLOCK_BYTES)?, codec, &block).await?;
    }
    Ok(())
}

fn range(memory: &Import, offset: u64, len: u64) -> Result<DeviceRanges, GpuError> {
    let mut ranges = DeviceRanges::new();
    ranges.push(memory, offset, len).map(|()| ranges)
}

fn compare(operation: &str, found: &[u8], expected: &[u8]) -> Outcome {
    if found == expected {
        return Ok(());
    }
    Err(format!("{operation} gave wrong bytes").into())
}

async fn copies(gpu: &Gpu, memory: &Import, block: &Bytes) -> Outcome {
    let whole = range(memory, 0, memory.len())?;
    let front = range(memory, 0, BLOCK_BYTES)?;
    let mut expected = block.repeat(3);
    gpu.upload(vec![block.clone(); 3], whole.clone()).await?;
    compare("a copy", &gpu.download(whole.clone()).await?, &expected)?;

    // Pieces with gaps between them, every second one unaligned.
    let mut pieces = DeviceRanges::new();
    let len = BLOCK_BYTES / PIECES;
    for (index, part) in block.chunks(to_usize(len)).enumerate() {
        let offset = BLOCK_BYTES + to_u64(index) * (len + 32) + to_u64(index % 2) + 16;
        pieces.push(memory, offset, len)?;
        expected.splice(
            to_usize(offset)..to_usize(offset + len),
            part.iter().copied(),
        );
    }
    gpu.copy(front, pieces.clone()).await?;
    compare("scatter", &gpu.download(whole).await?, &expected)?;
    compare("gather", &gpu.download(pieces).await?, block)
}

/// Loads use registered memory, which a driver treats differently from its own. Pieces at a constant distance make a pitched copy, and
/// the same pieces backwards a batch.
async fn copies_from_an_arena(gpu: &Gpu, memory: &Import, block: &Bytes) -> Outcome {
    let (_arena, source) = in_arena(block);
    let len = BLOCK_BYTES / PIECES;
    let forwards = Vec::from_iter((0..PIECES).map(|index| index * 2 * len));
    let backwards = Vec::from_iter(forwards.iter().rev().map(|offset| offset + len));
    for (operation, offsets) in [("a pitched copy", forwards), ("a batch", backwards)] {
        let mut pieces = DeviceRanges::new();
        for offset in &offsets {
            pieces.push(memory, *offset, len)?;
        }
        gpu.upload(vec![source.clone()], pieces.clone()).await?;
        let whole = gpu.download(range(memory, 0, memory.len())?).await?;
        let found = offsets
            .iter()
            .map(|offset| whole.slice(to_usize(*offset)..to_usize(offset + len)));
        compare(operation, &Vec::from_iter(found).concat(), block)?;
        compare(operation, &gpu.download(pieces).await?, block)?;
    }
    Ok(())
}

/// Copies bytes to memory that a GPU may pin while the arena exists.
fn in_arena(bytes: &[u8]) -> (HostArena, Bytes) {
    // The largest page size of a supported system.
    const PAGE_BYTES: usize = 64 << 10;
    let mut memory = vec![0; 2 * PAGE_BYTES];
    let start = memory.as_ptr().align_offset(PAGE_BYTES);
    let page = &mut memory[start..];
    page[..bytes.len()].copy_from_slice(bytes);
    let page = Bytes::from_owner(memory).slice(start..start + PAGE_BYTES);
    let address = page.as_ptr().addr();
    let source = page.slice(..bytes.len());
    let may_pin = move |_| {
        let _owned = &page;
        true
    };
    (
        HostArena::new(address..address + PAGE_BYTES, may_pin),
        source,
    )
}

async fn codecs(gpu: &Gpu, ranges: DeviceRanges, codec: Codec, block: &Bytes) -> Outcome {
    let mut payload = Vec::new();
    let mut decoded = vec![0; block.len()];
    Encoder::default().encode(codec, &RawBlock::new(LAYOUT, TOKENS, block), &mut payload)?;
    Decoder::default().decode(&Frame::parse(&payload)?, &payload, &mut decoded)?;

    gpu.upload(vec![block.clone()], ranges.clone()).await?;
    gpu.decode(payload.into(), ranges.clone()).await?;
    let found = gpu.download(ranges).await?;
    compare(&format!("{codec} decoding"), &found, &decoded)
}

#[expect(clippy::disallowed_methods, reason = "times a real device")]
pub(crate) fn time_driver(
    context: &mut Context,
    len: u64,
    rounds: u32,
) -> Result<[Duration; 2], Failure> {
    let stream = context.stream()?;
    let to = context.allocate(len)?;
    let mut slot = context.slot(stream, to_usize(len), true)?;
    let from = slot.lend(&(0..to_usize(len)))?;
    let mut time = |copy: Move| {
        (0..rounds).try_fold(Duration::MAX, |best, _| {
            let began = Instant::now();
            context.copy(stream, &[copy])?;
            slot.record()?;
            while !slot.is_done()? {
                std::thread::yield_now();
            }
            Ok::<_, Failure>(best.min(began.elapsed()))
        })
    };
    let upload = Move { from, to, len };
    Ok([time(upload)?, time(upload.reversed())?])
}
