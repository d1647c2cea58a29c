//! Host memory that copies read and write. Arenas are pinned chunk by chunk, in the background or else at first use, so that a GPU or
//! a network card reaches them directly.
//!
//! A pinned chunk keeps its physical pages. Once its arena has returned some of those to the kernel, a GPU would go on using the
//! old ones, so the chunk is *stale*: its copies are staged until those in flight have ended and it is unpinned.

#![expect(unsafe_code, reason = "a GPU copies between addresses")]

mod ahead;

use std::any::Any;
use std::collections::BTreeMap;
use std::fmt;
use std::mem::ManuallyDrop;
use std::ops::Range;
use std::ptr;
use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;
use std::sync::atomic::{AtomicBool, AtomicU64};
use std::time::Duration;

use parking_lot::Mutex;
use tokio::sync::SetOnce;
use ultrakv_base::to_u64;

use self::ahead::Ahead;
pub use self::ahead::Pinning;
use crate::Fallback;
use crate::Gpu;
use crate::driver::Context;
use crate::rectangle::Row;
use crate::step::Copies;
use crate::worker::Shared;

/// Arenas are pinned in chunks of this size.
pub(crate) const PIN_BYTES: usize = ultrakv_cache::CHUNK_BYTES;
/// How long a transfer waits for its memory to be pinned. It is staged after that.
const PIN_TIMEOUT: Duration = Duration::from_secs(5);

/// The registered arenas, by start address. Pinning applies to the whole process.
static ARENAS: Mutex<BTreeMap<usize, Arc<Arena>>> = Mutex::new(BTreeMap::new());

/// The bytes that GPUs have pinned.
static PINNED_BYTES: AtomicU64 = AtomicU64::new(0);

/// Host memory that a download from the GPU fills.
pub trait Target: Send + 'static {
    /// The target's parts, in order.
    fn parts(&mut self) -> Vec<&mut [u8]>;
}

impl Target for Vec<u8> {
    fn parts(&mut self) -> Vec<&mut [u8]> {
        vec![self.as_mut_slice()]
    }
}

impl Target for Box<dyn AsMut<[u8]> + Send> {
    fn parts(&mut self) -> Vec<&mut [u8]> {
        vec![(**self).as_mut()]
    }
}

impl<T: Target> Target for Vec<T> {
    fn parts(&mut self) -> Vec<&mut [u8]> {
        self.iter_mut().flat_map(Target::parts).collect()
    }
}

/// A range of a job's host memory. The job keeps it valid and does not access it until its last step has ended.
#[derive(Clone, Copy)]
pub(crate) struct Span {
    address: usize,
    pub(crate) len: usize,
}

impl Span {
    pub(crate) fn of(bytes: &[u8]) -> Self {
        let address = bytes.as_ptr().expose_provenance();
        let len = bytes.len();
        Self { address, len }
    }

    pub(crate) fn of_mut(bytes: &mut [u8]) -> Self {
        let address = bytes.as_mut_ptr().expose_provenance();
        let len = bytes.len();
        Self { address, len }
    }

    /// Splits off and returns the first `len` bytes of the host range, or all of it if it is shorter.
    pub(crate) fn split_front(&mut self, len: usize) -> Self {
        let address = self.address;
        let len = len.min(self.len);
        self.address = address + len;
        self.len -= len;
        Self { address, len }
    }

    pub(crate) fn read(self, to: &mut [u8]) {
        let from = ptr::with_exposed_provenance::<u8>(self.address);
        // SAFETY: the job keeps the span valid, and `to` is other memory.
        unsafe { from.copy_to_nonoverlapping(to.as_mut_ptr(), self.len.min(to.len())) };
    }

    /// Copies `from` into a span that [`Self::of_mut`] made.
    pub(crate) fn write(self, from: &[u8]) {
        let to = ptr::with_exposed_provenance_mut::<u8>(self.address);
        // SAFETY: the job has the span to itself, and `from` is other memory.
        unsafe { to.copy_from_nonoverlapping(from.as_ptr(), self.len.min(from.len())) };
    }
}

type MayPin = Box<dyn Fn(Range<usize>) -> bool + Send + Sync>;

struct Arena {
    addresses: Range<usize>,
    may_pin: MayPin,
    /// Pinned chunks by number; `None` for a stale chunk.
    chunks: Mutex<BTreeMap<usize, Option<Arc<Pin>>>>,
    /// Locked before `chunks`.
    ahead: Mutex<Ahead>,
}

impl Arena {
    /// Marks the pinned chunks at these offsets stale.
    fn make_stale(&self, offsets: &Range<usize>) {
        let mut chunks = self.chunks.lock();
        let touched = chunks.range_mut(offsets.start / PIN_BYTES..offsets.end.div_ceil(PIN_BYTES));
        let pins: Vec<_> = touched.filter_map(|(_, pin)| pin.take()).collect();
        // Dropping a pin can take the lock.
        drop(chunks);
        drop(pins);
    }

