//! Settings of outbound targets: the named servers that a node may call.

use std::collections::BTreeMap;
use std::path::PathBuf;
use std::time::Duration;

use ipnet::IpNet;
use url::Url;

/// Whom a node may call. Nobody else is ever called.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct OutboundSettings {
    /// The servers, by name.
    pub targets: BTreeMap<String, TargetSettings>,
}

/// One server of others.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct TargetSettings {
    /// Where it is: scheme, host, port, and the path that all calls begin with. Loaded settings always have it.
    pub url: Option<Url>,
    /// Networks that are not public and in which it may lie.
    pub networks: Vec<IpNet>,
    /// A file with the token that it is shown.
    pub token_file: Option<PathBuf>,
    /// A file with the secrets that messages to it are signed with.
    pub secret_file: Option<PathBuf>,
    /// The longest it may be silent: until the head of an answer, and between two pieces of one.
    pub timeout: Duration,
    /// How often a call is sent again, where that is harmless.
    pub retries: u32,
    /// Calls at the same time.
    pub calls_max: u32,
    /// The longest answer.
    pub answer_bytes_max: u64,
    /// Whether callers may name it, where a service lets them name somebody.
    pub system: bool,
}

impl Default for TargetSettings {
    fn default() -> Self {
        Self {
            url: None,
            networks: Vec::new(),
            token_file: None,
            secret_file: None,
            timeout: Duration::from_secs(30),
            retries: 2,
            calls_max: 256,
            answer_bytes_max: 16 << 20,
            system: false,
        }
    }
}
