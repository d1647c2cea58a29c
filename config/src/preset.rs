//! The five presets of the original system. A preset overrides the defaults, and the operator's settings override it.
//!
//! The original documentation has three conflicting sets of presets. We take only the memory budget, the watermark and the concurrent
//! generations, so a preset never causes a warning. Where the sets disagree, we use the value that two share, or else that of the
//! production template. Their budgets of tokens would not hold one long prompt.

/// Returns a preset's values as pairs of setting path and text.
pub(crate) fn values(name: &str) -> &'static [(&'static str, &'static str)] {
    match name {
        "development" => &[
            ("cache.bytes_max", "1GiB"),
            ("process.generations_concurrent_max", "2"),
            ("log.level", "debug"),
        ],
        "production" => &[
            ("cache.bytes_max", "8GiB"),
            ("cache.watermark_high", "0.8"),
            ("process.generations_concurrent_max", "8"),
        ],
        "high_performance" => &[
            ("cache.bytes_max", "16GiB"),
            ("cache.watermark_high", "0.9"),
            ("process.generations_concurrent_max", "16"),
            ("process.queue_max", "1024"),
        ],
        "memory_efficient" => &[
            ("cache.bytes_max", "2GiB"),
            ("cache.watermark_high", "0.6"),
            ("process.generations_concurrent_max", "2"),
        ],
        "bulk_processing" => &[
            ("cache.bytes_max", "8GiB"),
            ("process.generations_concurrent_max", "16"),
            ("process.queue_max", "4096"),
            ("limits.request_timeout", "10m"),
        ],
        _ => &[],
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::key::{self, PRESETS};

    #[test]
    fn every_preset_sets_settings_of_ours_within_their_bounds() {
        for preset in PRESETS {
            assert_ne!(values(preset), [], "{preset}");
            for (path, text) in values(preset) {
                let key = key::find(path).unwrap_or_else(|| panic!("{preset}: {path}"));
                assert!(key.kind.parse(text).is_ok(), "{preset}: {path}");
            }
        }
    }
}
