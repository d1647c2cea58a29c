//! The handle to an open GPU.

use std::ops::Range;
use std::os::fd::OwnedFd;
use std::path::Path;
use std::sync::atomic::Ordering::Relaxed;
use std::sync::{Arc, mpsc};
use std::time::Duration;

use bytes::Bytes;
use parking_lot::Mutex;
use tokio::sync::{OwnedSemaphorePermit, Semaphore, oneshot};
use ultrakv_base::to_usize;

use crate::Fallback;
use crate::NearCores;
use crate::driver::{Context, Failure};
use crate::host::{self, Span, Target};
use crate::pinner::Pinner;
use crate::pool::Taken;
use crate::step::{self, Step};
use crate::transfer_queue::Job;
use crate::worker::{self, Command, Shared, Track};
use crate::{
    Buffer, DeviceRanges, GpuError, GpuInfo, HANDLE_BYTES, IMPORTS_MAX, Import, Unavailable,
};

/// The most bytes of one download from the GPU, or of a block to encode or decode.
pub const TRANSFER_BYTES_MAX: u64 = 1 << 30;
/// Most operations that are queued or running. Further callers wait.
const QUEUE_MAX: usize = 256;
/// How long the driver may take to create a context and compile the kernels.
const START_LIMIT: Duration = Duration::from_secs(120);
const STALL_LIMIT: Duration = Duration::from_secs(30);
/// The stall limit is counted in this many separate waits, so that a pause of the whole process uses up only one.
const STALL_TICKS: u32 = 30;

/// A handle to the thread that drives one GPU. The thread ends, and frees the GPU's memory, when the last handle, [`Buffer`],
/// [`Import`] and [`DeviceRanges`] is dropped.
///
/// Operations that are in flight together run in any order. Dropping a future is safe, but its work may still run. All of them need
/// a Tokio runtime with timers.
#[derive(Clone, Debug)]
pub struct Gpu(Arc<Handle>);

#[derive(Debug)]
struct Handle {
    shared: Arc<Shared>,
    /// The command channel to the GPU's thread. It needs no bound of its own: each command is an operation or closes an import,
    /// and the two semaphores limit those.
    commands: mpsc::Sender<Command>,
    /// None if the settings forbid pinning.
    pinner: Option<Pinner>,
    queue: Arc<Semaphore>,
    imports: Arc<Semaphore>,
    stall_limit: Mutex<Duration>,
}

impl Gpu {
    /// Starts a GPU and tests its copies and kernels. Buffers may take up to `budget` bytes, rounded down to pages. Transfers are
    /// staged in pinned memory if `pin_memory` is set and the driver grants it.
    ///
    /// # Errors
    /// [`Unavailable`] says what failed.
    pub async fn open(info: GpuInfo, budget: u64, pin_memory: bool) -> Result<Self, Unavailable> {
        let thread = std::thread::Builder::new().name(format!("gpu-{}", info.ordinal));
        let near_cores = || NearCores::of(Path::new("/"), &[info.uuid.to_string()], &[]);
        let cores = near_cores();
        let pinner = pin_memory.then(|| Pinner::start(info.ordinal, near_cores()));
        let pinner = pinner
            .transpose()
            .map_err(|error| Unavailable::InitFailed(error.to_string()))?;
        let (commands, received) = mpsc::channel();
        let (started, outcome) = oneshot::channel();
        let shared = Arc::new(Shared::new(info, budget));
        let gpu = Self(Arc::new(Handle {
            shared: Arc::clone(&shared),
            commands,
            pinner,
            queue: Arc::new(Semaphore::new(QUEUE_MAX)),
            imports: Arc::new(Semaphore::new(IMPORTS_MAX)),
            stall_limit: Mutex::new(STALL_LIMIT),
        }));
        thread
            .spawn(move || {
                // First, so that its staging memory is near the GPU too.
                cores.as_ref().map(NearCores::bind_thread);
                worker::run(&shared, pin_memory, &received, started);
            })
            .map_err(|error| Unavailable::InitFailed(error.to_string()))?;
        let Ok(Ok(outcome)) = tokio::time::timeout(START_LIMIT, outcome).await else {
            return Err(Unavailable::InitFailed("the driver did not respond".into()));
        };
        outcome?;
        let tested = crate::self_test::run(&gpu).await;
        tested.map_err(|error| Unavailable::SelfTestFailed(error.to_string()))?;
        Ok(gpu)
    }

    /// Returns the GPU's identity.
    pub fn info(&self) -> &GpuInfo {
        &self.shared().info
    }

    /// Whether the driver copies many pieces in one call, as those for CUDA 12.8 and later do.
    pub fn has_batches(&self) -> bool {
        self.shared().has_batches.load(Relaxed)
    }

