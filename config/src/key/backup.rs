//! The keys of the `backup` section.

use std::time::Duration;

use super::native::{count, setting};
use super::{Key, Meaning};
use crate::plain::Plain;
use crate::value::{Kind, Value};

/// The upper limit of the settings in hours: ten years.
const HOURS_MAX: u64 = 3_650 * 24;
const TIME: Kind = Kind::Time {
    min_ms: 1_000,
    max_ms: HOURS_MAX * 3_600_000,
};

pub(super) const KEYS: &[Key] = &[
    setting!(
        "backup.enabled",
        Kind::Flag,
        backup.enabled,
        "Back up the cluster to backup.target on a schedule."
    ),
    setting!(
        "backup.target",
        Kind::Text,
        backup.target,
        "Folder or s3://BUCKET/PREFIX for scheduled backups and the admin API."
    ),
    setting!(
        "backup.blocks",
        Kind::Flag,
        backup.blocks,
        "Whether scheduled backups hold the blocks, and not only entries and metadata."
    ),
    setting!(
        "backup.interval",
        TIME,
        backup.interval,
        "Time between scheduled backups."
    ),
    setting!(
        "backup.retention",
        TIME,
        backup.retention,
        "Age at which an archive in backup.target is deleted."
    ),
    setting!(
        "backup.keep",
        count(1 << 20),
        backup.keep,
        "Newest archives that are kept whatever their age."
    ),
    setting!(
        "backup.spool",
        Kind::Path,
        backup.spool,
        "Folder for a restore's copy of the archive, and a backup's list of blocks. Default: node.data, or else the temporary directory."
    ),
];

/// Converts a count of units, each `unit_hours` long, to a duration between one unit and `HOURS_MAX`.
pub(super) fn hours(value: Value, unit_hours: u64) -> Value {
    match value {
        Value::Count(units) => {
            let hours = units.max(1).saturating_mul(unit_hours).min(HOURS_MAX);
            Value::Time(Duration::from_hours(hours))
        }
        value => value,
    }
}
