//! Divides a memory limit between the cache's budget and the rest of the node: its code, indexes and buffers.
//!
//! The Helm chart repeats [`budget_bytes_max`], to refuse a budget before any pod starts.

const MIB: u64 = 1 << 20;

/// The budget that leaves the rest of the node enough under full load: half of a limit up to 2 GiB, and 15/16 of what is beyond.
#[must_use]
pub fn default_budget_bytes(limit_bytes: u64) -> u64 {
    let reserve_bytes = 896 * MIB + limit_bytes / 16;
    limit_bytes - reserve_bytes.min(limit_bytes / 2)
}

/// The largest budget that can fit, with large blocks and small buffers.
#[must_use]
pub fn budget_bytes_max(limit_bytes: u64) -> u64 {
    let reserve_bytes = 256 * MIB + limit_bytes / 64;
    limit_bytes - reserve_bytes.min(limit_bytes / 2)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{Sources, load_within};

    #[test]
    fn the_default_budget_follows_the_limit() {
        let dedicated = ("NODE__DEDICATED", "true");
        for (limit_mib, variables, budget_mib) in [
            (512, vec![], 256),
            (1 << 20, vec![], 1_024),
            (512, vec![("CACHE__ENTRY_BYTES_MAX", "300MiB")], 300),
            (2_048, vec![dedicated], 1_024),
            (1 << 20, vec![dedicated], 982_144),
            (1 << 20, vec![dedicated, ("PRESET", "production")], 982_144),
            (
                1 << 20,
                vec![dedicated, ("CACHE__BYTES_MAX", "3GiB")],
                3_072,
            ),
            (
                1 << 20,
                vec![dedicated, ("MODEL__FOLDER", "org/name")],
                1_024,
            ),
        ] {
            let env = variables
                .iter()
                .map(|(name, value)| (format!("ULTRAKV_{name}"), (*value).to_owned()));
            let sources = Sources {
                env: env.collect(),
                ..Sources::default()
            };
            let loaded = load_within(&sources, Some(limit_mib * MIB)).unwrap();
            assert_eq!(
                loaded.settings.cache.bytes_max / MIB,
                budget_mib,
                "{variables:?}"
            );
        }
    }
}
