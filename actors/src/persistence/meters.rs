//! The metrics of the disk tier.

use metrics::{counter, describe_counter, describe_gauge, gauge};
use ultrakv_disk::{Report, Status};

use crate::telemetry::float;

/// A metric's name, help text and value.
type Metric = (&'static str, &'static str, fn(&Report) -> u64);

const COUNTERS: [Metric; 7] = [
    (
        "ultrakv_disk_hits_total",
        "Blocks read from disk",
        |report| report.hits,
    ),
    (
        "ultrakv_disk_read_bytes_total",
        "Payload bytes read from disk",
        |report| report.read_bytes,
    ),
    (
        "ultrakv_disk_written_bytes_total",
        "Bytes written to disk",
        |report| report.written_bytes,
    ),
    (
        "ultrakv_disk_dropped_blocks_total",
        "Blocks that left memory and did not reach the disk",
        |report| report.dropped,
    ),
    (
        "ultrakv_disk_evicted_blocks_total",
        "Blocks evicted from disk",
        |report| report.evicted,
    ),
    (
        "ultrakv_disk_damaged_blocks_total",
        "Blocks on disk that could not be read back intact",
        |report| report.damaged,
    ),
    (
        "ultrakv_disk_write_errors_total",
        "Failed writes, syncs and removals",
        |report| report.write_errors,
    ),
];

const GAUGES: [Metric; 6] = [
    (
        "ultrakv_disk_ready",
        "1 if the disk tier is loaded and can be written",
        |report| (report.status == Status::Ready).into(),
    ),
    (
        "ultrakv_disk_folders_failed",
        "Folders of persistence.block_paths that are out of use",
        |report| {
            report
                .folders
                .values()
                .map(|it| u64::from(it.status == Status::Failed))
                .sum()
        },
    ),
    ("ultrakv_disk_blocks", "Blocks on disk", |report| {
        report.blocks
    }),
    (
        "ultrakv_disk_queued_blocks",
        "Blocks that wait to be written",
        |report| report.queued_blocks,
    ),
    (
        "ultrakv_disk_bytes_used",
        "Bytes of all segments",
        |report| report.used_bytes,
    ),
    (
        "ultrakv_disk_bytes_budget",
        "Disk budget in bytes",
        |report| report.limit_bytes,
    ),
];

const FOLDER_READY: &str = "ultrakv_disk_folder_ready";

pub(super) fn describe() {
    describe_gauge!(
        FOLDER_READY,
        "1 if a folder of persistence.block_paths is loaded and can be written"
    );
    for (name, help, _) in COUNTERS {
        describe_counter!(name, help);
    }
    for (name, help, _) in GAUGES {
        describe_gauge!(name, help);
    }
}

pub(super) fn publish(report: &Report) {
    for (path, folder) in &report.folders {
        let is_ready = folder.status == Status::Ready;
        gauge!(FOLDER_READY, "folder" => path.clone()).set(float(is_ready.into()));
    }
    for (name, _, value) in COUNTERS {
        counter!(name).absolute(value(report));
    }
    for (name, _, value) in GAUGES {
        gauge!(name).set(float(value(report)));
    }
}
