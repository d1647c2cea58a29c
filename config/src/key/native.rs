//! UltraKV's own keys and their bounds, by section. Listener and `cluster` keys are in separate modules.
//!
//! These bounds are the implementation's limits. Keys from the original system define their own, narrower bounds.

use super::{Key, Meaning, PRESETS};
use crate::plain::{ByteCount, Plain};
use crate::settings::{LogFormat, ModelSettings, ModelSource};
use crate::value::{Kind, Value};

/// Twelve hours, the upper bound of any timeout.
const HALF_DAY_MS: u64 = 12 * 3_600 * 1_000;
/// One pebibyte, more than any host has.
pub(super) const BYTES_MAX: u64 = 1 << 50;

/// The value of `log.format` for JSON with ECS field names.
const ECS: &str = "ecs";
/// Accepted data type names.
pub(super) const DTYPES: &[&str] = &["float32", "float16", "bfloat16"];
/// The accepted names of the cache strategies.
pub(super) const STRATEGIES: &[&str] =
    &["lru", "lfu", "adaptive", "paged", "compressed", "quantized"];
/// Block sizes that the engine's fixed chunks and the arenas' pages support.
pub(super) const BLOCK_TOKENS: Kind = Kind::Count { min: 8, max: 1_024 };
/// Read-ahead bounds: up to the longest chain that one query can contain.
pub(super) const PREFETCH_BLOCKS: Kind = Kind::Count { min: 0, max: 4_096 };

/// Bounds of the bits per quantized number. Only 4 and 8 correspond to codec levels.
pub(super) const QUANTIZATION_BITS: Kind = Kind::Count { min: 4, max: 16 };
/// Stored size as a fraction of the original size; no codec gets below 1 %.
pub(super) const COMPRESSION_RATIO: Kind = Kind::Ratio {
    min: 0.01,
    max: 1.0,
};

/// Defines a setting whose conversion follows from the type of its field.
macro_rules! setting {
    ($path:literal, $kind:expr, $($field:ident).+, $doc:literal) => {
        Key {
            path: $path,
            kind: $kind,
            doc: $doc,
            meaning: Meaning::Setting {
                get: |settings| Plain::to_value(&settings.$($field).+),
                set: |settings, value| {
                    settings.$($field).+ = Plain::from_value(value)?;
                    Some(())
                },
            },
            secret: false,
        }
    };
}

/// A setting that is a number of bytes.
macro_rules! bytes {
    ($path:literal, $min:expr, $max:expr, $($field:ident).+, $doc:literal) => {
        Key {
            path: $path,
            kind: Kind::Bytes { min: $min, max: $max },
            doc: $doc,
            meaning: Meaning::Setting {
                get: |settings| Value::Bytes(u64::from(settings.$($field).+)),
                set: |settings, value| {
                    settings.$($field).+ = ByteCount::from_value(value)?.0.try_into().ok()?;
                    Some(())
                },
            },
            secret: false,
        }
    };
}

pub(super) use {bytes, setting};

/// Returns the value type of a setting that is a 32-bit count from 1 to `max`.
pub(super) const fn count(max: u32) -> Kind {
    // Widening; `u64::from` is not const.
    #[expect(clippy::as_conversions, reason = "u32 to u64 never loses anything")]
    Kind::Count {
        min: 1,
        max: max as u64,
    }
}

/// The value type of a setting that is a duration from one millisecond to twelve hours.
pub(super) const TIME: Kind = Kind::Time {
    min_ms: 1,
    max_ms: HALF_DAY_MS,
};

