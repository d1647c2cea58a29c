//! Settings of services and their listeners.

use std::net::{IpAddr, Ipv4Addr};
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use ipnet::IpNet;

use super::{Strategy, StrategyOptions};
use crate::profile::Profile;
use crate::value::Rate;

/// Settings of one service.
#[derive(Debug, Clone, Default, PartialEq)]
pub struct ServiceSettings {
    /// Services in the same share group reuse each other's blocks; a service without a group shares none.
    pub share_group: Option<String>,
    /// Overrides the node's strategy (block encoding and eviction policy) for this service.
    pub strategy: Option<Strategy>,
    /// The encoding and read-ahead options that accompany the service's cache strategy.
    pub options: StrategyOptions,
    /// Overrides [`super::CacheSettings::retention_is_hint`].
    pub retention_is_hint: Option<bool>,
    /// Port of the service's listener; 0 lets the system choose.
    pub port: Option<u16>,
    /// TTL of the service's cached responses; defaults to the node's.
    pub response_ttl: Option<Duration>,
    /// Name of the default queue priority of the service's generations.
    pub priority: Option<String>,
    /// The most concurrent requests of the service.
    pub requests_concurrent_max: Option<u32>,
    /// The service's cluster-wide quota of bytes for blocks and entries.
    pub bytes_max: Option<u64>,
    /// The service's cluster-wide quota of cached tokens.
    pub tokens_max: Option<u64>,
    /// Rate limit per client; overrides the listener's.
    pub rate: Option<Rate>,
    /// Relative share of the generation slots when services compete for them; defaults to [`crate::WEIGHT_DEFAULT`].
    pub weight: Option<u32>,
    /// Longest predicted wait for a generation slot with which a request is admitted. Defaults to [`crate::WAIT_MAX_DEFAULT`] for a
    /// service with a profile, and otherwise to the request's remaining time.
    pub wait_max: Option<Duration>,
    /// Allowed client networks, on every listener; empty allows all.
    pub allow: Vec<IpNet>,
    /// Refused client networks.
    pub deny: Vec<IpNet>,
    /// Outbound target to notify when one of the service's tasks ends.
    pub webhook: Option<String>,
    /// Name of the default acknowledgement level of entry writes.
    pub ack: Option<String>,
    /// Name of the storage mode for the values of Redis clients; entries by default.
    pub resp_values: Option<String>,
    /// The routes of the service's own listener; `None` for a service that only uses the shared listeners.
    pub profile: Option<Arc<Profile>>,
}

/// Settings of the listeners of services that have a profile.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ServiceListenerSettings {
    /// Whether the listeners of the business services are opened.
    pub open: bool,
    /// The IP address on which all business services listen, each on its own port.
    pub host: IpAddr,
    /// Folder of profiles that add to or replace the built-in ones.
    pub profiles: Option<PathBuf>,
}

impl Default for ServiceListenerSettings {
    fn default() -> Self {
        Self {
            open: false,
            host: IpAddr::V4(Ipv4Addr::LOCALHOST),
            profiles: None,
        }
    }
}
