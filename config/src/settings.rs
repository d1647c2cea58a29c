//! The validated settings, in the units that their names end with.
//!
//! A [`Settings`] from [`crate::load`] needs no further checks, and [`crate::Loaded::origins`] records where each value came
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
mod doors;
mod encoding;
mod options;
mod outbound;
mod persistence;
mod service;

pub use backup::BackupSettings;
pub use cluster::ClusterSettings;
pub use database::{DatabaseSettings, DatabaseUrl};
pub use doors::{
    AuditSettings, AuthSettings, BinarySettings, DoorSettings, RespSettings, TlsSettings,
};
pub use encoding::{BlockEncoding, ERROR_PPM_DEFAULT, EncodingSettings, Rung, ServiceStorage};
pub use options::StrategyOptions;
pub(crate) use options::{millionths, share};
pub use outbound::{OutboundSettings, TargetSettings};
pub use persistence::PersistenceSettings;
pub use service::{ServiceDoorSettings, ServiceSettings};

/// Bytes in one mebibyte.
const MIB: u64 = 1 << 20;

/// The service every caller belongs to when no token says otherwise.
pub const DEFAULT_SERVICE: &str = "default";

/// The weight of a service that says nothing.
pub const WEIGHT_DEFAULT: u32 = 100;

/// How long the callers of a service with a profile wait for a generation slot, where it says nothing: what the original system documents
/// for an answer that is not cached. Programs give up after ten seconds or more.
pub const WAIT_MAX_DEFAULT: Duration = Duration::from_secs(5);

/// The service whose token opens the admin door.
pub const ADMIN_SERVICE: &str = "admin";

/// Marks a name in `model.servers` as that of a server that only prefills.
pub const PREFILL_PREFIX: &str = "prefill:";

/// Everything a node is told.
#[derive(Debug, Clone, PartialEq)]
pub struct Settings {
    /// Who this node is.
    pub node: NodeSettings,
    /// The main HTTP door.
    pub http: DoorSettings,
    /// The admin door.
    pub admin: DoorSettings,
    /// The binary protocol for inference engines.
    pub binary: BinarySettings,
    /// The listener for Redis clients.
    pub resp: RespSettings,
    /// The cluster it belongs to.
    pub cluster: ClusterSettings,
    /// How much is cached, where, and what goes first.
    pub cache: CacheSettings,
    /// The disk tier.
    pub persistence: PersistenceSettings,
    /// Backups.
    pub backup: BackupSettings,
    /// The database for usage and audit records.
    pub database: DatabaseSettings,
    /// Which model answers.
    pub model: ModelSettings,
    /// How requests are run.
    pub process: ProcessSettings,
    /// Whom the node may call.
    pub outbound: OutboundSettings,
    /// What a client may ask of a door.
    pub limits: LimitSettings,
    /// The configured callers, by name; [`DEFAULT_SERVICE`] is always among them.
    pub services: BTreeMap<String, ServiceSettings>,
    /// The doors that services have of their own.
    pub service_doors: ServiceDoorSettings,
    /// Who may come in.
    pub auth: AuthSettings,
    /// What is written down of them.
    pub audit: AuditSettings,
    /// How the node speaks to its operator.
    pub log: LogSettings,
}

/// Who this node is.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct NodeSettings {
    /// The name in logs, metrics and status.
    pub name: String,
    /// The folder that outlives the process; a member of a cluster needs one.
    pub data: Option<PathBuf>,
}

