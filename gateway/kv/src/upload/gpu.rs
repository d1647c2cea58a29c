//! Fills an upload's blocks from GPU pages. Each step's blocks are hashed by other tasks while the GPU copies the next.

use futures::future::try_join_all;
use ultrakv_actors::device::Buffer;
use ultrakv_actors::{LentPages, Stored};
use ultrakv_cache::Checksum;
use ultrakv_gateway_core::problem::Problem;
use ultrakv_gpu::{DeviceRanges, Gpu, GpuError, STEP_BYTES, Target};

use super::{Sink, Upload, device_failed, hash};

/// A block's memory while it is lent to the GPU.
enum Lent {
    Pages(LentPages),
    Buffer(Buffer, Box<Checksum>),
    Heap(Vec<u8>),
}

impl Target for Lent {
    fn parts(&mut self) -> Vec<&mut [u8]> {
        match self {
            Self::Pages(pages) => pages.parts(),
            Self::Buffer(buffer, _) => vec![buffer.as_mut()],
            Self::Heap(bytes) => bytes.parts(),
        }
    }
}

impl Lent {
    async fn filled(self) -> Sink {
        match self {
            Self::Pages(pages) => Sink::Pages(pages.filled().await),
            Self::Buffer(buffer, mut checksum) => {
                hash(buffer.as_ref(), &mut checksum).await;
                Sink::Buffer(buffer, checksum)
            }
            Self::Heap(bytes) => Sink::Heap(bytes),
        }
    }
}

impl Upload<'_> {
    /// Copies the client's GPU pages into the upload's blocks, one page each. Blocks whose outcome is already known are skipped.
    pub(crate) async fn download(
        &mut self,
        gpu: &Gpu,
        pages: Vec<DeviceRanges>,
        failed: fn(GpuError) -> Problem,
    ) -> Result<(), Problem> {
        let mut steps = Vec::<(DeviceRanges, Vec<Lent>)>::new();
        let mut emptied = Vec::new();
        for (block, page) in self.blocks.iter_mut().zip(pages) {
            let lent = match std::mem::replace(&mut block.sink, Sink::Discard(Stored::NotAdmitted))
            {
                Sink::Pages(writer) => Lent::Pages(writer.lend().map_err(|it| device_failed(&it))?),
                Sink::Buffer(buffer, checksum) => Lent::Buffer(buffer, checksum),
                Sink::Heap(_) => {
                    self.state.pools.take_heap(block.length, &mut self.heap)?;
                    Lent::Heap(vec![0; block.length])
                }
                settled @ Sink::Discard(_) => {
                    block.sink = settled;
                    continue;
                }
            };
            emptied.push(block);
            match steps.last_mut() {
                Some((from, to)) if from.len() + page.len() <= STEP_BYTES => {
                    from.append(page).map_err(failed)?;
                    to.push(lent);
                }
                _ => steps.push((page, vec![lent])),
            }
        }
        let steps = steps.into_iter().map(|(from, to)| async move {
            let copied = gpu.download_into(from, to).await.map_err(failed)?;
            let hashed = try_join_all(copied.into_iter().map(|it| tokio::spawn(it.filled())));
            hashed
                .await
                .map_err(|_| Problem::busy("this node is stopping"))
        });
        let sinks = try_join_all(steps).await?.into_iter().flatten();
        for (block, sink) in emptied.into_iter().zip(sinks) {
            block.sink = sink;
            block.received = block.length;
        }
        Ok(())
    }
}