    /// Lets a chunk that is no longer pinned be pinned again.
    fn forget(&self, number: usize) {
        self.chunks.lock().remove(&number);
        self.ahead.lock().go_back_to(number);
    }
}

/// A memory mapping that GPUs may pin for as long as this value exists.
pub struct HostArena(Arc<Arena>);

impl HostArena {
    /// Registers a page-aligned host mapping that GPUs may pin. `may_pin` is called before a range of offsets is pinned, which makes all of
    /// it resident. That closure must own the mapping, and is dropped after the last chunk is unpinned.
    pub fn new(
        addresses: Range<usize>,
        may_pin: impl Fn(Range<usize>) -> bool + Send + Sync + 'static,
    ) -> Self {
        let arena = Arc::new(Arena {
            addresses,
            may_pin: Box::new(may_pin),
            chunks: Mutex::default(),
            ahead: Mutex::default(),
        });
        ARENAS
            .lock()
            .insert(arena.addresses.start, Arc::clone(&arena));
        Self(arena)
    }

    /// Whether a device has asked to pin a part of the mapping, and still may use it.
    #[must_use]
    pub fn is_pinned(&self) -> bool {
        !self.0.chunks.lock().is_empty()
    }

    /// Marks the pinned chunks at these offsets stale. Call it after their pages were returned to the kernel, and before they are reused.
    pub fn released(&self, offsets: Range<usize>) {
        self.0.make_stale(&offsets);
    }
}

impl Drop for HostArena {
    fn drop(&mut self) {
        ARENAS.lock().remove(&self.0.addresses.start);
        self.pin_ahead(0, None);
        self.released(0..self.0.addresses.len());
    }
}

impl fmt::Debug for HostArena {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_tuple("HostArena").field(&self.0.addresses).finish()
    }
}

/// A chunk of a [`HostArena`], for a device other than a GPU. Its registrations last while this value or the arena holds it.
pub struct HostChunk(Arc<Pin>);

impl HostChunk {
    /// Returns the chunk that contains an address; `None` if it is in no arena, is stale, or may not be pinned.
    #[must_use]
    pub fn around(address: usize) -> Option<Self> {
        Pin::around(address).map(Self)
    }

    /// The chunk's addresses.
    #[must_use]
    pub fn addresses(&self) -> Range<usize> {
        self.0.addresses.clone()
    }

    /// Returns the chunk's first registration of type `T` that `is_wanted` accepts.
    pub fn registration<T: Any + Send + Sync>(
        &self,
        is_wanted: impl Fn(&T) -> bool,
    ) -> Option<Arc<T>> {
        let registrations = self.0.registrations.lock();
        let typed = registrations.iter().map(|it| Arc::clone(it).downcast());
        typed.flatten().find(|it: &Arc<T>| is_wanted(it))
    }

    /// Keeps a device's registration until the chunk is unpinned.
    pub fn keep(&self, registration: Arc<dyn Any + Send + Sync>) {
        self.0.registrations.lock().push(registration);
    }
}

/// A chunk that stays pinned while its arena or a copy holds it.
pub(crate) struct Pin {
    /// Declared first, so that they end before the mapping does.
    registrations: Mutex<Vec<Arc<dyn Any + Send + Sync>>>,
    arena: Arc<Arena>,
    number: usize,
    addresses: Range<usize>,
    /// Whether a GPU has been asked to pin the chunk.
    is_requested: AtomicBool,
    /// The GPU whose context pinned the chunk for all GPUs; `None` if the driver refused.
    pinned_by: SetOnce<Option<Gpu>>,
}

impl Pin {
    /// Returns the pin of the chunk that contains a host address; `None` if the chunk is in no arena, is stale, or may not be pinned.
    fn around(address: usize) -> Option<Arc<Self>> {
        let arena = Arc::clone(ARENAS.lock().range(..=address).next_back()?.1);
        let Range { start, end } = arena.addresses;
        let number = (address < end).then_some((address - start) / PIN_BYTES)?;
        let mut chunks = arena.chunks.lock();
        if let Some(known) = chunks.get(&number) {
            return known.clone();
        }
        let offsets = number * PIN_BYTES..(end - start).min((number + 1) * PIN_BYTES);
        let pin = (arena.may_pin)(offsets.clone()).then(|| Self {
            registrations: Mutex::default(),
            arena: Arc::clone(&arena),
            number,
            addresses: start + offsets.start..start + offsets.end,
            is_requested: AtomicBool::new(false),
            pinned_by: SetOnce::new(),
        });
        let pin = Arc::new(pin?);
        chunks.insert(number, Some(Arc::clone(&pin)));
        Some(pin)
    }