/// How much is cached, where, and what goes first.
#[derive(Debug, Clone, PartialEq)]
pub struct CacheSettings {
    /// When false, nothing is read from or written to the cache and every request is computed.
    pub enabled: bool,
    /// What the operator asked for: an order of eviction, and how blocks are stored.
    pub strategy: Strategy,
    /// The order of eviction by name, when it is not the strategy's own.
    pub policy: Option<String>,
    /// How blocks are stored, where the strategy does not say or is not to decide.
    pub encoding: EncodingSettings,
    /// The node's budget; never exceeded.
    pub bytes_max: u64,
    /// The node's budget in tokens of cached blocks; whichever budget is reached first binds.
    pub tokens_max: Option<u64>,
    /// The part of `bytes_max` that entries (cached responses) may take.
    pub entry_bytes_max: u64,
    /// Tokens in one block.
    pub block_tokens: u32,
    /// How many shards, and on which devices.
    pub devices: Devices,
    /// Which GPUs to use: `auto`, `cpu`, `cuda`, `cuda:N` or a UUID.
    pub device: String,
    /// True asks for the GPUs, and false turns them off.
    pub use_cuda: Option<bool>,
    /// The budget of each GPU, beside `bytes_max`.
    pub gpu_bytes_max: u64,
    /// Whether copies to and from a GPU go through pinned host memory.
    pub pin_memory: bool,
    /// The unit in which arenas give room; a power of two.
    pub page_bytes: u32,
    /// The share of the budget at which eviction starts, in `0.0..=1.0`.
    pub watermark_high: f64,
    /// The share of the budget at which eviction stops; below `watermark_high`.
    pub watermark_low: f64,
    /// The longest lease a reader may ask for.
    pub lease_ms_max: u32,
    /// Whether blocks are fetched from other nodes before they are asked for.
    pub prefetch: bool,
    /// Blocks read ahead of a chain that is read piece by piece, at most; 0 for none.
    pub prefetch_blocks: u32,
}

/// What the operator asked the cache to do when it runs out of room: the six documented names. Each is an order of eviction
/// and a way to store blocks.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum Strategy {
    /// Least recently used goes first; raw.
    Lru,
    /// Least frequently used goes first, with ageing; raw.
    Lfu,
    /// Least expected saving goes first, learned from the traffic; raw.
    Adaptive,
    /// As adaptive, in small pages.
    Paged,
    /// As adaptive, and blocks are made smaller without loss.
    Compressed,
    /// As adaptive, and blocks are in as few bits as each service accepts.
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

    /// The documented name.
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

    /// Its order of eviction, as the cache's register of policies names it.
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
    /// Why a service cannot have this strategy of its own; none where it can. For what is ordered while a node runs: settings that were
    /// loaded were checked.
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
    /// The order of eviction that runs on this node, as the cache's register of policies names it.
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

/// Which model answers.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ModelSettings {
    /// Where the weights come from.
    pub source: ModelSource,
    /// The name clients see; the model's own when none is given.
    pub name: Option<String>,
    /// How keys and values are stored.
    pub kv_dtype: KvDtype,
    /// A shorter context than the model's own.
    pub context_tokens_max: Option<u32>,
    /// Threads for arithmetic; all cores when none is given.
    pub threads: Option<u32>,
    /// The targets that answer in its place; with any, no model is loaded here.
    pub servers: Vec<String>,
    /// Whether the servers are told a salt of the calling service.
    pub server_salt: bool,
}

/// Where the weights come from.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum ModelSource {
    /// The small model inside the binary, which continues English text byte by byte.
    BuiltIn,
    /// The reference model, made from a seed; its text has no meaning.
    Reference {
        /// Equal seeds make equal weights.
        seed: u64,
    },
    /// A folder in the Hugging Face layout: `config.json`, safetensors, `tokenizer.json`; where there is none, the name of a model on
    /// the hub.
    Folder(PathBuf),
}

/// How keys and values are stored.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum KvDtype {
    /// Four bytes a number.
    F32,
    /// Two bytes, ten bits of mantissa.
    F16,
    /// Two bytes, seven bits of mantissa.
    Bf16,
}

impl KvDtype {
    /// The documented name.
    #[must_use]
    pub const fn name(self) -> &'static str {
        match self {
            Self::F32 => "float32",
            Self::F16 => "float16",
            Self::Bf16 => "bfloat16",
        }
    }

    /// Bytes of one number.
    #[must_use]
    pub const fn bytes(self) -> u64 {
        match self {
            Self::F32 => 4,
            Self::F16 | Self::Bf16 => 2,
        }
    }
}

