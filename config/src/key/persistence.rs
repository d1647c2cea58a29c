//! The keys of the `persistence` section.

use super::native::{BYTES_MAX, setting};
use super::{Key, Meaning};
use crate::plain::{ByteCount, Plain};
use crate::value::{Kind, Value};

pub(super) const KEYS: &[Key] = &[
    setting!(
        "persistence.enabled",
        Kind::Flag,
        persistence.enabled,
        "Write evicted blocks to disk, and keep blocks across restarts. On by default if the node has a disk tier from an earlier run."
    ),
    setting!(
        "persistence.path",
        Kind::Path,
        persistence.path,
        "Folder of the entry log and the disk tier, one for each node. Default: cache in node.data."
    ),
    setting!(
        "persistence.block_paths",
        Kind::Folders,
        persistence.block_paths,
        "Folders for the blocks, one on each disk. Entries stay in persistence.path, which may be one of them. Default: persistence.path."
    ),
    setting!(
        "persistence.stripe",
        Kind::Flag,
        persistence.stripe,
        "Spread each prompt over all of persistence.block_paths. One prompt then loads faster, but a lost disk cuts every prompt."
    ),
    setting!(
        "persistence.drain",
        Kind::Flag,
        persistence.drain,
        "Also hand over the blocks that are only on disk when this node is drained. Otherwise a drain moves memory and kept prompts."
    ),
    Key {
        path: "persistence.bytes_max",
        kind: Kind::Bytes {
            min: 1 << 20,
            max: BYTES_MAX,
        },
        doc: "Budget on all disks together. Default: ten times cache.bytes_max, and at most 80 % of the available space.",
        meaning: Meaning::Setting {
            get: |settings| {
                settings
                    .persistence
                    .bytes_max
                    .map_or(Value::Absent, Value::Bytes)
            },
            set: |settings, value| {
                settings.persistence.bytes_max =
                    Option::<ByteCount>::from_value(value)?.map(|bytes| bytes.0);
                Some(())
            },
        },
        secret: false,
    },
    Key {
        path: "persistence.write_bytes_per_day",
        kind: Kind::Bytes {
            min: 1 << 20,
            max: BYTES_MAX,
        },
        doc: "Bytes of blocks that may be written to each disk in a day. Default: the size of its file system.",
        meaning: Meaning::Setting {
            get: |settings| {
                settings
                    .persistence
                    .write_bytes_per_day
                    .map_or(Value::Absent, Value::Bytes)
            },
            set: |settings, value| {
                settings.persistence.write_bytes_per_day =
                    Option::<ByteCount>::from_value(value)?.map(|bytes| bytes.0);
                Some(())
            },
        },
        secret: false,
    },
];
