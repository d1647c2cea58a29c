//! Loads settings from YAML, environment variables and flags into validated types.
//!
//! This crate defines every key, its name in the original system, and its error messages. It does not depend on the crates that
//! use the settings.
//!
//! ```text
//! file, variable, flag ──► Given (raw value and origin) ──► Settings (validated)
//!            yaml, environment            settle, check
//! ```

#![warn(clippy::indexing_slicing)]

mod address;
mod check;
mod dotenv;
mod environment;
mod folders;
mod key;
mod load;
pub mod memory;
mod plain;
mod plan;
pub mod ports;
mod preset;
mod problem;
mod profile;
mod schema;
mod settings;
mod settle;
mod show;
mod shown_url;
mod source;
mod suggest;
pub mod text;
mod value;
mod yaml;

pub use environment::{COMMAND_LINE_VARIABLES, is_prefixed};
pub use folders::TIER_SKIPPED_FILE;
pub use load::{load, load_unchecked, load_within};
pub use plan::{Binds, NumberType, Plan, PlanRequest, PlanRow, PlanWarning, Shape, plan};
pub use problem::{ConfigError, Origin, Problem, Warning};
pub use profile::{Field, FieldKind, Fields, Keep, LocalizedText, Method, Mount, Profile, Route};
pub use schema::schema;
pub use settings::{
    ADMIN_SERVICE, AuditSettings, AuthSettings, BackupSettings, BinarySettings, BlockEncoding,
    CacheSettings, ClusterSettings, CodecLevel, DEFAULT_SERVICE, DatabaseSettings, DatabaseUrl,
    Devices, ERROR_PPM_DEFAULT, EmbeddingSettings, EncodingSettings, HardwareSettings,
    InsightSettings, KvDtype, LifecycleSettings, LimitSettings, ListenerSettings, LogFormat,
    LogSettings, ModelSettings, ModelSource, NodeSettings, OutboundSettings, PREFILL_PREFIX,
    PersistenceSettings, ProcessSettings, RespSettings, ServiceListenerSettings, ServiceSettings,
    ServiceStorage, Settings, Strategy, StrategyOptions, TargetSettings, TlsSettings,
    WAIT_MAX_DEFAULT, WEIGHT_DEFAULT,
};
pub use settle::{Loaded, ShapeHints};
pub use show::{Effective, effective, to_yaml};
pub use shown_url::ShownUrl;
pub use source::{FlagValue, Sources};
pub use suggest::closest;
pub use value::{Rate, RateError};