    /// Returns whether every request to pin host memory has succeeded.
    pub fn is_pinned(&self) -> bool {
        self.shared().is_pinned.load(Relaxed)
    }

    /// The features that the GPU does without, each with the reason.
    pub fn fallbacks(&self) -> Vec<(Fallback, String)> {
        self.shared().fallbacks.lock().clone().into_iter().collect()
    }

    /// Says how much of the GPU's free memory its engine has yet to use. Buffers and pins take none of that.
    pub fn leave_to_engine(&self, bytes: u64) {
        self.shared().engine_bytes.store(bytes, Relaxed);
    }

    /// The bytes that have crossed the bus through a staging buffer, because their host memory was not pinned.
    pub fn staged_bytes(&self) -> u64 {
        self.shared().staged_bytes.load(Relaxed)
    }

    /// The bytes of GPU memory that buffers may take. Shrinks on [`GpuError::OutOfMemory`].
    pub fn budget(&self) -> u64 {
        self.shared().pool.lock().budget
    }

    /// The bytes of GPU memory that buffers take, in whole pages.
    pub fn used(&self) -> u64 {
        self.shared().pool.lock().used
    }

    /// The bytes that the pool has taken from the driver.
    pub fn held(&self) -> u64 {
        self.shared().pool.lock().held
    }

    /// The device's free memory, read about once a second.
    pub fn free_bytes(&self) -> u64 {
        self.shared().free_bytes.load(Relaxed)
    }

    /// Sets how long an operation may wait without any progress before the GPU counts as lost. The default is 30 seconds.
    pub fn set_stall_limit(&self, limit: Duration) {
        *self.0.stall_limit.lock() = limit;
    }

    /// [`GpuError::Lost`], if the GPU is lost.
    pub fn loss(&self) -> Option<GpuError> {
        self.shared().loss.borrow().clone()
    }

    /// Waits until the GPU is lost. An idle GPU is checked about once a second.
    pub async fn lost(&self) -> GpuError {
        let mut changes = self.shared().loss.subscribe();
        loop {
            if let Some(loss) = self.loss() {
                return loss;
            }
            // Cannot fail: `self` holds the sender.
            changes.changed().await.ok();
        }
    }

    /// If the GPU is lost, waits until the copies that it had queued can no longer write. That has no limit while it is stalled.
    pub async fn settled(&self) {
        let mut changes = self.shared().is_settled.subscribe();
        while self.loss().is_some() && !self.is_settled() {
            // Cannot fail: `self` holds the sender.
            changes.changed().await.ok();
        }
    }

    fn is_settled(&self) -> bool {
        *self.shared().is_settled.borrow()
    }

    /// Waits until the imports that have been dropped are unmapped.
    pub async fn unmapped(&self) -> Result<(), GpuError> {
        // The thread runs calls in order.
        self.call(|_, _| Ok(())).await
    }

    /// Takes `len` bytes from the pool. Fragmentation never makes it fail.
    pub async fn allocate(&self, len: u64) -> Result<Buffer, GpuError> {
        self.loss().map_or(Ok(()), Err)?;
        let taken = self.shared().pool.lock().take(len)?;
        match taken {
            Taken::Pages(pages) => Ok(Buffer::new(self.clone(), pages, len)),
            Taken::Needs(_) => {
                self.call(move |gpu, context| gpu.grow(context, len))
                    .await?
            }
        }
    }

    fn grow(self, context: &mut Context, len: u64) -> Result<Result<Buffer, GpuError>, Failure> {
        loop {
            let taken = self.shared().pool.lock().take(len);
            let bytes = match taken {
                Ok(Taken::Needs(bytes)) => bytes,
                Ok(Taken::Pages(pages)) => return Ok(Ok(Buffer::new(self, pages, len))),
                Err(error) => return Ok(Err(error)),
            };
            let mut address = None;
            if self.shared().has_spare(context, bytes)? {
                match context.allocate(bytes) {
                    Ok(allocated) => address = Some(allocated),
                    Err(failure) if failure.is_out_of_memory() => {}
                    Err(failure) => return Err(failure),
                }
            }
            let mut pool = self.shared().pool.lock();
            let Some(address) = address else {
                pool.budget = pool.held;
                return Ok(Err(GpuError::OutOfMemory));
            };
            pool.add_chunk(address, bytes);
        }
    }

    /// Allocates memory outside the budget, for the lifetime of this GPU's context, and exports it as an engine does.
    pub async fn export(&self, len: u64) -> Result<(Import, [u8; HANDLE_BYTES]), GpuError> {
        self.call(move |gpu, context| {
            let start = context.allocate(len)?;
            Ok((
                Import::new(gpu, start..start + len, None),
                context.export(start)?,
            ))
        })
        .await
    }

