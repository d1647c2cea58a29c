//! The validated settings, in the units that their names end with.
//!
//! A [`Settings`] from [`crate::load()`] needs no further checks, and [`crate::Loaded::origins`] records where each value came
//! from. [`Settings::default`] is a working node that listens on loopback only.

use std::collections::BTreeMap;
use std::path::PathBuf;
use std::time::Duration;

use crate::ports;
use crate::problem::Problem;
use crate::value::Rate;

mod backup;
mod cluster;
mod database;
mod embedding;
mod encoding;
mod hardware;
mod insight;
mod listeners;
mod options;
mod outbound;
mod persistence;
mod service;

pub use backup::BackupSettings;
pub use cluster::ClusterSettings;
pub use database::{DatabaseSettings, DatabaseUrl};
pub use embedding::EmbeddingSettings;
pub use encoding::{
    BlockEncoding, CodecLevel, ERROR_PPM_DEFAULT, EncodingSettings, ServiceStorage,
};
pub use hardware::HardwareSettings;
pub use insight::InsightSettings;
pub use listeners::{
    AuditSettings, AuthSettings, BinarySettings, ListenerSettings, RespSettings, TlsSettings,
};
pub use options::StrategyOptions;
pub(crate) use options::{millionths, share};
pub use outbound::{OutboundSettings, TargetSettings};
pub use persistence::{LifecycleSettings, PersistenceSettings};
pub use service::{ServiceListenerSettings, ServiceSettings};

/// Bytes in one mebibyte.
const MIB: u64 = 1 << 20;

/// The service of callers whose token names no other.
pub const DEFAULT_SERVICE: &str = "default";

/// Default scheduling weight of a service.
pub const WEIGHT_DEFAULT: u32 = 100;

/// Default limit on the wait for a generation slot, for a service with a profile. It is the time that the original system documents
/// for an uncached response. Clients typically time out after ten seconds or more.
pub const WAIT_MAX_DEFAULT: Duration = Duration::from_secs(5);

/// The service whose token grants access to the admin listener.
pub const ADMIN_SERVICE: &str = "admin";

/// Marks a name in `model.servers` as that of a server that only prefills.
pub const PREFILL_PREFIX: &str = "prefill:";

/// All settings of a node.
#[derive(Debug, Clone, PartialEq)]
pub struct Settings {
    /// The node's name and data folder.
    pub node: NodeSettings,
    /// The main HTTP listener.
    pub http: ListenerSettings,
    /// The admin listener.
    pub admin: ListenerSettings,
    /// The binary protocol for inference engines.
    pub binary: BinarySettings,
    /// The listener for Redis clients.
    pub resp: RespSettings,
    /// Cluster membership and replication.
    pub cluster: ClusterSettings,
    /// Cache budgets, devices and eviction.
    pub cache: CacheSettings,
    /// The disk tier.
    pub persistence: PersistenceSettings,
    /// What the cache keeps through a restart, and for how long it keeps work.
    pub lifecycle: LifecycleSettings,
    /// The use of RDMA devices, NUMA nodes and GPUs.
    pub hardware: HardwareSettings,
    /// The source of sentence embeddings.
    pub embedding: EmbeddingSettings,
    /// What the node reports about requests.
    pub insight: InsightSettings,
    /// Backups.
    pub backup: BackupSettings,
    /// The database for usage and audit records.
    pub database: DatabaseSettings,
    /// The model that serves requests.
    pub model: ModelSettings,
    /// The settings of the inference pipeline: concurrency, the response cache and length limits.
    pub process: ProcessSettings,
    /// The servers that the node may call.
    pub outbound: OutboundSettings,
    /// Request and connection limits of the listeners.
    pub limits: LimitSettings,
    /// The configured services (tenants), by name; [`DEFAULT_SERVICE`] is always among them.
    pub services: BTreeMap<String, ServiceSettings>,
    /// The per-service listeners.
    pub service_doors: ServiceListenerSettings,
    /// Authentication.
    pub auth: AuthSettings,
    /// The audit log.
    pub audit: AuditSettings,
    /// Logging.
    pub log: LogSettings,
}

/// The node's name and data folder.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct NodeSettings {
    /// The node's name in logs, metrics and status.
    pub name: String,
    /// The folder for persistent state; required for a cluster member.
    pub data: Option<PathBuf>,
}

