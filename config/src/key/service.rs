//! The settings of one service: what may stand under `services.<name>` and, below that, under `settings` of a service's profile.

use super::ours::{
    BYTES_MAX, COMPRESSION_RATIO, PREFETCH_BLOCKS, QUANTIZATION_BITS, STRATEGIES, TIME, count,
};
use crate::plain::{ByteCount, Plain};
use crate::settings::{ServiceSettings, millionths, share};
use crate::value::{Kind, Value};

/// One word of a service's settings.
pub(crate) struct ServiceKey {
    /// The word.
    pub(crate) word: &'static str,
    /// What it accepts.
    pub(crate) kind: Kind,
    /// One sentence for the operator.
    pub(crate) doc: &'static str,
    /// Reads the setting.
    pub(crate) get: fn(&ServiceSettings) -> Value,
    /// Writes it; `None` when the value is of another kind.
    pub(crate) set: fn(&mut ServiceSettings, &Value) -> Option<()>,
}

/// The spellings of a priority, most urgent first.
const PRIORITIES: &[&str] = &["critical", "high", "normal", "low", "background"];

/// A setting kept in a field whose type says how it is read.
macro_rules! setting {
    ($word:literal, $kind:expr, $($field:ident).+, $doc:literal) => {
        ServiceKey {
            word: $word,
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
        "Services of one share group reuse each other's blocks; a service without one shares with nobody."
    ),
    setting!(
        "strategy",
        Kind::Choice(STRATEGIES),
        strategy,
        "How the service's blocks are stored and which of them go first, whatever the node says."
    ),
    ServiceKey {
        word: "error_max",
        kind: Kind::Ratio { min: 0.0, max: 1.0 },
        doc: "The relative error of the attention output that the service accepts where blocks are quantized: 0.02 without it, 0 for none.",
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
        "As cache.compress, for this service and beside any strategy of its own."
    ),
    setting!(
        "quantize",
        Kind::Flag,
        options.quantize,
        "As cache.quantize, for this service and beside any strategy of its own."
    ),
    setting!(
        "quantization_bits",
        QUANTIZATION_BITS,
        options.bits,
        "As cache.quantization_bits, for this service; the node's bits and ratio do not count for it then."
    ),
    ServiceKey {
        word: "compression_ratio",
        kind: COMPRESSION_RATIO,
        doc: "As cache.compression_ratio, for this service; the node's bits and ratio do not count for it then.",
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
        "As cache.prefetch_blocks, for this service, on a node that reads ahead at all."
    ),
    setting!(
        "port",
        Kind::Count {
            min: 0,
            max: 65_535
        },
        port,
        "Where the service's own door listens, on service_doors.host; 0 takes a free port. Only a service with a profile has a door."
    ),
    setting!(
        "response_ttl",
        TIME,
        response_ttl,
        "How long the service's kept answers are good for; as process.response_ttl without it."
    ),
    setting!(
        "priority",
        Kind::Choice(PRIORITIES),
        priority,
        "The place in the queue of the service's generations, where a request does not say: critical, high, normal, low or background. Without a weight it gives that too: 400, 200, 100, 50 or 25."
    ),
    setting!(
        "requests_concurrent_max",
        count(1 << 20),
        requests_concurrent_max,
        "Requests that the service works on at the same time on one node; the next one is told to come back later."
    ),
    ServiceKey {
        word: "bytes_max",
        kind: Kind::Bytes {
            min: 0,
            max: BYTES_MAX,
        },
        doc: "The service's quota in bytes of blocks and entries, in the whole cluster; beyond it its own oldest go. `ultrakv quota` replaces it.",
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
        "The service's quota in tokens of cached blocks, in the whole cluster."
    ),
    setting!(
        "rate",
        Kind::Rate,
        rate,
        "Requests of one client of the service, such as `100/minute`, over the whole cluster, whatever the door's own rate is."
    ),
    setting!(
        "weight",
        count(1 << 16),
        weight,
        "The service's part of the generation slots when several services want them; 100 without it."
    ),
    setting!(
        "wait_max",
        TIME,
        wait_max,
        "The longest wait for a generation slot that the service's callers are let in with, as it is foreseen; without it 5s for a service with a profile, and no bound for others. See docs/limits.md."
    ),
    setting!(
        "allow",
        Kind::Networks,
        allow,
        "Networks that the service's callers may be in, at whichever door, such as 10.0.0.0/8; every network that the door answers without it."
    ),
    setting!(
        "deny",
        Kind::Networks,
        deny,
        "Networks that the service's callers may not be in, at whichever door."
    ),
    setting!(
        "webhook",
        Kind::Name,
        webhook,
        "A target of outbound.targets with a secret_file, which is told of every task of the service that ends; see docs/outbound.md."
    ),
];

/// All of them.
pub(crate) const fn keys() -> &'static [ServiceKey] {
    KEYS
}

/// The key of this word.
pub(crate) fn find(word: &str) -> Option<&'static ServiceKey> {
    KEYS.iter().find(|key| key.word == word)
}