    /// As [`Self::export`], with a file descriptor. `len` is a multiple of the driver's granularity, which is usually 2 MiB.
    ///
    /// # Errors
    /// [`GpuError::Import`] if the driver cannot do that, or [`GpuError::Lost`].
    pub async fn export_descriptor(&self, len: u64) -> Result<(Import, OwnedFd), GpuError> {
        self.call(move |gpu, context| match context.export_descriptor(len) {
            Ok((range, descriptor)) => Ok(Ok((Import::new(gpu, range, None), descriptor))),
            Err(failure) => refusal(context, failure).map(Err),
        })
        .await?
    }

    /// Benchmarks the raw driver: returns the best time of `rounds` for uploading `len` bytes from pinned memory, and for downloading them.
    /// The memory for this is kept for the lifetime of this GPU's context.
    pub async fn time_driver(&self, len: u64, rounds: u32) -> Result<[Duration; 2], GpuError> {
        self.call(move |_, context| crate::self_test::time_driver(context, len, rounds))
            .await
    }

    /// Maps the allocation that another process exported with `cuIpcGetMemHandle`.
    pub async fn import(&self, handle: [u8; HANDLE_BYTES]) -> Result<Import, GpuError> {
        self.import_with(move |context| context.import(handle))
            .await
    }

    /// Maps allocations that another process exported with `cuMemExportToShareableHandle`, each given with its length.
    ///
    /// # Errors
    /// [`GpuError::Range`] for lengths that the GPU's allocations cannot have, [`GpuError::Import`] or [`GpuError::Lost`].
    pub async fn import_descriptors(
        &self,
        allocations: Vec<(OwnedFd, u64)>,
    ) -> Result<Vec<Import>, GpuError> {
        let lengths: Vec<_> = allocations.iter().map(|(_, len)| *len).collect();
        let total = lengths.iter().copied().fold(0, u64::saturating_add);
        if lengths.contains(&0) || !(1..=self.info().total_bytes).contains(&total) {
            return Err(GpuError::Range);
        }
        let imported = self
            .import_with(move |context| context.import_descriptors(&allocations))
            .await;
        match &imported {
            Ok(_) => {
                _ = self
                    .shared()
                    .fallbacks
                    .lock()
                    .remove(&Fallback::Descriptors)
            }
            Err(GpuError::Import(reason)) => self
                .shared()
                .fall_back(Fallback::Descriptors, reason.clone()),
            Err(_) => {}
        }
        Ok(imported?.split(&lengths))
    }

    async fn import_with(
        &self,
        map: impl FnOnce(&mut Context) -> Result<Range<u64>, Failure> + Send + 'static,
    ) -> Result<Import, GpuError> {
        let permit = Arc::clone(&self.0.imports)
            .try_acquire_owned()
            .map_err(|_| GpuError::Import(format!("{IMPORTS_MAX} handles are already open")))?;
        self.call(move |gpu, context| match map(context) {
            Ok(range) => Ok(Ok(Import::new(gpu, range, Some(permit)))),
            Err(failure) => refusal(context, failure).map(Err),
        })
        .await?
    }

    pub(crate) fn close(&self, address: u64) {
        // Closing may fail because the exporter has died, which does not harm this GPU.
        let close =
            move |context: &mut Context| context.close(address).or_else(|_| context.probe());
        self.send(Command::Call(Box::new(close)));
    }

    pub(crate) fn pinner(&self) -> Option<&Pinner> {
        self.0.pinner.as_ref()
    }

    /// Copies the concatenation of `from` to the device: directly from a [`HostArena`](crate::HostArena), else through staging.
    ///
    /// # Errors
    /// [`GpuError::Range`] if the lengths differ, [`GpuError::OtherGpu`] or [`GpuError::Lost`].
    pub async fn upload(&self, from: Vec<Bytes>, to: DeviceRanges) -> Result<(), GpuError> {
        let spans: Vec<_> = from.iter().map(|part| Span::of(part)).collect();
        host::pin(&spans, self).await;
        let steps = step::pair(spans, &to, Step::Upload).ok_or(GpuError::Range)?;
        self.transfer(Track::Up, steps, vec![to], from)
            .await
            .map(drop)
    }

    /// Copies ranges of GPU memory into a new host buffer.
    pub async fn download(&self, from: DeviceRanges) -> Result<Bytes, GpuError> {
        if from.len() > TRANSFER_BYTES_MAX {
            return Err(GpuError::TooLarge);
        }
        let to = vec![0_u8; to_usize(from.len())];
        self.download_into(from, to).await.map(Bytes::from)
    }

