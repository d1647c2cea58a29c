//! A process's memory use and activity counters for one device. They are kept in a file in the control folder, where tests and
//! other processes read them.

#![expect(unsafe_code, reason = "maps a file, and reads a clock")]

use std::fs::{self, File};
use std::path::{Path, PathBuf};

use memmap2::MmapMut;

use crate::wide;

/// The test driver's usage counters; the file has a little-endian `u64` for each.
#[derive(Clone, Copy)]
pub(crate) enum Count {
    /// The bytes of the context and its allocations; 0 without a context.
    Memory,
    Calls,
    Kernels,
    Uploaded,
    Downloaded,
    /// Bytes uploaded or downloaded through memory from `cuMemHostAlloc`. `Pageable` counts those through pageable memory.
    Staged,
    Pageable,
    /// Contiguous copies over the bus. A batch has one for each of its elements, and a pitched copy is one.
    Pieces,
    SmallPieces,
    /// The CPU time of the calls. Most of it is work that a GPU would do, so measurements subtract it.
    CpuNanoseconds,
}

const BYTES: u64 = 10 * 8;

pub(crate) fn thread_cpu_nanoseconds() -> u64 {
    let mut time = libc::timespec {
        tv_sec: 0,
        tv_nsec: 0,
    };
    // SAFETY: it writes only to `time`.
    unsafe { libc::clock_gettime(libc::CLOCK_THREAD_CPUTIME_ID, &raw mut time) };
    time.tv_sec.unsigned_abs() * 1_000_000_000 + time.tv_nsec.unsigned_abs()
}

pub(crate) struct Ledger {
    counts: Option<MmapMut>,
    folder: Option<PathBuf>,
    prefix: String,
}

impl Ledger {
    pub(crate) fn new(folder: Option<PathBuf>, device: u8) -> Self {
        let prefix = format!("counts-{device}-");
        let map = |folder: &PathBuf| {
            let file =
                File::create_new(folder.join(format!("{prefix}{}", std::process::id()))).ok()?;
            file.set_len(BYTES).ok()?;
            // SAFETY: other processes only read the file.
            unsafe { MmapMut::map_mut(&file) }.ok()
        };
        Self {
            counts: folder.as_ref().and_then(map),
            folder,
            prefix,
        }
    }

    #[expect(clippy::as_conversions, reason = "the variant's position")]
    pub(crate) fn update(&mut self, count: Count, change: impl FnOnce(u64) -> u64) {
        let counts = self.counts.as_mut().map(|map| map.as_chunks_mut().0);
        if let Some(word) = counts.and_then(|counts| counts.get_mut(count as usize)) {
            *word = change(u64::from_le_bytes(*word)).to_le_bytes();
        }
    }

    pub(crate) fn add(&mut self, count: Count, more: usize) {
        self.update(count, |sum| sum + wide(more));
    }

    /// Returns the device memory that all other running processes use.
    pub(crate) fn others_memory(&self) -> u64 {
        let memory = |path: &Path| {
            let process = path.file_name()?.to_str()?.strip_prefix(&self.prefix)?;
            let is_other = process != std::process::id().to_string();
            let runs = Path::new("/proc").join(process).join("exe").exists();
            let bytes = fs::read(path).ok().filter(|_| is_other && runs)?;
            Some(u64::from_le_bytes(*bytes.first_chunk()?))
        };
        let files = self
            .folder
            .iter()
            .flat_map(fs::read_dir)
            .flatten()
            .flatten();
        files.filter_map(|file| memory(&file.path())).sum()
    }
}
