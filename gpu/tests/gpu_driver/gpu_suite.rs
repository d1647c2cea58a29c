//! Runs each test in a process of its own, since a process loads one driver and keeps its failures.

mod codecs;
mod faults;
mod ipc;
mod raw;
mod speed;
mod start;
mod transfers;

use std::io::Write;
use std::os::unix::fs::symlink;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::sync::LazyLock;
use std::{env, fs};

use bytes::Bytes;
use ultrakv_gpu::{DeviceRanges, Gpu, Unavailable, discover};

const CONTROL: &str = "ULTRAKV_TEST_GPU_CONTROL";
/// The environment variable that is set in the child process that runs a test's body.
const ISOLATED: &str = "ULTRAKV_GPU_TEST_ISOLATED";

/// The test driver's library, which is built on first use.
static TEST_DRIVER: LazyLock<PathBuf> = LazyLock::new(|| {
    let script = concat!(env!("CARGO_MANIFEST_DIR"), "/../tests/gpu/driver");
    let output = Command::new(script).output().unwrap();
    let errors = String::from_utf8_lossy(&output.stderr);
    assert!(output.status.success(), "{errors}");
    PathBuf::from(String::from_utf8(output.stdout).unwrap().trim_end())
});
const MIB: u64 = 1 << 20;

#[derive(Clone, Copy)]
enum Driver {
    /// The real CUDA driver if `tests/gpu/run` found a GPU, and otherwise the test driver.
    Either,
    Test,
    /// The test driver with this `ULTRAKV_TEST_GPUS`.
    TestWith(&'static str),
    /// A library that has none of CUDA's functions.
    Empty,
    Absent,
}

fn is_real() -> bool {
    env::var("ULTRAKV_GPU_DRIVER").is_ok_and(|driver| driver == "real")
}

/// Prints past the test harness, which hides the output of tests that pass.
fn print_line(line: &str) {
    writeln!(std::io::stderr(), "gpu: {line}").unwrap();
}

/// A command that runs only the test in which `closure` is defined.
fn same_test<F>(_closure: &F) -> (&'static str, Command) {
    let (_, path) = std::any::type_name::<F>().split_once("::").unwrap();
    let name = path.trim_end_matches("::{{closure}}");
    let mut command = Command::new(env::current_exe().unwrap());
    command.args(["--exact", name, "--nocapture"]);
    (name, command)
}

fn run(driver: Driver, body: impl AsyncFnOnce()) {
    if env::var_os(ISOLATED).is_some() {
        let mut runtime = tokio::runtime::Builder::new_current_thread();
        return runtime.enable_time().build().unwrap().block_on(body());
    }
    let (name, mut command) = same_test(&body);
    let folder = tempfile::tempdir().unwrap();
    if !is_real() {
        select(driver, folder.path(), &mut command);
    } else if !matches!(driver, Driver::Either) {
        return print_line(&format!("skipped on a real GPU: {name}"));
    }
    command.env(ISOLATED, "1").env(CONTROL, folder.path());
    let output = command.output().unwrap();
    let [stdout, stderr] =
        [&output.stdout, &output.stderr].map(|text| String::from_utf8_lossy(text));
    assert!(
        output.status.success() && stdout.contains(" 1 passed"),
        "{stdout}{stderr}"
    );
    stderr
        .lines()
        .filter_map(|line| line.strip_prefix("gpu: "))
        .for_each(print_line);
}

fn select(driver: Driver, folder: &Path, command: &mut Command) {
    command.env("LD_LIBRARY_PATH", folder);
    let library = match driver {
        Driver::Absent => return,
        Driver::Empty => {
            let maps = fs::read_to_string("/proc/self/maps").unwrap();
            let libc = maps
                .split_whitespace()
                .find(|word| word.contains("/libc.so"));
            PathBuf::from(libc.unwrap())
        }
        _ => TEST_DRIVER.clone(),
    };
    if let Driver::TestWith(devices) = driver {
        command.env("ULTRAKV_TEST_GPUS", devices);
    }
    assert!(library.exists(), "{} was not built", library.display());
    symlink(library, folder.join("libcuda.so")).unwrap();
}

/// A file in the test driver's control folder.
fn control(name: &str) -> PathBuf {
    Path::new(&env::var_os(CONTROL).unwrap()).join(name)
}

fn inject(fault: &str) {
    fs::write(control(fault), "").unwrap();
}

async fn try_open(ordinal: usize, budget: u64) -> Result<Gpu, Unavailable> {
    Gpu::open(discover()?.remove(ordinal), budget, true).await
}

async fn open(budget: u64) -> Gpu {
    try_open(0, budget).await.unwrap()
}

fn noise(seed: u64, len: u64) -> Bytes {
    let mut state = seed.wrapping_mul(0x9e37_79b9_7f4a_7c15) | 1;
    let mut bytes = vec![0; len.next_multiple_of(8).try_into().unwrap()];
    for word in bytes.as_chunks_mut().0 {
        state ^= state << 13;
        state ^= state >> 7;
        state ^= state << 17;
        *word = state.to_le_bytes();
    }
    bytes.truncate(len.try_into().unwrap());
    bytes.into()
}

/// Allocates `len` bytes of device memory in pieces of `piece` bytes, which are not adjacent unless they are whole pages.
async fn scattered(gpu: &Gpu, len: u64, piece: u64) -> DeviceRanges {
    let mut ranges = DeviceRanges::new();
    while ranges.len() < len {
        let buffer = gpu.allocate(piece.min(len - ranges.len())).await.unwrap();
        ranges.append(buffer.place()).unwrap();
    }
    ranges
}

async fn filled(gpu: &Gpu, bytes: &Bytes) -> DeviceRanges {
    let len = bytes.len().try_into().unwrap();
    let ranges = gpu.allocate(len).await.unwrap().place();
    gpu.upload(vec![bytes.clone()], ranges.clone())
        .await
        .unwrap();
    ranges
}

async fn assert_holds(gpu: &Gpu, ranges: &DeviceRanges, expected: &[u8]) {
    let found = gpu.download(ranges.clone()).await.unwrap();
    assert_same(&found, expected);
}

#[track_caller]
fn assert_same(found: &[u8], expected: &[u8]) {
    if found != expected {
        let at = found.iter().zip(expected).position(|(a, b)| a != b);
        panic!(
            "{} bytes for {}, first difference at {at:?}",
            found.len(),
            expected.len()
        );
    }
}

/// Starts an operation and stops waiting for it.
async fn abandon(operation: impl Future) {
    tokio::select! {
        biased;
        _ = operation => {}
        () = std::future::ready(()) => {}
    }
}
