//! The metrics of the disk tier.

use metrics::{counter, gauge};
use ultrakv_disk::{Report, Status};

use crate::telemetry::float;

/// A metric's name and value.
type Metric = (&'static str, fn(&Report) -> u64);

const COUNTERS: [Metric; 9] = [
    ("ultrakv_disk_hits_total", |report| report.hits),
    ("ultrakv_disk_read_bytes_total", |report| report.read_bytes),
    ("ultrakv_disk_written_bytes_total", |report| {
        report.written_bytes
    }),
    ("ultrakv_disk_declined_blocks_total", |report| {
        report.declined
    }),
    ("ultrakv_disk_declined_returns_total", |report| {
        report.declined_returns
    }),
    ("ultrakv_disk_dropped_blocks_total", |report| report.dropped),
    ("ultrakv_disk_evicted_blocks_total", |report| report.evicted),
    ("ultrakv_disk_damaged_blocks_total", |report| report.damaged),
    ("ultrakv_disk_write_errors_total", |report| {
        report.write_errors
    }),
];

const GAUGES: [Metric; 8] = [
    ("ultrakv_disk_ready", |report| {
        (report.status == Status::Ready).into()
    }),
    ("ultrakv_disk_folders_failed", |report| {
        report
            .folders
            .values()
            .map(|it| u64::from(it.status == Status::Failed))
            .sum()
    }),
    ("ultrakv_disk_blocks", |report| report.blocks),
    ("ultrakv_disk_queued_blocks", |report| report.queued_blocks),
    ("ultrakv_disk_bytes_used", |report| report.used_bytes),
    ("ultrakv_disk_bytes_budget", |report| report.limit_bytes),
    ("ultrakv_disk_write_budget_bytes", |report| {
        report.write_budget_bytes
    }),
    ("ultrakv_disk_write_budget_left_bytes", |report| {
        report.write_budget_left_bytes
    }),
];

const FOLDER_READY: &str = "ultrakv_disk_folder_ready";

pub(super) fn publish(report: &Report) {
    for (path, folder) in &report.folders {
        let is_ready = folder.status == Status::Ready;
        gauge!(FOLDER_READY, "folder" => path.clone()).set(float(is_ready.into()));
    }
    for (name, value) in COUNTERS {
        counter!(name).absolute(value(report));
    }
    for (name, value) in GAUGES {
        gauge!(name).set(float(value(report)));
    }
}