/// Cache budgets, devices and eviction.
#[derive(Debug, Clone, PartialEq)]
pub struct CacheSettings {
    /// When false, nothing is read from or written to the cache and every request is computed.
    pub enabled: bool,
    /// The configured strategy: an eviction policy and a block encoding.
    pub strategy: Strategy,
    /// Name of an eviction policy that overrides the strategy's.
    pub policy: Option<String>,
    /// Block encoding options that supplement or override the strategy.
    pub encoding: EncodingSettings,
    /// The node's memory budget for the cache, in bytes.
    pub bytes_max: u64,
    /// The node's budget in tokens of cached blocks; whichever budget is reached first binds.
    pub tokens_max: Option<u64>,
    /// The part of `bytes_max` that entries (cached responses) may take.
    pub entry_bytes_max: u64,
    /// Tokens in one block.
    pub block_tokens: u32,
    /// The number of cache shards, and the devices that hold them.
    pub devices: Devices,
    /// Which GPUs to use: `auto`, `cpu`, `cuda`, `cuda:N` or a UUID.
    pub device: String,
    /// `true` requests the GPUs, and `false` turns them off.
    pub use_cuda: Option<bool>,
    /// The cache's memory budget on each GPU, in addition to the host's `bytes_max`.
    pub gpu_bytes_max: u64,
    /// Whether copies to and from a GPU go through pinned host memory.
    pub pin_memory: bool,
    /// The arenas' allocation unit; a power of two.
    pub page_bytes: u32,
    /// The share of the budget at which eviction starts, in `0.0..=1.0`.
    pub watermark_high: f64,
    /// The share of the budget at which eviction stops; below `watermark_high`.
    pub watermark_low: f64,
    /// The longest lease that a reader may request.
    pub lease_ms_max: u32,
    /// Whether blocks are fetched from other nodes before they are requested.
    pub prefetch: bool,
    /// Most blocks to read ahead in a chain that is read incrementally; 0 disables read-ahead.
    pub prefetch_blocks: u32,
    /// Whether chains are read ahead from other nodes, and not only from disk.
    pub remote_read_ahead: bool,
    /// Whether a duration in `prompt_cache_retention` leaves a prompt to the eviction policy.
    pub retention_is_hint: bool,
}

/// A cache strategy: an eviction policy combined with a block encoding. The six names come from the original system.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum Strategy {
    /// Evicts the least recently used block; stores blocks raw.
    Lru,
    /// Evicts the least frequently used block, with aging; stores blocks raw.
    Lfu,
    /// Evicts the block with the least expected saving, learned from the traffic; stores new blocks raw.
    Adaptive,
    /// Evicts like `Adaptive`, and stores blocks in small arena pages.
    Paged,
    /// Evicts like `Adaptive`, and compresses blocks losslessly.
    Compressed,
    /// Evicts like `Adaptive`, and quantizes blocks to as few bits as each service's error bound allows.
    Quantized,
}

impl Strategy {
    /// Every strategy, in the order the documentation lists them.
    pub const ALL: [Self; 6] = [
        Self::Lru,
        Self::Lfu,
        Self::Adaptive,
        Self::Paged,
        Self::Compressed,
        Self::Quantized,
    ];

    /// The strategy's name in the settings.
    #[must_use]
    pub const fn name(self) -> &'static str {
        match self {
            Self::Lru => "lru",
            Self::Lfu => "lfu",
            Self::Adaptive => "adaptive",
            Self::Paged => "paged",
            Self::Compressed => "compressed",
            Self::Quantized => "quantized",
        }
    }

    /// The strategy with this documented name.
    #[must_use]
    pub fn named(name: &str) -> Option<Self> {
        Self::ALL
            .into_iter()
            .find(|strategy| strategy.name() == name)
    }

    /// Returns the name of the strategy's eviction policy in the cache's policy registry.
    #[must_use]
    pub const fn policy(self) -> &'static str {
        match self {
            Self::Lru => "lru",
            Self::Lfu => "lfuda",
            Self::Adaptive | Self::Paged | Self::Compressed | Self::Quantized => "adaptive",
        }
    }
}

impl Settings {
    /// Returns the reason why a service cannot use this strategy, or `None` if it can. Meant for changes at run time; loaded
    /// settings are already validated.
    #[must_use]
    pub fn refuses_strategy(
        &self,
        service: &str,
        strategy: Strategy,
        options: StrategyOptions,
    ) -> Option<Problem> {
        crate::check::strategy(self, service, strategy, options)
    }
}

impl CacheSettings {
    /// Returns whether the node looks for GPUs.
    #[must_use]
    pub fn may_use_gpus(&self) -> bool {
        let is_off = !self.enabled
            || self.use_cuda == Some(false)
            || self.device.eq_ignore_ascii_case("cpu");
        !is_off && (self.requests_gpus() || self.devices == Devices::Auto)
    }

    /// Returns whether the operator has requested GPUs explicitly, so that their absence deserves a warning.
    #[must_use]
    pub fn requests_gpus(&self) -> bool {
        self.use_cuda == Some(true) || self.names_gpus()
    }

