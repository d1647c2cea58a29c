//! Settings of outbound targets: the named servers that a node may call.

use std::collections::BTreeMap;
use std::path::PathBuf;
use std::time::Duration;

use ipnet::IpNet;
use url::Url;

/// The servers that a node may call. It calls no others.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct OutboundSettings {
    /// The external servers that the node may call, by name.
    pub targets: BTreeMap<String, TargetSettings>,
}

/// One external server.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct TargetSettings {
    /// Base URL: scheme, host, port, and the path prefix of all calls. Always set in loaded settings.
    pub url: Option<Url>,
    /// Private networks that the external server's host name may resolve to.
    pub networks: Vec<IpNet>,
    /// The file with the bearer token that is sent to the external server.
    pub token_file: Option<PathBuf>,
    /// File with the secrets that sign messages to the target.
    pub secret_file: Option<PathBuf>,
    /// Longest wait for the response headers, and between two chunks of the body.
    pub timeout: Duration,
    /// Retries of a call that is safe to repeat.
    pub retries: u32,
    /// The most concurrent calls to the external server.
    pub calls_max: u32,
    /// The size limit of a response from the external server.
    pub answer_bytes_max: u64,
    /// Whether clients may select the external server as a target, where a service lets them choose one.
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
