//! The benchmark that `tests/show/benchmarks/gpu-speed` evaluates. On the test driver it runs on a tiny block and reports no results.

use std::time::Instant;

use ultrakv_cache::codec::offload::TileMap;
use ultrakv_cache::codec::{Codec, Decoder, Frame, RawBlock};
use ultrakv_cache::layout::Dtype;

use super::codecs::{layout, numbers, on_cpu};
use super::raw::Raw;
use super::{Driver, assert_holds, assert_same, filled, is_real, open, print_line, run};

const TOKENS: u32 = 256;
const PIECE_BYTES: usize = 16 << 10;

/// Returns the throughput of the fastest round, in bytes per second.
#[expect(clippy::disallowed_methods, reason = "a benchmark")]
async fn rate(bytes: usize, work: impl AsyncFn()) -> f64 {
    let mut seconds = f64::MAX;
    for _ in 0..if is_real() { 10 } else { 1 } {
        let started = Instant::now();
        work().await;
        seconds = seconds.min(started.elapsed().as_secs_f64());
    }
    f64::from(u32::try_from(bytes).unwrap()) / seconds
}

/// Returns the throughput of queued device work; `bytes` counts both reads and writes.
async fn device_rate(raw: &Raw, bytes: usize, queue: impl Fn()) -> f64 {
    let work = async || {
        queue();
        raw.wait();
    };
    rate(bytes, work).await
}

fn report(name: &str, rate: f64, baseline: &str, baseline_rate: f64) {
    if is_real() {
        let (gigabytes, share) = (rate / 1e9, 100.0 * rate / baseline_rate);
        print_line(&format!(
            "{name}: {gigabytes:.1} GB/s, {share:.0} % of {baseline}"
        ));
    }
}

#[test]
fn benchmark() {
    run(Driver::Either, async || {
        let (layers, heads, dims) = if is_real() { (256, 8, 128) } else { (1, 1, 32) };
        let layout = layout(Dtype::Bf16, layers, heads, dims);
        let block = numbers(layout, TOKENS, 0x83ff, 0x3c00);
        let (raw, len) = (Raw::new(), block.len());
        let (plain, other) = (raw.allocate(&block), raw.allocate(&block));
        let copy = device_rate(&raw, 2 * len, || raw.copy(plain, other, len)).await;

        let offsets = (0..len)
            .step_by(PIECE_BYTES)
            .map(|at| u64::try_from(at).unwrap());
        let moves = offsets.clone().zip(offsets.rev());
        let moves = moves
            .flat_map(|(from, to)| [plain + from, other + to, PIECE_BYTES.try_into().unwrap()]);
        let table = raw.allocate(&moves.flat_map(u64::to_le_bytes).collect::<Vec<_>>());
        let grid = [(len / PIECE_BYTES).try_into().unwrap(), 1];
        let gather = device_rate(&raw, 2 * len, || {
            raw.launch(c"move_pieces", grid, &mut [table])
        })
        .await;
        assert_same(&raw.read(other, PIECE_BYTES), &block[len - PIECE_BYTES..]);
        report("gather", gather, "a device copy", copy);

        for codec in [Codec::Int8, Codec::Fp8] {
            decoding(
                &raw,
                codec,
                &RawBlock::new(layout, TOKENS, &block),
                other,
                copy,
            )
            .await;
        }

        let pinned = device_rate(&raw, len, raw.pinned_copy(other, len)).await;
        let gpu = open(len.try_into().unwrap()).await;
        let ranges = filled(&gpu, &block).await;
        let upload = async || {
            gpu.upload(vec![block.clone()], ranges.clone())
                .await
                .unwrap()
        };
        report("upload", rate(len, upload).await, "a pinned copy", pinned);
        assert_holds(&gpu, &ranges, &block).await;
        if !is_real() {
            print_line("the benchmark was skipped: it needs a real GPU");
        }
    });
}

async fn decoding(raw: &Raw, codec: Codec, block: &RawBlock<'_>, other: u64, copy: f64) {
    let (payload, mut decoded) = (on_cpu(codec, block), block.plain.to_vec());
    let frame = Frame::parse(&payload).unwrap();
    Decoder::default()
        .decode(&frame, &payload, &mut decoded)
        .unwrap();

    let map = TileMap::of_payload(&payload).unwrap();
    let (tiles, first_scheme) = (map.tiles().count(), if codec == Codec::Fp8 { 2 } else { 0 });
    let rows = map.tiles().flat_map(|tile| {
        [
            tiles * 8 + tile.bytes.start,
            first_scheme + usize::from(tile.is_value),
        ]
    });
    let mut packed: Vec<u8> = rows
        .flat_map(|word| u32::try_from(word).unwrap().to_le_bytes())
        .collect();
    packed.extend_from_slice(&payload);
    let (packed, dims) = (raw.allocate(&packed), block.layout.head_size);
    let (tiles, slices) = (tiles.try_into().unwrap(), TOKENS * u32::from(dims) / 2048);
    let arguments = [
        packed,
        other,
        Dtype::Bf16.code().into(),
        TOKENS.into(),
        0,
        dims.into(),
    ];
    let queue = || raw.launch(c"decode", [tiles, slices], &mut { arguments });
    let rate = device_rate(raw, decoded.len() + payload.len(), queue).await;
    report(&format!("{codec} decode"), rate, "a device copy", copy);
    assert_same(&raw.read(other, decoded.len()), &decoded);
}