    /// Fills `to` from the device, and returns it. After an error, or if the future is dropped, `to` lives until no copy can write.
    ///
    /// # Errors
    /// [`GpuError::Range`] if the lengths differ, [`GpuError::OtherGpu`] or [`GpuError::Lost`].
    pub async fn download_into<T: Target>(&self, from: DeviceRanges, to: T) -> Result<T, GpuError> {
        // On the heap, so that parts within the target itself keep their addresses.
        let mut to = vec![to];
        let spans: Vec<_> = to.parts().into_iter().map(Span::of_mut).collect();
        host::pin(&spans, self).await;
        let steps = step::pair(spans, &from, Step::Download).ok_or(GpuError::Range)?;
        let filled = self.transfer(Track::Down, steps, vec![from], to).await;
        filled?.pop().ok_or(GpuError::Range)
    }

    /// Copies within the device. If source and target overlap, the target's contents are unspecified.
    ///
    /// # Errors
    /// [`GpuError::Range`] if the lengths differ, [`GpuError::OtherGpu`] or [`GpuError::Lost`].
    pub async fn copy(&self, from: DeviceRanges, to: DeviceRanges) -> Result<(), GpuError> {
        if from.len() != to.len() {
            return Err(GpuError::Range);
        }
        let steps = step::copy(&from, &to);
        let copied = self.transfer(Track::Within, steps, vec![from, to], ());
        copied.await
    }

    pub(crate) fn shared(&self) -> &Shared {
        &self.0.shared
    }

    /// Runs a transfer's steps on the GPU's thread. `host` owns the host memory that they use, and is returned when they have finished.
    pub(crate) async fn transfer<T: Send + 'static>(
        &self,
        track: Track,
        steps: Vec<Step>,
        operands: Vec<DeviceRanges>,
        host: T,
    ) -> Result<T, GpuError> {
        if !operands.iter().all(|ranges| ranges.is_on(self)) {
            return Err(GpuError::OtherGpu);
        }
        if steps.is_empty() {
            return self.loss().map_or(Ok(host), Err);
        }
        self.submit(track, |reply, permit| {
            let finish = move || {
                drop((operands, permit));
                // The caller may have stopped waiting.
                drop(reply.send(host));
            };
            let job = Job {
                _gpu: self.clone(),
                steps: steps.into(),
                finish: Box::new(finish),
            };
            Command::Transfer(track, job)
        })
        .await
    }

    /// Runs `work` on the GPU's thread. If it fails, the GPU is lost.
    pub(crate) async fn call<T: Send + 'static>(
        &self,
        work: impl FnOnce(Self, &mut Context) -> Result<T, Failure> + Send + 'static,
    ) -> Result<T, GpuError> {
        let gpu = self.clone();
        self.submit(Track::Calls, |reply, permit| {
            Command::Call(Box::new(move |context| {
                // If the caller has stopped waiting, dropping the result releases it.
                drop((reply.send(work(gpu, context)?), permit));
                Ok(())
            }))
        })
        .await
    }

    async fn submit<T>(
        &self,
        track: Track,
        command: impl FnOnce(oneshot::Sender<T>, OwnedSemaphorePermit) -> Command,
    ) -> Result<T, GpuError> {
        self.loss().map_or(Ok(()), Err)?;
        let replied = async {
            let permit = Arc::clone(&self.0.queue).acquire_owned().await.ok()?;
            let (reply, result) = oneshot::channel();
            self.send(command(reply, permit));
            result.await.ok()
        };
        tokio::select! {
            biased;
            Some(result) = replied => Ok(result),
            loss = self.lost() => Err(loss),
            () = self.stalled(track) => Err(self.lost().await),
        }
    }

    fn send(&self, command: Command) {
        // Fails only after the loss of the GPU, which the caller also waits for.
        drop(self.0.commands.send(command));
    }

    /// A watchdog: marks the GPU lost once this kind of work has made no progress for the stall limit. It runs in the caller's task,
    /// because the GPU's thread may be stuck in the driver.
    async fn stalled(&self, track: Track) {
        let limit = *self.0.stall_limit.lock();
        let progress = self.shared().progress(track);
        let mut ticks = 0;
        while ticks < STALL_TICKS {
            let before = progress.load(Relaxed);
            tokio::time::sleep(limit / STALL_TICKS).await;
            let has_moved = progress.load(Relaxed) != before;
            ticks = if has_moved { 0 } else { ticks + 1 };
        }
        self.shared().lose(format!("no progress for {limit:?}"));
    }
}

/// The error for a failure to share memory, unless the GPU itself has failed.
fn refusal(context: &Context, failure: Failure) -> Result<GpuError, Failure> {
    context.probe()?;
    Ok(GpuError::Import(failure.to_string()))
}
