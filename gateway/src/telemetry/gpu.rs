//! The metrics of the GPU shards, with the label `gpu_id`. A node without GPUs has none.

use ultrakv_actors::GpuShardReport;
use ultrakv_gateway_inference::stats::{float, ratio};

use super::exposition::{Exposition, Labels};

/// A metric's name and value. Names that end in `_total` are counters.
type Metric = (&'static str, fn(&GpuShardReport) -> f64);

const METRICS: &[Metric] = &[
    ("ultrakv_gpu_ready", |gpu| {
        f64::from(u8::from(gpu.error.is_none()))
    }),
    ("ultrakv_gpu_blocks", |gpu| float(gpu.blocks)),
    ("ultrakv_gpu_bytes_used", |gpu| float(gpu.used_bytes)),
    ("ultrakv_gpu_bytes_budget", |gpu| float(gpu.limit_bytes)),
    ("ultrakv_gpu_hits_total", |gpu| float(gpu.hits)),
    ("ultrakv_gpu_promoted_blocks_total", |gpu| {
        float(gpu.promoted)
    }),
    ("ultrakv_gpu_evicted_blocks_total", |gpu| float(gpu.evicted)),
    ("ultrakv_gpu_demoted_blocks_total", |gpu| float(gpu.demoted)),
    ("ultrakv_gpu_damaged_blocks_total", |gpu| float(gpu.damaged)),
    ("ultrakv_gpu_out_of_memory_total", |gpu| {
        float(gpu.out_of_memory)
    }),
    ("ultrakv_gpu_staged_bytes_total", |gpu| {
        float(gpu.staged_bytes)
    }),
    ("kv_cache_gpu_memory_bytes", |gpu| float(gpu.used_bytes)),
    ("kv_cache_gpu_utilization_ratio", |gpu| {
        ratio(gpu.used_bytes, gpu.limit_bytes)
    }),
];

pub(super) fn devices(to: &mut Exposition, gpus: &[GpuShardReport]) {
    if gpus.is_empty() {
        return;
    }
    let ids: Vec<String> = gpus.iter().map(|gpu| gpu.ordinal.to_string()).collect();
    let labels: Vec<_> = ids.iter().map(|id| [("gpu_id", id.as_str())]).collect();
    for (name, value) in METRICS {
        let samples = labels.iter().zip(gpus);
        let samples: Vec<(Labels<'_>, f64)> = samples
            .map(|(labels, gpu)| (labels.as_slice(), value(gpu)))
            .collect();
        if name.ends_with("_total") {
            to.counters(name, &samples);
        } else {
            to.gauges(name, &samples);
        }
    }
}