    pub(crate) fn names_gpus(&self) -> bool {
        !matches!(self.device.to_ascii_lowercase().as_str(), "auto" | "cpu")
    }

    /// Returns the name of the node's effective eviction policy in the cache's policy registry.
    #[must_use]
    pub fn policy_name(&self) -> &str {
        self.policy.as_deref().unwrap_or(self.strategy.policy())
    }
}

/// How many shards a node spreads its entries over.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Devices {
    /// One host shard per core, and one shard per GPU.
    Auto,
    /// Exactly this many host shards; at least one.
    Count(u32),
}

/// The model that serves requests.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ModelSettings {
    /// Whether services that an earlier release created also get salts that name them.
    pub upgrade_salts: bool,
    /// Where the weights come from.
    pub source: ModelSource,
    /// Whether the built-in model was asked for, and is not only the default.
    pub names_built_in: bool,
    /// The model name that clients see; defaults to the model's own.
    pub name: Option<String>,
    /// How keys and values are stored.
    pub kv_dtype: KvDtype,
    /// A limit on the context length in tokens, below the model's own; `None` uses the model's.
    pub context_tokens_max: Option<u32>,
    /// The number of threads for the model's arithmetic; defaults to all cores.
    pub threads: Option<u32>,
    /// Outbound targets that serve the model; if there are any, no model is loaded locally.
    pub servers: Vec<String>,
    /// Whether requests to external model servers carry a cache salt for the calling service.
    pub server_salt: bool,
}

impl ModelSettings {
    /// The value of `model.folder` that names the built-in model.
    pub const BUILT_IN: &str = "built-in";

    /// Whether the settings choose a model.
    #[must_use]
    pub fn is_named(&self) -> bool {
        self.names_built_in || self.source != ModelSource::BuiltIn || !self.servers.is_empty()
    }
}

/// Where the weights come from.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum ModelSource {
    /// The small model inside the binary, which continues English text byte by byte.
    BuiltIn,
    /// A test model whose random weights are generated from a seed; its text has no meaning.
    Reference {
        /// The random seed from which the reference model's weights are generated deterministically.
        seed: u64,
    },
    /// A folder in the Hugging Face layout (`config.json`, safetensors, `tokenizer.json`), or, if no such folder exists, the name
    /// of a model on the hub.
    Folder(PathBuf),
}

/// How keys and values are stored.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum KvDtype {
    /// 32-bit floats: four bytes a number.
    F32,
    /// 16-bit floats: two bytes a number, with ten bits of mantissa.
    F16,
    /// Bfloat16: two bytes a number, with seven bits of mantissa.
    Bf16,
}

impl KvDtype {
    /// The data type's name in the settings.
    #[must_use]
    pub const fn name(self) -> &'static str {
        match self {
            Self::F32 => "float32",
            Self::F16 => "float16",
            Self::Bf16 => "bfloat16",
        }
    }

    /// The size of one number of this data type, in bytes.
    #[must_use]
    pub const fn bytes(self) -> u64 {
        match self {
            Self::F32 => 4,
            Self::F16 | Self::Bf16 => 2,
        }
    }
}

/// The settings of the inference pipeline: concurrency, the response cache and length limits.
#[derive(Debug, Clone, PartialEq)]
pub struct ProcessSettings {
    /// The most text generations that compute at the same time.
    pub generations_concurrent_max: u32,
    /// Most requests queued for generation; further ones are rejected and may retry later.
    pub queue_max: u32,
    /// Whether whole responses are cached.
    pub response_cache: bool,
    /// TTL of a cached response.
    pub response_ttl: Duration,
    /// TTL of a conversation's history, from its last message.
    pub session_ttl: Duration,
    /// Tokens to generate if the request sets no length.
    pub default_max_length: u32,
    /// Most tokens that a request may generate.
    pub max_length_max: u32,
    /// The longest text of a request, in characters.
    pub text_chars_max: u32,
}

/// Request and connection limits of the listeners.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct LimitSettings {
    /// The largest request body.
    pub body_bytes_max: u64,
    /// The largest body of a request that stores blocks.
    pub upload_bytes_max: u64,
    /// Most concurrent requests per listener.
    pub requests_concurrent_max: u32,
    /// Most open connections per listener, including idle ones.
    pub connections_max: u32,
    /// Time limit from the end of the request headers to the end of the response.
    pub request_timeout: Duration,
    /// Time limit from the first byte of a connection to the end of the request headers.
    pub header_timeout: Duration,
    /// How long a stopping node waits for requests in progress.
    pub shutdown_timeout: Duration,
    /// How long a stopping cluster member may spend handing over its slots before it closes its listeners.
    pub drain_timeout: Duration,
    /// Minimum time that a stopping node reports not ready before it closes its listeners.
    pub shutdown_delay: Duration,
    /// Whether the request rate limits are enforced.
    pub rates: bool,
    /// Cluster-wide rate limit per client on a service's listener.
    pub service_rate: Rate,
    /// Rate limit per client on the model routes.
    pub engine_rate: Rate,
    /// Rate limit per client on the block and entry routes.
    pub block_rate: Rate,
    /// Rate limit per client on the admin listener.
    pub admin_rate: Rate,
    /// Rate limit on failed authentications per address; enforced regardless of `rates`.
    pub proof_rate: Rate,
}