/// The native settings in this module's sections, and `preset`.
pub(super) const KEYS: &[Key] = &[
    Key {
        path: "preset",
        kind: Kind::Choice(&PRESETS),
        doc: "Named set of defaults.",
        meaning: Meaning::Preset,
        secret: false,
    },
    setting!(
        "node.name",
        Kind::Name,
        node.name,
        "Node name in logs, metrics and status."
    ),
    setting!(
        "node.dedicated",
        Kind::Flag,
        hardware.dedicated,
        "The node has its container's or machine's memory to itself, so cache.bytes_max defaults to all that fits, \
         unless the node loads a model's folder."
    ),
    setting!(
        "node.numa",
        Kind::Flag,
        hardware.numa,
        "Run on the cores, and so use the memory, that are nearest to the node's GPUs, or else to its RDMA devices."
    ),
    setting!(
        "node.data",
        Kind::Path,
        node.data,
        "Folder for what outlasts a restart, one for each node. With persistence.path, the default is that path with the ending .data."
    ),
    setting!(
        "node.ephemeral",
        Kind::Flag,
        lifecycle.ephemeral,
        "Keep nothing: every start is empty. A member still needs node.data for its votes."
    ),
    setting!(
        "cache.enabled",
        Kind::Flag,
        cache.enabled,
        "If false, inference requests bypass the cache, no GPU is used and nothing is prefetched. Engines and Redis clients still store and load."
    ),
    setting!(
        "cache.strategy",
        Kind::Choice(STRATEGIES),
        cache.strategy,
        "Eviction policy and block encoding."
    ),
    setting!(
        "cache.policy",
        Kind::Name,
        cache.policy,
        "Overrides the strategy's eviction policy; see docs/policies.md."
    ),
    setting!(
        "cache.compress",
        Kind::Flag,
        cache.encoding.compress,
        "Compress blocks losslessly; implied by `compressed`."
    ),
    setting!(
        "cache.quantize",
        Kind::Flag,
        cache.encoding.quantize,
        "Quantize blocks within each service's error_max; implied by `quantized`."
    ),
    setting!(
        "cache.shrink",
        Kind::Flag,
        cache.encoding.shrink,
        "Under `adaptive`, encode blocks before evicting them; lossless unless the service sets error_max."
    ),
    setting!(
        "cache.quantization_bits",
        QUANTIZATION_BITS,
        cache.encoding.bits,
        "Fewest bits per number, 8 or 4. Default: as few as error_max allows."
    ),
    setting!(
        "cache.compression_ratio",
        COMPRESSION_RATIO,
        cache.encoding.ratio,
        "Target ratio of stored to original bytes; startup fails if it is unreachable."
    ),
    bytes!(
        "cache.bytes_max",
        1,
        BYTES_MAX,
        cache.bytes_max,
        "The node's budget for blocks and entries. A memory limit below 2GiB lowers the default; see also node.dedicated."
    ),
    setting!(
        "cache.tokens_max",
        Kind::Count {
            min: 1,
            max: 1 << 48
        },
        cache.tokens_max,
        "The node's budget in cached tokens; the first budget reached applies."
    ),
    bytes!(
        "cache.entry_bytes_max",
        0,
        BYTES_MAX,
        cache.entry_bytes_max,
        "Part of bytes_max available to entries, including cached responses. With resp.bind or service_doors.open, the default is half of bytes_max."
    ),
    setting!(
        "cache.block_tokens",
        BLOCK_TOKENS,
        cache.block_tokens,
        "Tokens per block."
    ),
    setting!(
        "cache.devices",
        Kind::Devices,
        cache.devices,
        "Number of host shards, which share the entries; `auto` is one per core up to 16, or fewer for a small budget, and adds a shard for each GPU."
    ),
    setting!(
        "cache.device",
        Kind::Text,
        cache.device,
        "GPUs to use: `auto`, `cpu` for none, `cuda` for all, `cuda:N`, or a UUID."
    ),
    setting!(
        "cache.use_cuda",
        Kind::Flag,
        cache.use_cuda,
        "True asks for the GPUs, with a warning if there are none; false turns them off."
    ),
    bytes!(
        "cache.gpu_bytes_max",
        0,
        BYTES_MAX,
        cache.gpu_bytes_max,
        "Budget of each GPU, in addition to bytes_max; with 0 it stores nothing but still serves engines. The default is 256MiB if `device` or `use_cuda` asks for GPUs."
    ),
    setting!(
        "cache.pin_memory",
        Kind::Flag,
        cache.pin_memory,
        "Pin all of bytes_max once a GPU is open, so that GPUs copy to and from it directly."
    ),
    setting!(
        "cache.ecc",
        Kind::Flag,
        hardware.ecc,
        "Whether the memory corrects errors; by default, as the kernel shows. If not, each block is hashed in full before a GPU uses it."
    ),
    replaced_by_ecc("cache.verify_in_background"),
    replaced_by_ecc("cache.verify_in_full"),
    bytes!(
        "cache.page_bytes",
        1 << 10,
        16 << 20,
        cache.page_bytes,
        "Allocation unit; a power of two."
    ),
    setting!(
        "cache.watermark_high",
        Kind::Ratio {
            min: 0.01,
            max: 1.0
        },
        cache.watermark_high,
        "Fraction of the budget at which eviction starts."
    ),
    setting!(
        "cache.watermark_low",
        Kind::Ratio { min: 0.0, max: 1.0 },
        cache.watermark_low,
        "Fraction at which eviction stops; below watermark_high."
    ),
    setting!(
        "cache.lease_ms_max",
        count(3_600_000),
        cache.lease_ms_max,
        "Longest read lease, in milliseconds."
    ),
    setting!(
        "cache.prefetch",
        Kind::Flag,
        cache.prefetch,
        "Prefetch blocks from other nodes."
    ),
    setting!(
        "cache.retention_is_hint",
        Kind::Flag,
        cache.retention_is_hint,
        "A duration in `prompt_cache_retention` guarantees nothing; only marks keep a prompt."
    ),
    Key {
        path: "cache.clear_keeps_work",
        kind: Kind::Flag,
        doc: "Ignored: clearing a cache always keeps users' work.",
        meaning: Meaning::Always {
            only: Some("true"),
            because: "`/clear` keeps users' work, and `/clear/all` deletes it",
        },
        secret: false,
    },
    setting!(
        "cache.work_retention",
        Kind::Time {
            min_ms: 3_600 * 1_000,
            max_ms: 3_650 * 24 * 3_600 * 1_000,
        },
        lifecycle.work_retention,
        "How long the services keep new work after its last change. Without it, work stays until it is deleted."
    ),
    setting!(
        "cache.explain_misses",
        Kind::Flag,
        insight.explain_misses,
        "Find the reason for each missed token, and the hit rate at other capacities."
    ),
    setting!(
        "cache.memory_path",
        Kind::Path,
        lifecycle.memory_path,
        "Folder on tmpfs or hugetlbfs, one for each node. It holds the blocks in memory, which then outlast a clean restart."
    ),
    setting!(
        "cache.remote_read_ahead",
        Kind::Flag,
        cache.remote_read_ahead,
        "Read ahead from other nodes too, and not only from disk."
    ),
    setting!(
        "cache.prefetch_blocks",
        PREFETCH_BLOCKS,
        cache.prefetch_blocks,
        "Most blocks to read ahead in a chain; 0 disables read-ahead."
    ),
    Key {
        path: "model.seed",
        kind: Kind::Count {
            min: 0,
            max: u64::MAX,
        },
        doc: "For tests: use random weights from this seed, unless model.folder is set.",
        meaning: Meaning::Setting {
            get: |settings| match settings.model.source {
                ModelSource::Reference { seed } => Value::Count(seed),
                ModelSource::BuiltIn | ModelSource::Folder(_) => Value::Absent,
            },
            set: |settings, value| {
                if let Some(seed) = Option::from_value(value)?
                    && !matches!(settings.model.source, ModelSource::Folder(_))
                {
                    settings.model.source = ModelSource::Reference { seed };
                }
                Some(())
            },
        },
        secret: false,
    },
    Key {
        path: "model.folder",
        kind: Kind::Path,
        doc: "Hugging Face model directory, org/name[@revision] on the hub, or `built-in` for a toy. Without it the toy runs, but the services write nothing.",
        meaning: Meaning::Setting {
            get: |settings| match &settings.model.source {
                ModelSource::BuiltIn if settings.model.names_built_in => {
                    Value::Path(ModelSettings::BUILT_IN.into())
                }
                ModelSource::BuiltIn | ModelSource::Reference { .. } => Value::Absent,
                ModelSource::Folder(folder) => Value::Path(folder.clone()),
            },
            set: |settings, value| {
                let model = &mut settings.model;
                match Option::<std::path::PathBuf>::from_value(value)? {
                    Some(name) if name.as_os_str() == ModelSettings::BUILT_IN => {
                        model.names_built_in = true;
                    }
                    Some(folder) => model.source = ModelSource::Folder(folder),
                    None => {}
                }
                Some(())
            },
        },
        secret: false,
    },
    setting!(
        "model.name",
        Kind::Text,
        model.name,
        "Overrides the model name that clients use."
    ),
    setting!(
        "model.kv_dtype",
        Kind::Choice(DTYPES),
        model.kv_dtype,
        "K/V data type: float32, float16 or bfloat16."
    ),
    setting!(
        "model.context_tokens_max",
        count(u32::MAX),
        model.context_tokens_max,
        "Shortens the model's context."
    ),
    setting!(
        "model.threads",
        count(1_024),
        model.threads,
        "Compute threads. Default: all cores, or fewer under a tight memory limit."
    ),
    setting!(
        "model.servers",
        Kind::Names,
        model.servers,
        "Outbound targets with an OpenAI-compatible API to use instead of a local model; `prefill:NAME` only prefills."
    ),
    setting!(
        "model.server_salt",
        Kind::Flag,
        model.server_salt,
        "Send those servers a `cache_salt` per service; disable if they reject it."
    ),
    setting!(
        "model.upgrade_salts",
        Kind::Flag,
        model.upgrade_salts,
        "Charge and clear the servers' blocks also for services that an earlier release created; their prompts miss once."
    ),
    setting!(
        "model.embedding_folder",
        Kind::Path,
        embedding.folder,
        "BERT sentence model for the Detector's semantic route: a directory, or org/name on the hub."
    ),
    setting!(
        "model.embedding_name",
        Kind::Text,
        embedding.name,
        "An embedding model of model.servers, to use instead of model.embedding_folder."
    ),
    setting!(
        "process.generations_concurrent_max",
        count(1 << 20),
        process.generations_concurrent_max,
        "Most concurrent generations; with `model.servers`, their `calls_max` are the limit."
    ),
    setting!(
        "process.queue_max",
        Kind::Count {
            min: 0,
            max: 1 << 20
        },
        process.queue_max,
        "Most requests queued for generation."
    ),
    setting!(
        "process.response_cache",
        Kind::Flag,
        process.response_cache,
        "Cache whole responses."
    ),
    setting!(
        "process.response_ttl",
        Kind::Time {
            min_ms: 1,
            max_ms: 365 * 86_400 * 1_000
        },
        process.response_ttl,
        "TTL of a cached response."
    ),
    setting!(
        "process.session_ttl",
        Kind::Time {
            min_ms: 1_000,
            max_ms: 365 * 86_400 * 1_000
        },
        process.session_ttl,
        "TTL of a conversation, from its last message."
    ),
    setting!(
        "process.default_max_length",
        count(10_000),
        process.default_max_length,
        "Default number of tokens to generate."
    ),
    setting!(
        "process.max_length_max",
        count(1 << 20),
        process.max_length_max,
        "Most tokens a request may generate."
    ),
    setting!(
        "process.text_chars_max",
        count(1 << 30),
        process.text_chars_max,
        "Longest request text, in characters."
    ),
    bytes!(
        "limits.body_bytes_max",
        1 << 10,
        4 << 30,
        limits.body_bytes_max,
        "Largest request body."
    ),
    bytes!(
        "limits.upload_bytes_max",
        1 << 10,
        4 << 30,
        limits.upload_bytes_max,
        "Largest HTTP body that stores blocks. If only limits.body_bytes_max is set, it has that value."
    ),
    setting!(
        "limits.requests_concurrent_max",
        count(1 << 20),
        limits.requests_concurrent_max,
        "Most concurrent requests per listener."
    ),
    setting!(
        "limits.connections_max",
        count(1 << 20),
        limits.connections_max,
        "Most connections per listener, including idle ones."
    ),
    setting!(
        "limits.request_timeout",
        TIME,
        limits.request_timeout,
        "Time limit from request headers to the end of the response."
    ),
    setting!(
        "limits.header_timeout",
        TIME,
        limits.header_timeout,
        "Time limit for sending request headers."
    ),
    setting!(
        "limits.shutdown_timeout",
        TIME,
        limits.shutdown_timeout,
        "At shutdown, time limit for requests in progress, and for writing memory to the disk tier beside them."
    ),
    setting!(
        "limits.drain_timeout",
        TIME,
        limits.drain_timeout,
        "At shutdown, time limit for handing slots to other members."
    ),
    setting!(
        "limits.shutdown_delay",
        Kind::Time {
            min_ms: 0,
            max_ms: HALF_DAY_MS
        },
        limits.shutdown_delay,
        "At shutdown, minimum time to keep serving while /readyz fails."
    ),
    setting!(
        "limits.rates",
        Kind::Flag,
        limits.rates,
        "Enforce rate limits; see docs/limits.md."
    ),
    setting!(
        "limits.service_rate",
        Kind::Rate,
        limits.service_rate,
        "Cluster-wide rate per client on a service listener."
    ),
    setting!(
        "limits.engine_rate",
        Kind::Rate,
        limits.engine_rate,
        "Cluster-wide rate per client on the main listener's model routes."
    ),
    setting!(
        "limits.block_rate",
        Kind::Rate,
        limits.block_rate,
        "Cluster-wide rate per client for blocks and entries."
    ),
    setting!(
        "limits.admin_rate",
        Kind::Rate,
        limits.admin_rate,
        "Cluster-wide rate per client on the admin listener."
    ),
    setting!(
        "limits.proof_rate",
        Kind::Rate,
        limits.proof_rate,
        "Failed authentications per address and node; applies even without limits.rates."
    ),
    setting!(
        "service_doors.open",
        Kind::Flag,
        service_doors.open,
        "Open a listener for each service that has a profile."
    ),
    setting!(
        "service_doors.host",
        Kind::Host,
        service_doors.host,
        "Address of the service listeners; any but loopback requires authentication and TLS."
    ),
    setting!(
        "service_doors.profiles",
        Kind::Path,
        service_doors.profiles,
        "Directory of YAML profiles that add or replace services; see docs/services.md."
    ),
    Key {
        path: "log.format",
        kind: Kind::Choice(&["auto", "text", "json", ECS]),
        doc: "`text`, `json`, `ecs` (JSON with Elastic Common Schema names), or `auto`: text on a terminal, otherwise JSON.",
        meaning: Meaning::Setting {
            get: |settings| {
                if settings.log.ecs {
                    Value::Text(ECS.to_owned())
                } else {
                    settings.log.format.to_value()
                }
            },
            set: |settings, value| {
                settings.log.ecs = matches!(value, Value::Text(text) if text == ECS);
                settings.log.format = if settings.log.ecs {
                    LogFormat::Json
                } else {
                    LogFormat::from_value(value)?
                };
                Some(())
            },
        },
        secret: false,
    },
    setting!(
        "log.level",
        Kind::Text,
        log.level,
        "A level, or directives such as `info,ultrakv_gateway=debug`."
    ),
    setting!(
        "log.trace_target",
        Kind::Text,
        insight.trace_target,
        "An outbound target that receives the spans of sampled traces, by OTLP over HTTP."
    ),
];

const fn replaced_by_ecc(path: &'static str) -> Key {
    Key {
        path,
        kind: Kind::Flag,
        doc: "Ignored: see cache.ecc.",
        meaning: Meaning::Always {
            only: None,
            because: "cache.ecc decides how the blocks that a GPU loads are verified",
        },
        secret: false,
    }
}
