//! `ultrakv doctor --gpu`: copies between a host arena and the pages of a second process, as a node does for an engine.

mod engine;

use std::error::Error;
use std::sync::Arc;
use std::time::Duration;

use serde::Serialize;
use ultrakv_actors::clock::Clock;
use ultrakv_actors::device::{Device as _, HostDevice, Memory};
use ultrakv_base::errors;
use ultrakv_gpu::Fallback;
use ultrakv_gpu::{DeviceRanges, Gpu, GpuInfo, Import, Unavailable};

pub(super) use self::engine::run_mock_engine;
use self::engine::{Engine, Sharing};
use crate::args::DoctorArguments;
use crate::exit::{Failure, Status};
use crate::output;

const BYTES: u32 = 64 << 20;
const ROUNDS: u32 = 5;
/// The sizes in KiB of the contiguous pieces in the measured GPU copies: a page with all layers, one layer of an 8B model, and one layer of
/// a 70B model split over eight GPUs.
const PIECES_KIB: [u32; 3] = [2_048, 64, 8];
const SMALL_BYTES: u32 = 8 << 10;
/// The layers of the pages that are copied as rows, as beside NIXL.
const LAYERS: u32 = 64;
const IPC_HINT: &str =
    "see docs/gpu.md for what CUDA IPC needs; the connector works without it, more slowly";
const EXCLUSIVE_HINT: &str = "in exclusive-process mode a second process needs MPS; the connector works without it, more slowly";

type Outcome<T> = Result<T, Box<dyn Error>>;

#[derive(Serialize)]
struct Report {
    version: &'static str,
    driver: Option<String>,
    problem: Option<Problem>,
    gpus: Vec<GpuReport>,
}

#[derive(Serialize)]
struct Problem {
    code: &'static str,
    detail: String,
    hint: &'static str,
}

impl From<Unavailable> for Problem {
    fn from(why: Unavailable) -> Self {
        let code = why.code();
        let detail = why.to_string();
        let hint = errors::hint(why.code());
        Self { code, detail, hint }
    }
}

#[derive(Default, Serialize)]
struct GpuReport {
    ordinal: u32,
    name: String,
    total_bytes: u64,
    exclusive: bool,
    batches: bool,
    pitched_copies: bool,
    pinned: bool,
    descriptors: bool,
    /// The slower paths that the GPU needs.
    warnings: Vec<Problem>,
    rates: Vec<Rate>,
    problem: Option<Problem>,
}

/// The measured load and save throughput of one kind of GPU copy, in GB/s.
#[derive(Serialize)]
struct Rate {
    copy: String,
    load: f64,
    save: f64,
}

impl Rate {
    fn new(copy: String, times: [Duration; 2]) -> Self {
        let [load, save] = times.map(|time| f64::from(BYTES) / time.as_secs_f64() / 1e9);
        Self { copy, load, save }
    }
}

pub(super) async fn run(arguments: &DoctorArguments) -> Result<(), Failure> {
    let driver = std::fs::read_to_string("/proc/driver/nvidia/version").ok();
    let mut report = Report {
        version: env!("CARGO_PKG_VERSION"),
        driver: driver.and_then(|text| text.lines().next().map(str::to_owned)),
        problem: None,
        gpus: Vec::new(),
    };
    let found = ultrakv_gpu::discover().map_err(|why| report.problem = Some(why.into()));
    for info in found.unwrap_or_default() {
        let mut gpu = GpuReport {
            ordinal: info.ordinal,
            name: info.name.clone(),
            total_bytes: info.total_bytes,
            exclusive: ultrakv_gpu::is_exclusive(&info),
            ..GpuReport::default()
        };
        gpu.problem = examine(info, &mut gpu).await.err();
        report.gpus.push(gpu);
    }
    let format = arguments.json.or(arguments.reach.output);
    output::result(format, &report, || output::data(&lines(&report).join("\n")))?;
    if report.problem.is_some() || report.gpus.iter().any(|gpu| gpu.problem.is_some()) {
        return Err(Failure::reported(Status::Unhealthy));
    }
    Ok(())
}

