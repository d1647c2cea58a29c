//! The outbound HTTP client, for model servers, forwarded services, webhooks and workflow steps.
//!
//! Calls go only to configured [`Target`]s. A host name is resolved once per connection and the checked address is the one
//! connected to, which prevents DNS rebinding. Non-public addresses are refused unless the target lists them. Redirects are
//! returned to the caller, never followed. Time, size, retries and concurrency are limited, and each target has a circuit
//! breaker.
//!
//! ```text
//! Outbound ── target("vllm-0") ── Target ── circuit ── permit ── DNS ── address filter ── connection ── Reply
//! ```

mod address;
mod breaker;
mod call;
mod clients;
mod direct;
mod endpoint;
mod error;
mod headers;
mod path;
mod resolver;
mod sign;
mod target;
#[cfg(test)]
mod tests;

use std::collections::BTreeMap;
use std::sync::Arc;

use ultrakv_actors::Entropy;
use ultrakv_actors::clock::Clock;
use ultrakv_config::OutboundSettings;
use url::Url;

pub use breaker::{Breaker, BreakerRules, Circuit};
pub use call::{Call, Reply};
pub use error::{OutboundError, TargetError};
pub use headers::{end_to_end, is_hop, sanitize_headers};
pub use sign::Secrets;
pub use target::{Target, TargetReport};

/// The servers that a node may call. Cheap to clone; clones share circuits and permits.
#[derive(Clone, Debug, Default)]
pub struct Outbound {
    targets: Arc<BTreeMap<String, Target>>,
}

impl Outbound {
    /// Sets up the configured targets, without calling any.
    ///
    /// # Errors
    /// [`TargetError`] if a token file cannot be used, or a target's TLS cannot be set up.
    pub fn new(
        settings: &OutboundSettings,
        clock: &Clock,
        entropy: &Entropy,
    ) -> Result<Self, TargetError> {
        let mut targets = BTreeMap::new();
        for (name, settings) in &settings.targets {
            let target = Target::new(name, settings, clock.clone(), entropy.clone())?;
            targets.insert(name.clone(), target);
        }
        Ok(Self {
            targets: Arc::new(targets),
        })
    }

    /// Returns the outbound target named `name`.
    pub fn target(&self, name: &str) -> Result<&Target, OutboundError> {
        self.targets
            .get(name)
            .ok_or_else(|| OutboundError::UnknownTarget {
                target: name.to_owned(),
            })
    }

    /// Returns the outbound target named `name`, if callers may use it. Other targets are reserved for the node, since they trust its token
    /// or signature and callers must not act with those.
    ///
    /// # Errors
    /// [`OutboundError::UnknownTarget`], also for a target that callers may not use.
    pub fn system(&self, name: &str) -> Result<&Target, OutboundError> {
        let target = self.target(name);
        target
            .ok()
            .filter(|target| target.is_system())
            .ok_or_else(|| OutboundError::UnknownTarget {
                target: name.to_owned(),
            })
    }

    /// Returns the target that contains a caller's URL, and the path below it. The longest base URL wins, so a reserved target
    /// stays reserved inside one that callers may use. Among equals, one that callers may use wins.
    ///
    /// # Errors
    /// [`OutboundError::NotConfigured`] if the URL is invalid, is in no target, or is in a reserved one.
    pub fn locate(&self, url: &str) -> Result<(&Target, String), OutboundError> {
        let parsed = Url::parse(url).ok();
        let below = parsed.and_then(|url| {
            let candidates = self.targets.values();
            let candidates =
                candidates.filter_map(|target| Some((target, target.relative_path(&url)?)));
            candidates.min_by_key(|(target, path)| (path.len(), !target.is_system()))
        });
        below
            .filter(|(target, _)| target.is_system())
            .ok_or(OutboundError::NotConfigured)
    }

    /// The status of every target, in order of name.
    #[must_use]
    pub fn reports(&self) -> Vec<TargetReport> {
        self.targets.values().map(Target::report).collect()
    }
}