/// How requests are run.
#[derive(Debug, Clone, PartialEq)]
pub struct ProcessSettings {
    /// Generations that compute at the same time.
    pub generations_concurrent_max: u32,
    /// Requests that wait for their turn; the next one is told to come back later.
    pub queue_max: u32,
    /// Whether whole answers are kept and given again.
    pub response_cache: bool,
    /// How long a kept answer is good for.
    pub response_ttl: Duration,
    /// How long what was said in a conversation is kept after its last message.
    pub session_ttl: Duration,
    /// Tokens generated when the request does not say.
    pub default_max_length: u32,
    /// The most tokens a request may ask for.
    pub max_length_max: u32,
    /// The longest text of a request, in characters.
    pub text_chars_max: u32,
}

/// What a client may ask of a door.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct LimitSettings {
    /// The largest request body.
    pub body_bytes_max: u64,
    /// The largest body of a request that stores blocks.
    pub upload_bytes_max: u64,
    /// Requests a door works on at the same time.
    pub requests_concurrent_max: u32,
    /// Connections a door keeps open, idle ones included.
    pub connections_max: u32,
    /// From the last byte of the head to the last byte of the answer.
    pub request_timeout: Duration,
    /// From the first byte of a connection to the end of the request's head.
    pub header_timeout: Duration,
    /// How long a stopping node waits for requests it has begun.
    pub shutdown_timeout: Duration,
    /// How long a stopping member of a cluster hands its slots over before it closes its doors.
    pub drain_timeout: Duration,
    /// How long at least a stopping node says that it is not ready before it closes its doors.
    pub shutdown_delay: Duration,
    /// Whether requests over time are held to the rates below.
    pub rates: bool,
    /// What one client may ask of a service's door, in the whole cluster.
    pub service_rate: Rate,
    /// What one client may ask of the doors to the model.
    pub engine_rate: Rate,
    /// What one client may ask of the doors to blocks and entries.
    pub block_rate: Rate,
    /// What one client may ask of the admin door.
    pub admin_rate: Rate,
    /// Worthless proofs that one address may show; held to whatever `rates` says.
    pub proof_rate: Rate,
}

/// How the node speaks to its operator.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct LogSettings {
    /// The shape of a line.
    pub format: LogFormat,
    /// Whether JSON lines use the field names of the Elastic Common Schema.
    pub ecs: bool,
    /// What is said: a level, or directives such as `info,ultrakv_gateway=debug`.
    pub level: String,
}

/// The shape of a log line.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum LogFormat {
    /// Text on a terminal, JSON elsewhere.
    Auto,
    /// For people.
    Text,
    /// For machines: one object a line.
    Json,
}

impl Default for Settings {
    fn default() -> Self {
        Self {
            node: NodeSettings {
                name: "ultrakv".to_owned(),
                data: None,
            },
            http: DoorSettings::plain(ports::loopback(ports::HTTP)),
            admin: DoorSettings::plain(ports::loopback(ports::ADMIN)),
            binary: BinarySettings::default(),
            resp: RespSettings::default(),
            persistence: PersistenceSettings::default(),
            backup: BackupSettings::default(),
            database: DatabaseSettings::default(),
            cluster: ClusterSettings::default(),
            cache: CacheSettings::default(),
            model: ModelSettings::default(),
            process: ProcessSettings::default(),
            outbound: OutboundSettings::default(),
            limits: LimitSettings::default(),
            services: BTreeMap::from([(DEFAULT_SERVICE.to_owned(), ServiceSettings::default())]),
            service_doors: ServiceDoorSettings::default(),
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
            gpu_bytes_max: 256 * MIB,
            pin_memory: true,
            page_bytes: 1 << 10,
            watermark_high: 0.99,
            watermark_low: 0.98,
            lease_ms_max: 60_000,
            prefetch: true,
            prefetch_blocks: 16,
        }
    }
}

impl Default for ModelSettings {
    fn default() -> Self {
        Self {
            source: ModelSource::BuiltIn,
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