fn lines(report: &Report) -> Vec<String> {
    let describe = |label: &str, it: &Problem| {
        format!(
            "  {label} {}: {}\n    hint: {}",
            it.code, it.detail, it.hint
        )
    };
    let driver = report.driver.as_deref().unwrap_or("driver version unknown");
    let mut lines = vec![format!("UltraKV {}; {driver}", report.version)];
    lines.extend(report.problem.as_ref().map(|it| describe("PROBLEM", it)));
    for gpu in &report.gpus {
        let mode = if gpu.exclusive {
            "exclusive"
        } else {
            "default"
        };
        lines.push(format!(
            "\nGPU {}: {}, {} MiB, {mode} compute mode",
            gpu.ordinal,
            gpu.name,
            gpu.total_bytes >> 20
        ));
        if let Some(problem) = &gpu.problem {
            lines.push(describe("PROBLEM", problem));
            continue;
        }
        let [batches, pitched, pinned, descriptors] =
            [gpu.batches, gpu.pitched_copies, gpu.pinned, gpu.descriptors]
                .map(|it| if it { "yes" } else { "no" });
        lines.push(format!(
            "  CUDA IPC: ok; bytes: verified; batched copies: {batches}; pinned memory: {pinned}"
        ));
        lines.push(format!(
            "  file descriptors: {descriptors}; pitched copies: {pitched}"
        ));
        lines.extend(gpu.warnings.iter().map(|it| describe("WARNING", it)));
        lines.push(format!("  {:<24}{:>8}{:>8}", "GB/s", "load", "save"));
        let row = |it: &Rate| format!("  {:<24}{:>8.1}{:>8.1}", it.copy, it.load, it.save);
        lines.extend(gpu.rates.iter().map(row));
    }
    lines
}

async fn examine(info: GpuInfo, report: &mut GpuReport) -> Result<(), Problem> {
    let gpu = Gpu::open(info, 0, true).await?;
    let measured = try_both(&gpu, report).await;
    report.batches = gpu.has_batches();
    report.pinned = gpu.is_pinned();
    let mut fallbacks = gpu.fallbacks();
    report.pitched_copies = fallbacks
        .iter()
        .all(|(feature, _)| *feature != Fallback::PitchedCopies);
    // `try_both` has reported that one, whichever process it came from.
    fallbacks.retain(|(feature, _)| *feature != Fallback::Descriptors);
    report.warnings.extend(
        fallbacks
            .into_iter()
            .map(|(feature, detail)| warning(feature, detail)),
    );
    let hint = if report.exclusive {
        EXCLUSIVE_HINT
    } else {
        IPC_HINT
    };
    measured.map_err(|error| match error.downcast::<Unavailable>() {
        Ok(why) => Problem::from(*why),
        Err(error) => Problem {
            code: "gpu_ipc_unavailable",
            detail: error.to_string(),
            hint,
        },
    })
}

/// Unlike missing CUDA IPC, this makes the GPU unsafe to use.
fn wrong_bytes(copy: &str) -> Box<dyn Error> {
    Unavailable::SelfTestFailed(format!("{copy} gave wrong bytes")).into()
}

fn warning(feature: Fallback, detail: String) -> Problem {
    Problem {
        code: feature.code(),
        detail,
        hint: errors::hint(feature.code()),
    }
}

/// Tries both ways of sharing pages. Without descriptors, an engine can still use handles.
async fn try_both(gpu: &Gpu, report: &mut GpuReport) -> Outcome<()> {
    let arena = HostDevice::new(64 << 10).open("doctor", BYTES.into())?;
    match exchange(gpu, &arena, Sharing::Descriptor, None).await {
        Ok(()) => report.descriptors = true,
        Err(error) if error.is::<Unavailable>() => return Err(error),
        Err(error) => report
            .warnings
            .push(warning(Fallback::Descriptors, error.to_string())),
    }
    exchange(gpu, &arena, Sharing::Handle, Some(&mut report.rates)).await
}