    /// Pins the chunk for all GPUs, and returns whether it did. A chunk is requested only once.
    fn register(&self, gpu: Gpu, context: Option<&Context>) -> bool {
        // Pinning a stale chunk would bring its released pages back.
        let is_stale = matches!(self.arena.chunks.lock().get(&self.number), Some(None));
        let is_pinned = !is_stale && self.try_pin(&gpu, context);
        drop(self.pinned_by.set(is_pinned.then_some(gpu)));
        is_pinned
    }

    fn try_pin(&self, gpu: &Gpu, context: Option<&Context>) -> bool {
        let shared = gpu.shared();
        // A pin's page tables may lie in the memory of every GPU. Those of a few transfer buffers do not matter.
        let is_in_pool = self.arena.ahead.lock().is_wanted();
        if is_in_pool && let Some(full) = Shared::any_full() {
            full.fall_back(
                Fallback::LowMemory,
                "too little of its memory is free to pin more host memory".to_owned(),
            );
            // A later request tries again.
            let offset = self.number * PIN_BYTES;
            self.arena.make_stale(&(offset..offset + 1));
            return false;
        }
        let reason = match context.map(|it| it.pin(&self.addresses)) {
            Some(Ok(())) => {
                PINNED_BYTES.fetch_add(to_u64(self.addresses.len()), Relaxed);
                return true;
            }
            Some(Err(failure)) => failure.to_string(),
            None => "the pinning thread has no context".to_owned(),
        };
        shared.is_pinned.store(false, Relaxed);
        shared.fall_back(Fallback::Pinning, reason);
        false
    }
}

impl Drop for Pin {
    fn drop(&mut self) {
        let number = self.number;
        let addresses = self.addresses.clone();
        let gpu = std::mem::take(&mut self.pinned_by).into_inner().flatten();
        let Some(pinner) = gpu.as_ref().and_then(Gpu::pinner) else {
            self.arena.forget(number);
            return;
        };
        // If the driver fails, the chunk stays stale and its addresses are never mapped anew.
        let arena = ManuallyDrop::new(Arc::clone(&self.arena));
        pinner.run(move |context| {
            if context.is_some_and(|it| it.unpin(addresses.start).is_ok()) {
                PINNED_BYTES.fetch_sub(to_u64(addresses.len()), Relaxed);
                ManuallyDrop::into_inner(arena).forget(number);
            }
        });
    }
}

/// Has the chunks of a transfer's memory pinned, and waits for them. The GPU runs other transfers meanwhile.
pub(crate) async fn pin(spans: &[Span], gpu: &Gpu) {
    if gpu.loss().is_some() {
        return;
    }
    let Some(pinner) = gpu.pinner() else {
        return;
    };
    let mut pending = Vec::new();
    let mut chunk = 0..0;
    for mut span in spans.iter().copied() {
        while span.len > 0 {
            if !chunk.contains(&span.address) {
                let Some(pin) = Pin::around(span.address) else {
                    break;
                };
                chunk = pin.addresses.clone();
                if !pin.is_requested.swap(true, Relaxed) {
                    let pin = Arc::clone(&pin);
                    let gpu = gpu.clone();
                    pinner.run(move |context| _ = pin.register(gpu, context));
                }
                if !pin.pinned_by.initialized() {
                    pending.push(pin);
                }
            }
            span.split_front(chunk.end - span.address);
        }
    }
    let pinned = async {
        for pin in pending {
            pin.pinned_by.wait().await;
        }
    };
    let _staged = tokio::time::timeout(PIN_TIMEOUT, pinned).await;
}

/// Takes the parts that lie in pinned memory out of `copies`, and adds the pins to hold while they run to `pins`.
pub(crate) fn take_pinned(copies: &mut Copies, pins: &mut Vec<Arc<Pin>>) -> Vec<Row> {
    let mut rows = Vec::with_capacity(copies.len());
    for (mut span, mut device) in std::mem::take(copies) {
        while span.len > 0 {
            if !pins
                .last()
                .is_some_and(|pin| pin.addresses.contains(&span.address))
            {
                pins.extend(Pin::around(span.address));
            }
            let Some(pin) = pins
                .last()
                .filter(|pin| pin.addresses.contains(&span.address))
            else {
                copies.push((span, device));
                break;
            };
            // One copy must not span two pinned ranges.
            let part = span.split_front(pin.addresses.end - span.address);
            let piece = device.split_front(to_u64(part.len));
            if matches!(pin.pinned_by.get(), Some(Some(_))) {
                rows.push(Row {
                    host: to_u64(part.address),
                    host_range: pin.addresses.start,
                    device: piece,
                });
            } else {
                copies.push((part, piece));
            }
        }
    }
    rows
}
