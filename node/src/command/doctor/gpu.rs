//! `ultrakv doctor --gpu`: copies between a host arena and the pages of a second process, as a node does for an engine.

use std::error::Error;
use std::io::{BufRead as _, BufReader, Write as _};
use std::process::{Child, Command, Stdio};
use std::sync::Arc;
use std::time::Duration;

use serde::Serialize;
use ultrakv_actors::clock::Clock;
use ultrakv_actors::device::{Device as _, HostDevice};
use ultrakv_gpu::{DeviceRanges, Gpu, GpuInfo, HANDLE_BYTES, Import, Unavailable};

use crate::args::DoctorArguments;
use crate::exit::{Failure, Status};
use crate::output;

const BYTES: u32 = 64 << 20;
const ROUNDS: u32 = 5;
/// The sizes in KiB of the contiguous pieces in the measured GPU copies: a page with all layers, one layer of an 8B model, and one layer of
/// a 70B model split over eight GPUs.
const PIECES_KIB: [u32; 3] = [2_048, 64, 8];
const SMALL_BYTES: u32 = 8 << 10;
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
        let hint = why.hint();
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
    pinned: bool,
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
    let describe = |it: &Problem| {
        format!(
            "  PROBLEM {}: {}\n    hint: {}",
            it.code, it.detail, it.hint
        )
    };
    let driver = report.driver.as_deref().unwrap_or("driver version unknown");
    let mut lines = vec![format!("UltraKV {}; {driver}", report.version)];
    lines.extend(report.problem.as_ref().map(describe));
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
            lines.push(describe(problem));
            continue;
        }
        let [batches, pinned] = [gpu.batches, gpu.pinned].map(|it| if it { "yes" } else { "no" });
        lines.push(format!(
            "  CUDA IPC: ok; bytes: verified; batched copies: {batches}; pinned memory: {pinned}"
        ));
        lines.push(format!("  {:<24}{:>8}{:>8}", "GB/s", "load", "save"));
        let row = |it: &Rate| format!("  {:<24}{:>8.1}{:>8.1}", it.copy, it.load, it.save);
        lines.extend(gpu.rates.iter().map(row));
    }
    lines
}

async fn examine(info: GpuInfo, report: &mut GpuReport) -> Result<(), Problem> {
    let gpu = Gpu::open(info, 0, true).await?;
    let measured = measure(&gpu, &mut report.rates).await;
    report.batches = gpu.has_batches();
    report.pinned = gpu.is_pinned();
    let hint = match report.exclusive {
        true => EXCLUSIVE_HINT,
        false => IPC_HINT,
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

/// The child process that plays an inference engine in the CUDA IPC check. The process is killed on drop.
struct Engine(Child);

impl Drop for Engine {
    fn drop(&mut self) {
        drop((self.0.kill(), self.0.wait()));
    }
}

async fn measure(gpu: &Gpu, rates: &mut Vec<Rate>) -> Outcome<()> {
    let mut command = Command::new(std::env::current_exe()?);
    command.args(["doctor", "--gpu-engine", &gpu.info().ordinal.to_string()]);
    let mut engine = Engine(
        command
            .stdin(Stdio::piped())
            .stdout(Stdio::piped())
            .spawn()?,
    );
    let (mut input, output) =
        (engine.0.stdin.take().zip(engine.0.stdout.take())).ok_or("no pipes")?;
    let mut replies = BufReader::new(output).lines();
    let mut reply = || -> Outcome<Vec<u8>> {
        let line = replies.next().ok_or("the second process ended")??;
        let reply: Result<Vec<u8>, String> = serde_json::from_str(&line)?;
        Ok(reply.map_err(|error| format!("in the second process: {error}"))?)
    };
    let handle = <[u8; HANDLE_BYTES]>::try_from(reply()?).map_err(|_| "a malformed handle")?;
    let pages = gpu.import(handle).await?;
    let len = u64::from(BYTES);
    let arena = HostDevice::new(64 << 10).open("doctor", len)?;
    let read = || Arc::clone(&arena).read(0, len);

    gpu.download_into(in_pieces(&pages, BYTES)?, arena.lend(0, len)?)
        .await?;
    if read()? != pattern(1) {
        return Err(wrong_bytes("a save"));
    }
    rates.push(Rate::new(
        "the driver's own copy".to_owned(),
        gpu.time_driver(len, ROUNDS).await?,
    ));
    for kib in PIECES_KIB {
        let mut times = [Duration::MAX; 2];
        let clock = Clock::machine();
        let [load, save] = &mut times;
        let span = in_pieces(&pages, kib << 10)?;
        for _ in 0..ROUNDS {
            let watch = clock.stopwatch();
            gpu.download_into(span.clone(), arena.lend(0, len)?).await?;
            *save = watch.elapsed().min(*save);
            let watch = clock.stopwatch();
            gpu.upload(vec![read()?], span.clone()).await?;
            *load = watch.elapsed().min(*load);
        }
        rates.push(Rate::new(format!("pieces of {kib} KiB"), times));
    }
    gpu.download_into(in_pieces(&pages, BYTES)?, arena.lend(0, len)?)
        .await?;
    if read()? != pattern(1) {
        return Err(wrong_bytes("saves and loads in pieces"));
    }
    arena.write(0, &pattern(2))?;
    gpu.upload(vec![read()?], in_pieces(&pages, SMALL_BYTES)?)
        .await?;
    writeln!(input)?;
    if reply()? != [u8::from(true)] {
        return Err(wrong_bytes("a load"));
    }
    Ok(())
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

/// Plays the engine of the CUDA IPC check: exports GPU pages, prints their handle, and verifies their contents after a line on stdin.
pub(super) async fn run_mock_engine(ordinal: u32) -> Result<(), Failure> {
    let reply =
        |reply: Result<Vec<u8>, String>| output::data(&serde_json::json!(reply).to_string());
    let play = async || -> Outcome<Vec<u8>> {
        let info = ultrakv_gpu::discover()?
            .into_iter()
            .find(|it| it.ordinal == ordinal);
        let gpu = Gpu::open(info.ok_or(Unavailable::NoDevice)?, 0, true).await?;
        let (pages, handle) = gpu.export(BYTES.into()).await?;
        gpu.upload(vec![pattern(1).into()], in_pieces(&pages, BYTES)?)
            .await?;
        reply(Ok(handle.to_vec())).map_err(|_| "cannot print the handle")?;
        std::io::stdin().read_line(&mut String::new())?;
        let is_intact = gpu.download(in_pieces(&pages, SMALL_BYTES)?).await? == pattern(2);
        Ok(vec![u8::from(is_intact)])
    };
    reply(play().await.map_err(|error| error.to_string()))
}
