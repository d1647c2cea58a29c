//! Fills an upload's blocks from shared memory on several cores.

use std::sync::{Arc, LazyLock};

use parking_lot::Mutex;
use ultrakv_actors::device::TierError;
use ultrakv_actors::{BlockWriter, Stored};
use ultrakv_gateway_core::problem::Problem;

use super::{STRIDE_BYTES, Sink, Source, Upload, device_failed};

/// More threads than this gain little: they share the memory's bandwidth with other requests.
static THREADS_MAX: LazyLock<usize> =
    LazyLock::new(|| std::thread::available_parallelism().map_or(1, |it| it.get().min(4)));

/// One block to copy.
struct Job<S> {
    index: usize,
    length: usize,
    writer: Box<BlockWriter>,
    source: S,
}

impl<S: Source> Job<S> {
    /// Copies the next block of a queue.
    fn run_next(queue: &Mutex<Vec<Self>>) -> Option<Result<Self, TierError>> {
        let mut job = queue.lock().pop()?;
        let mut left = job.length;
        while left > 0 {
            let copied = job.writer.copy_with(|pages, checksum| {
                let length = job.source.copy_at_once(pages, checksum).unwrap_or(0);
                // The commit refuses a block whose source ends early.
                left = if length == 0 { 0 } else { left - length };
                length
            });
            if let Err(error) = copied {
                return Some(Err(error));
            }
        }
        Some(Ok(job))
    }
}

impl Upload<'_> {
    /// Whether the upload is of several blocks that [`Self::copy_all`] can take.
    pub(crate) fn is_divisible(&self) -> bool {
        let mut sinks = self.blocks.iter().map(|block| &block.sink);
        self.blocks.len() > 1 && !sinks.any(|sink| matches!(sink, Sink::Buffer(..) | Sink::Heap(_)))
    }

    /// Copies each block from its source, which has all of it at once. Blocks whose outcome is already known are skipped.
    pub(crate) async fn copy_all<S: Source + 'static>(
        &mut self,
        sources: Vec<S>,
    ) -> Result<(), Problem> {
        let mut jobs = Vec::with_capacity(sources.len());
        for (index, (block, source)) in self.blocks.iter_mut().zip(sources).enumerate().rev() {
            match std::mem::replace(&mut block.sink, Sink::Discard(Stored::NotAdmitted)) {
                Sink::Pages(writer) => jobs.push(Job {
                    index,
                    length: block.length,
                    writer,
                    source,
                }),
                other => block.sink = other,
            }
        }
        let strides = jobs.iter().map(|job| job.length).sum::<usize>() / STRIDE_BYTES;
        let threads = THREADS_MAX.min(strides).min(jobs.len());
        let queue = Arc::new(Mutex::new(jobs));
        // A spawned task would wait for this one to yield.
        let others = (1..threads).map(|_| {
            let queue = Arc::clone(&queue);
            tokio::task::spawn_blocking(move || {
                std::iter::from_fn(|| Job::run_next(&queue)).collect::<Vec<_>>()
            })
        });
        let others: Vec<_> = others.collect();
        let mut done: Vec<_> = Vec::new();
        while let Some(job) = Job::run_next(&queue) {
            done.push(job);
            tokio::task::consume_budget().await;
        }
        for other in others {
            done.extend(
                other
                    .await
                    .map_err(|_| Problem::busy("this node is stopping"))?,
            );
        }
        for job in done {
            let job = job.map_err(|error| device_failed(&error))?;
            if let Some(block) = self.blocks.get_mut(job.index) {
                block.sink = Sink::Pages(job.writer);
                block.received = block.length;
            }
        }
        Ok(())
    }
}
