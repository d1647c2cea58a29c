//! Settings of services and their listeners.

use std::net::{IpAddr, Ipv4Addr};
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use ipnet::IpNet;

use super::{Strategy, StrategyOptions};
use crate::profile::Profile;
use crate::value::Rate;

/// One configured caller.
#[derive(Debug, Clone, Default, PartialEq)]
pub struct ServiceSettings {
    /// Services of one share group reuse each other's blocks; without a group a service shares with nobody.
    pub share_group: Option<String>,
    /// How its blocks are stored, whatever the node says; as the node says when it is silent. It names their order of eviction too.
    pub strategy: Option<Strategy>,
    /// What it says beside that.
    pub options: StrategyOptions,
    /// The port of its own door; 0 lets the system choose.
    pub port: Option<u16>,
    /// How long its kept answers are good for; as the node says when it is silent.
    pub response_ttl: Option<Duration>,
    /// Its generations' place in the queue, by name, where a request does not say.
    pub priority: Option<String>,
    /// Requests that it works on at the same time.
    pub requests_concurrent_max: Option<u32>,
    /// Bytes of blocks and entries that it may use in the whole cluster.
    pub bytes_max: Option<u64>,
    /// Tokens of blocks that it may keep in the whole cluster.
    pub tokens_max: Option<u64>,
    /// What one of its clients may ask, whatever the door says.
    pub rate: Option<Rate>,
    /// Its part of the generation slots when several services want them, beside the others' parts; [`crate::WEIGHT_DEFAULT`] where
    /// nothing is said.
    pub weight: Option<u32>,
    /// The longest wait for a generation slot with which its callers are let in; without it [`crate::WAIT_MAX_DEFAULT`] for a service with
    /// a profile, and for others as long as their requests have time.
    pub wait_max: Option<Duration>,
    /// Networks that its callers may be in, whatever the doors say; all of them when it is empty.
    pub allow: Vec<IpNet>,
    /// Networks that they may not be in.
    pub deny: Vec<IpNet>,
    /// The target that is told of each of its tasks that ends.
    pub webhook: Option<String>,
    /// When its writes of entries are acknowledged, by name, where a request does not say.
    pub ack: Option<String>,
    /// What the values of its Redis clients are, by name; entries without it.
    pub resp_values: Option<String>,
    /// What it can be asked at a door of its own; nothing for a caller of the other doors.
    pub profile: Option<Arc<Profile>>,
}

/// The doors of the services that have a profile.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ServiceDoorSettings {
    /// Whether there are any.
    pub open: bool,
    /// The address on which all of them listen, each on its port.
    pub host: IpAddr,
    /// A folder of profiles beside those of the house.
    pub profiles: Option<PathBuf>,
}

impl Default for ServiceDoorSettings {
    fn default() -> Self {
        Self {
            open: false,
            host: IpAddr::V4(Ipv4Addr::LOCALHOST),
            profiles: None,
        }
    }
}