/// Logging settings.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct LogSettings {
    /// The format of log lines.
    pub format: LogFormat,
    /// Whether JSON lines use the field names of the Elastic Common Schema.
    pub ecs: bool,
    /// Log filter: a level, or directives such as `info,ultrakv_gateway=debug`.
    pub level: String,
}

/// The format of a log line.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum LogFormat {
    /// Logs text on a terminal, and JSON elsewhere.
    Auto,
    /// Human-readable text.
    Text,
    /// One JSON object per line.
    Json,
}

impl Default for Settings {
    fn default() -> Self {
        Self {
            node: NodeSettings {
                name: "ultrakv".to_owned(),
                data: None,
            },
            http: ListenerSettings::plain(ports::loopback(ports::HTTP)),
            admin: ListenerSettings::plain(ports::loopback(ports::ADMIN)),
            binary: BinarySettings::default(),
            resp: RespSettings::default(),
            persistence: PersistenceSettings::default(),
            lifecycle: LifecycleSettings::default(),
            hardware: HardwareSettings::default(),
            embedding: EmbeddingSettings::default(),
            insight: InsightSettings::default(),
            backup: BackupSettings::default(),
            database: DatabaseSettings::default(),
            cluster: ClusterSettings::default(),
            cache: CacheSettings::default(),
            model: ModelSettings::default(),
            process: ProcessSettings::default(),
            outbound: OutboundSettings::default(),
            limits: LimitSettings::default(),
            services: BTreeMap::from([(DEFAULT_SERVICE.to_owned(), ServiceSettings::default())]),
            service_doors: ServiceListenerSettings::default(),
            auth: AuthSettings::default(),
            audit: AuditSettings::default(),
            log: LogSettings {
                format: LogFormat::Auto,
                ecs: false,
                level: "info".to_owned(),
            },
        }
    }
}

impl Default for CacheSettings {
    fn default() -> Self {
        Self {
            enabled: true,
            strategy: Strategy::Adaptive,
            policy: None,
            encoding: EncodingSettings::default(),
            bytes_max: 1024 * MIB,
            tokens_max: None,
            entry_bytes_max: 64 * MIB,
            block_tokens: 64,
            devices: Devices::Auto,
            device: "auto".to_owned(),
            use_cuda: None,
            gpu_bytes_max: 0,
            pin_memory: true,
            page_bytes: 1 << 10,
            watermark_high: 0.99,
            watermark_low: 0.98,
            lease_ms_max: 60_000,
            prefetch: true,
            prefetch_blocks: 16,
            remote_read_ahead: false,
            retention_is_hint: false,
        }
    }
}

impl Default for ModelSettings {
    fn default() -> Self {
        Self {
            upgrade_salts: false,
            source: ModelSource::BuiltIn,
            names_built_in: false,
            name: None,
            kv_dtype: KvDtype::F32,
            context_tokens_max: None,
            threads: None,
            servers: Vec::new(),
            server_salt: true,
        }
    }
}

impl Default for ProcessSettings {
    fn default() -> Self {
        Self {
            generations_concurrent_max: 4,
            queue_max: 256,
            response_cache: true,
            response_ttl: Duration::from_secs(3_600),
            session_ttl: Duration::from_secs(3_600),
            default_max_length: 100,
            max_length_max: 10_000,
            text_chars_max: 100_000,
        }
    }
}

impl Default for LimitSettings {
    fn default() -> Self {
        Self {
            body_bytes_max: 32 * MIB,
            // The largest block, and the framing of a batch.
            upload_bytes_max: 257 * MIB,
            requests_concurrent_max: 512,
            connections_max: 4_096,
            request_timeout: Duration::from_secs(120),
            header_timeout: Duration::from_secs(10),
            shutdown_timeout: Duration::from_secs(20),
            drain_timeout: Duration::from_secs(10),
            shutdown_delay: Duration::ZERO,
            rates: true,
            service_rate: Rate::per_minute(100),
            engine_rate: Rate::per_minute(60_000),
            block_rate: Rate::per_minute(3_000_000),
            admin_rate: Rate::per_minute(60_000),
            proof_rate: Rate::per_minute(60),
        }
    }
}
