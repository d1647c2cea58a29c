//! Status reports of the GPU tier.

use serde::Serialize;
use ultrakv_base::errors;
use ultrakv_gpu::{Fallback, Pinning};

use super::{GpuProblem, GpuTier};

/// A status report on the GPUs of a node.
#[derive(Clone, Debug, Serialize)]
pub struct GpuReport {
    /// The GPU tier's health: `absent` without a GPU shard; `unhealthy` if a GPU is lost or failed to start; else `healthy`.
    pub status: &'static str,
    /// Why GPUs are not used.
    pub problems: Vec<GpuProblem>,
    /// The report of each GPU shard.
    pub devices: Vec<GpuShardReport>,
    /// The slower paths that open GPUs use, and why.
    pub fallbacks: Vec<GpuProblem>,
    /// The host memory that is pinned for GPUs, in bytes.
    pub pinned_bytes: u64,
    /// The host memory that has yet to be pinned in the background, in bytes.
    pub unpinned_bytes: u64,
}

/// A status report on one GPU shard. Its counters run from the node's start.
#[derive(Clone, Debug, Default, Serialize)]
pub struct GpuShardReport {
    /// The GPU's number in this process.
    pub ordinal: u32,
    /// The GPU's UUID, as `nvidia-smi -L` prints it.
    pub uuid: String,
    /// The GPU's product name.
    pub name: String,
    /// The GPU's state: `ready` or `lost`.
    pub status: &'static str,
    /// Why the GPU was lost, or failed to open.
    pub error: Option<String>,
    /// Whether the node has created a context on the GPU, which it does once its settings or an engine name the GPU.
    pub open: bool,
    /// Whether copies go through pinned host memory.
    pub pinned: bool,
    /// The GPU's total memory, in bytes.
    pub total_bytes: u64,
    /// GPU memory that no process has allocated; 0 until the node has opened the GPU.
    pub free_bytes: u64,
    /// The GPU shard's memory budget, in bytes.
    pub limit_bytes: u64,
    /// Bytes of the blocks on the GPU, in whole pages.
    pub used_bytes: u64,
    /// The number of blocks on the GPU.
    pub blocks: u64,
    /// Blocks that were read from the GPU.
    pub hits: u64,
    /// Blocks that were copied from the host to the GPU.
    pub promoted: u64,
    /// Blocks that were evicted from the GPU.
    pub evicted: u64,
    /// Evicted blocks that were copied to the host.
    pub demoted: u64,
    /// The number of blocks on the GPU that failed their checksum.
    pub damaged: u64,
    /// The number of allocations that the GPU driver refused for lack of memory.
    pub out_of_memory: u64,
    /// The bytes that the node has copied through a staging buffer, because their host memory was not pinned.
    pub staged_bytes: u64,
}

impl GpuTier {
    pub(crate) fn report(&self) -> GpuReport {
        let devices: Vec<_> = self.shards.iter().map(|shard| shard.report()).collect();
        let mut problems = self.problems.clone();
        problems.extend(
            self.shards
                .iter()
                .filter_map(|it| it.gpu.problem.lock().clone()),
        );
        let is_lost = devices.iter().any(|device| device.error.is_some());
        let status = if devices.is_empty() {
            "absent"
        } else if is_lost || !problems.is_empty() {
            "unhealthy"
        } else {
            "healthy"
        };
        let pinning = Pinning::now();
        let mut fallbacks = Vec::new();
        for (gpu, _) in self.open() {
            for (feature, reason) in gpu.fallbacks() {
                let has_recovered = feature == Fallback::LowMemory && pinning.pending_bytes == 0;
                if !has_recovered {
                    fallbacks.push(GpuProblem {
                        code: feature.code(),
                        detail: format!("GPU {}: {reason}", gpu.info().ordinal),
                        hint: errors::hint(feature.code()),
                        is_warning: true,
                    });
                }
            }
        }
        GpuReport {
            status,
            problems,
            devices,
            fallbacks,
            pinned_bytes: pinning.pinned_bytes,
            unpinned_bytes: pinning.pending_bytes,
        }
    }
}
