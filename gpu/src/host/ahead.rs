//! Pins the start of an arena in the background, so that no transfer waits for that.

use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;

use ultrakv_base::{to_u64, to_usize};

use super::{ARENAS, Arena, HostArena, PIN_BYTES, PINNED_BYTES, Pin};
use crate::Gpu;
use crate::driver::Context;

/// The progress of pinning one arena, in chunks.
#[derive(Default)]
pub(super) struct Ahead {
    /// The chunks before this one are to be pinned.
    end: usize,
    /// The chunks before this one have been requested.
    next: usize,
    /// Whether a pinning thread has a task for the arena.
    is_running: bool,
}

impl Ahead {
    pub(super) const fn is_wanted(&self) -> bool {
        self.end > 0
    }

    pub(super) fn go_back_to(&mut self, number: usize) {
        self.next = self.next.min(number);
    }
}

/// How much of this process's memory is pinned for GPUs.
#[derive(Clone, Copy, Debug)]
pub struct Pinning {
    /// The bytes that are pinned.
    pub pinned_bytes: u64,
    /// The bytes that have yet to be pinned in the background.
    pub pending_bytes: u64,
}

impl Pinning {
    /// The current amounts.
    pub fn now() -> Self {
        let arenas = Vec::from_iter(ARENAS.lock().values().cloned());
        let mut pending_chunks = 0;
        for arena in arenas {
            let ahead = arena.ahead.lock();
            pending_chunks += ahead.end.saturating_sub(ahead.next);
        }
        Self {
            pinned_bytes: PINNED_BYTES.load(Relaxed),
            pending_bytes: to_u64(pending_chunks * PIN_BYTES),
        }
    }
}

impl HostArena {
    /// Sets how many leading bytes are to be pinned, and has `gpu` pin those that are not. Lower the amount before releasing memory.
    ///
    /// Pinning ends at the first failure, so the owner of the arena repeats this call from time to time.
    pub fn pin_ahead(&self, bytes: u64, gpu: Option<&Gpu>) {
        let mut ahead = self.0.ahead.lock();
        ahead.end = to_usize(bytes)
            .min(self.0.addresses.len())
            .div_ceil(PIN_BYTES);
        if let Some(gpu) = gpu
            && gpu.is_pinned()
            && ahead.next < ahead.end
            && !ahead.is_running
        {
            ahead.is_running = true;
            queue(Arc::clone(&self.0), gpu);
        }
    }
}

/// Each chunk is a task of its own, so that a chunk which a transfer waits for is next.
fn queue(arena: Arc<Arena>, gpu: &Gpu) {
    let Some(pinner) = gpu.pinner() else {
        unreachable!("a GPU without a pinning thread has no pinned memory")
    };
    let gpu = gpu.clone();
    pinner.run(move |context| {
        if pin_next(&arena, &gpu, context) {
            queue(arena, &gpu);
        } else {
            arena.ahead.lock().is_running = false;
        }
    });
}

/// Pins the next chunk, and returns whether to go on.
fn pin_next(arena: &Arena, gpu: &Gpu, context: Option<&Context>) -> bool {
    let ahead = arena.ahead.lock();
    let number = ahead.next;
    if number >= ahead.end {
        return false;
    }
    // Under the lock, so that a release that follows a lower end finds the chunk, and makes it stale.
    let pin = Pin::around(arena.addresses.start + number * PIN_BYTES);
    drop(ahead);
    if let Some(pin) = &pin
        && !pin.is_requested.swap(true, Relaxed)
        && !pin.register(gpu.clone(), context)
    {
        return false;
    }
    let mut ahead = arena.ahead.lock();
    if ahead.next == number {
        ahead.next += 1;
    }
    drop(ahead);
    true
}