/// Saves a second process's pages and loads others into them, and verifies both. With `rates`, it measures copies in between.
async fn exchange(
    gpu: &Gpu,
    arena: &Arc<dyn Memory>,
    sharing: Sharing,
    rates: Option<&mut Vec<Rate>>,
) -> Outcome<()> {
    let (mut engine, pages) = Engine::start(gpu, sharing).await?;
    let len = u64::from(BYTES);
    let read = || Arc::clone(arena).read(0, len);
    gpu.download_into(in_pieces(&pages, BYTES)?, arena.lend(0, len)?)
        .await?;
    if read()? != pattern(1) {
        return Err(wrong_bytes("a save"));
    }
    if let Some(rates) = rates {
        measure(gpu, arena, &pages, rates).await?;
        gpu.download_into(in_pieces(&pages, BYTES)?, arena.lend(0, len)?)
            .await?;
        if read()? != pattern(1) {
            return Err(wrong_bytes("saves and loads in pieces"));
        }
    }
    arena.write(0, &pattern(2))?;
    gpu.upload(vec![read()?], in_pieces(&pages, SMALL_BYTES)?)
        .await?;
    if !engine.has_second_pattern()? {
        return Err(wrong_bytes("a load"));
    }
    Ok(())
}

async fn measure(
    gpu: &Gpu,
    arena: &Arc<dyn Memory>,
    pages: &Import,
    rates: &mut Vec<Rate>,
) -> Outcome<()> {
    let len = u64::from(BYTES);
    rates.push(Rate::new(
        "the driver's own copy".to_owned(),
        gpu.time_driver(len, ROUNDS).await?,
    ));
    let mut copies = Vec::new();
    for kib in PIECES_KIB {
        copies.push((format!("pieces of {kib} KiB"), in_pieces(pages, kib << 10)?));
    }
    copies.push((
        format!("rows of {} KiB", SMALL_BYTES >> 10),
        in_rows(pages)?,
    ));
    let clock = Clock::machine();
    for (name, span) in copies {
        let mut load = Duration::MAX;
        let mut save = Duration::MAX;
        for _ in 0..ROUNDS {
            let watch = clock.stopwatch();
            gpu.download_into(span.clone(), arena.lend(0, len)?).await?;
            save = watch.elapsed().min(save);
            let watch = clock.stopwatch();
            gpu.upload(vec![Arc::clone(arena).read(0, len)?], span.clone())
                .await?;
            load = watch.elapsed().min(load);
        }
        rates.push(Rate::new(name, [load, save]));
    }
    Ok(())
}

/// Returns ranges that cover all the imported memory as pages with one small piece in each layer.
fn in_rows(pages: &Import) -> Outcome<DeviceRanges> {
    let layer_bytes = BYTES / LAYERS;
    let mut span = DeviceRanges::new();
    for page in 0..layer_bytes / SMALL_BYTES {
        for layer in 0..LAYERS {
            span.push(
                pages,
                (layer * layer_bytes + page * SMALL_BYTES).into(),
                SMALL_BYTES.into(),
            )?;
        }
    }
    Ok(span)
}

/// Returns ranges that cover all the imported pages in pieces of `piece` bytes, in reverse order so that they are not merged.
fn in_pieces(pages: &Import, piece: u32) -> Outcome<DeviceRanges> {
    let mut span = DeviceRanges::new();
    for number in (0..BYTES / piece).rev() {
        span.push(pages, (number * piece).into(), piece.into())?;
    }
    Ok(span)
}

/// Bytes that differ for each seed, and between any two pieces.
fn pattern(seed: u8) -> Vec<u8> {
    let mut bytes = Vec::new();
    for number in 0..BYTES >> 10 {
        bytes.extend(number.to_le_bytes());
        bytes.resize(bytes.len() + 1_020, seed);
    }
    bytes
}
