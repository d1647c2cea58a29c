//! The metrics of the GPU shards, with the label `gpu_id`. A node without GPUs has none.

use ultrakv_actors::GpuShardReport;
use ultrakv_gateway_inference::stats::{float, ratio};

use super::exposition::{Exposition, Labels};

/// A metric's name, help text and value. Names that end in `_total` are counters.
type Metric = (&'static str, &'static str, fn(&GpuShardReport) -> f64);

const METRICS: &[Metric] = &[
    ("ultrakv_gpu_ready", "1 unless the GPU is lost.", |gpu| {
        f64::from(u8::from(gpu.error.is_none()))
    }),
    ("ultrakv_gpu_blocks", "Blocks on the GPU.", |gpu| {
        float(gpu.blocks)
    }),
    (
        "ultrakv_gpu_bytes_used",
        "Bytes of blocks on the GPU.",
        |gpu| float(gpu.used_bytes),
    ),
    (
        "ultrakv_gpu_bytes_budget",
        "The GPU's budget in bytes.",
        |gpu| float(gpu.limit_bytes),
    ),
    (
        "ultrakv_gpu_hits_total",
        "Blocks read from the GPU.",
        |gpu| float(gpu.hits),
    ),
    (
        "ultrakv_gpu_promoted_blocks_total",
        "Blocks copied to the GPU.",
        |gpu| float(gpu.promoted),
    ),
    (
        "ultrakv_gpu_evicted_blocks_total",
        "Blocks evicted from the GPU.",
        |gpu| float(gpu.evicted),
    ),
    (
        "ultrakv_gpu_demoted_blocks_total",
        "Evicted blocks copied to the host.",
        |gpu| float(gpu.demoted),
    ),
    (
        "ultrakv_gpu_damaged_blocks_total",
        "Blocks that failed their checksum.",
        |gpu| float(gpu.damaged),
    ),
    (
        "ultrakv_gpu_out_of_memory_total",
        "Allocations that the driver refused.",
        |gpu| float(gpu.out_of_memory),
    ),
    (
        "kv_cache_gpu_memory_bytes",
        "Bytes of blocks on the GPU.",
        |gpu| float(gpu.used_bytes),
    ),
    (
        "kv_cache_gpu_utilization_ratio",
        "Used bytes as a fraction of the GPU's budget.",
        |gpu| ratio(gpu.used_bytes, gpu.limit_bytes),
    ),
];

pub(super) fn devices(to: &mut Exposition, gpus: &[GpuShardReport]) {
    if gpus.is_empty() {
        return;
    }
    let ids: Vec<String> = gpus.iter().map(|gpu| gpu.ordinal.to_string()).collect();
    let labels: Vec<_> = ids.iter().map(|id| [("gpu_id", id.as_str())]).collect();
    for (name, help, value) in METRICS {
        let samples = labels.iter().zip(gpus);
        let samples: Vec<(Labels<'_>, f64)> = samples
            .map(|(labels, gpu)| (labels.as_slice(), value(gpu)))
            .collect();
        if name.ends_with("_total") {
            to.counters(name, help, &samples);
        } else {
            to.gauges(name, help, &samples);
        }
    }
}
