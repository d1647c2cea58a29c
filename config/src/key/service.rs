//! Per-service keys, valid under `services.<name>` and, with lower precedence, under `settings` in a service profile.

use super::native::{
    BYTES_MAX, COMPRESSION_RATIO, PREFETCH_BLOCKS, QUANTIZATION_BITS, STRATEGIES, TIME, count,
};
use crate::plain::{ByteCount, Plain};
use crate::settings::{ServiceSettings, millionths, share};
use crate::value::{Kind, Value};

/// A per-service configuration key.
pub(crate) struct ServiceKey {
    /// The key's name within a service's settings section.
    pub(crate) name: &'static str,
    /// The type and bounds of the values that the per-service key accepts.
    pub(crate) kind: Kind,
    /// A one-sentence description of the per-service key, for the operator.
    pub(crate) doc: &'static str,
    /// Reads the setting.
    pub(crate) get: fn(&ServiceSettings) -> Value,
    /// Writes the setting; returns `None` if the value has the wrong type.
    pub(crate) set: fn(&mut ServiceSettings, &Value) -> Option<()>,
}

/// Accepted priority names, most urgent first.
const PRIORITIES: &[&str] = &["critical", "high", "normal", "low", "background"];

/// Defines a setting whose conversion follows from the type of its field.
macro_rules! setting {
    ($name:literal, $kind:expr, $($field:ident).+, $doc:literal) => {
        ServiceKey {
            name: $name,
            kind: $kind,
            doc: $doc,
            get: |service| Plain::to_value(&service.$($field).+),
            set: |service, value| {
                service.$($field).+ = Plain::from_value(value)?;
                Some(())
            },
        }
    };
}

const KEYS: &[ServiceKey] = &[
    setting!(
        "share_group",
        Kind::Name,
        share_group,
        "Services in the same group share blocks."
    ),
    setting!(
        "strategy",
        Kind::Choice(STRATEGIES),
        strategy,
        "Overrides cache.strategy."
    ),
    ServiceKey {
        name: "error_max",
        kind: Kind::Ratio { min: 0.0, max: 1.0 },
        doc: "Accepted relative error of the attention output when quantizing. Default: 0.02; 0 is lossless.",
        get: |service| service.options.error_ppm.map(share).to_value(),
        set: |service, value| {
            service.options.error_ppm = Option::from_value(value)?.map(millionths);
            Some(())
        },
    },
    setting!(
        "compress",
        Kind::Flag,
        options.compress,
        "Overrides cache.compress."
    ),
    setting!(
        "quantize",
        Kind::Flag,
        options.quantize,
        "Overrides cache.quantize."
    ),
    setting!(
        "quantization_bits",
        QUANTIZATION_BITS,
        options.bits,
        "Overrides cache.quantization_bits and cache.compression_ratio."
    ),
    ServiceKey {
        name: "compression_ratio",
        kind: COMPRESSION_RATIO,
        doc: "Overrides cache.compression_ratio and cache.quantization_bits.",
        get: |service| service.options.ratio_ppm.map(share).to_value(),
        set: |service, value| {
            service.options.ratio_ppm = Option::from_value(value)?.map(millionths);
            Some(())
        },
    },
    setting!(
        "prefetch_blocks",
        PREFETCH_BLOCKS,
        options.prefetch_blocks,
        "Overrides cache.prefetch_blocks, unless read-ahead is off."
    ),
    setting!(
        "port",
        Kind::Count {
            min: 0,
            max: 65_535
        },
        port,
        "Listener port of a service with a profile; 0 picks a free one."
    ),
    setting!(
        "response_ttl",
        TIME,
        response_ttl,
        "Overrides process.response_ttl."
    ),
    setting!(
        "priority",
        Kind::Choice(PRIORITIES),
        priority,
        "Default request priority: critical, high, normal, low or background."
    ),
    setting!(
        "requests_concurrent_max",
        count(1 << 20),
        requests_concurrent_max,
        "Most concurrent requests per node."
    ),
    ServiceKey {
        name: "bytes_max",
        kind: Kind::Bytes {
            min: 0,
            max: BYTES_MAX,
        },
        doc: "Cluster-wide quota for blocks and entries; `ultrakv quota` overrides it.",
        get: |service| service.bytes_max.map_or(Value::Absent, Value::Bytes),
        set: |service, value| {
            service.bytes_max = Some(ByteCount::from_value(value)?.0);
            Some(())
        },
    },
    setting!(
        "tokens_max",
        Kind::Count {
            min: 0,
            max: 1 << 48
        },
        tokens_max,
        "Cluster-wide quota of cached tokens."
    ),
    setting!(
        "rate",
        Kind::Rate,
        rate,
        "Cluster-wide rate per client, such as `100/minute`; overrides the listener's."
    ),
    setting!(
        "weight",
        count(1 << 16),
        weight,
        "Share of generation capacity. Default: 100, or by priority 400, 200, 100, 50 or 25."
    ),
    setting!(
        "wait_max",
        TIME,
        wait_max,
        "Longest predicted queue wait to admit. Default: 5s with a profile, otherwise unlimited."
    ),
    setting!(
        "allow",
        Kind::Networks,
        allow,
        "Allowed client networks, on every listener. Default: all."
    ),
    setting!(
        "deny",
        Kind::Networks,
        deny,
        "Refused client networks, on every listener."
    ),
    setting!(
        "webhook",
        Kind::Name,
        webhook,
        "Outbound target, with a secret_file, to notify when a task ends."
    ),
    setting!(
        "ack",
        Kind::Choice(&["all", "disk"]),
        ack,
        "Default acknowledgement of entry writes: all (in memory) or disk. Without it, HTTP waits for the disks while they work, and Redis does not."
    ),
    setting!(
        "resp_values",
        Kind::Choice(&["entries", "allkeys-lru", "volatile-lru", "blocks"]),
        resp_values,
        "What Redis clients store: entries that are never evicted (default), entries under the eviction policy allkeys-lru or volatile-lru, or blocks for LMCache."
    ),
    setting!(
        "retention_is_hint",
        Kind::Flag,
        retention_is_hint,
        "Overrides cache.retention_is_hint."
    ),
];

/// Returns every per-service key.
pub(crate) const fn keys() -> &'static [ServiceKey] {
    KEYS
}

/// Returns the per-service configuration key with this name.
pub(crate) fn find(name: &str) -> Option<&'static ServiceKey> {
    KEYS.iter().find(|key| key.name == name)
}
