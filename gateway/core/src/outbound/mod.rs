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
mod endpoint;
mod error;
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

pub use breaker::Circuit;
pub use call::{Call, Reply};
pub use error::{OutboundError, TargetError};
pub use sign::Secrets;
pub use target::{Target, TargetReport};

/// The servers that a node may call. Cheap to clone; clones share circuits and places.
#[derive(Clone, Debug, Default)]
pub struct Outbound {
    targets: Arc<BTreeMap<String, Target>>,
}

impl Outbound {
    /// Makes ready to call the configured targets. Nobody is called yet.
    ///
    /// # Errors
    /// [`TargetError`] when a token file cannot be used, or a target's TLS cannot be set up.
    pub fn new(
        settings: &OutboundSettings,
        clock: &Clock,
        entropy: &Entropy,
    ) -> Result<Self, TargetError> {
        let mut targets = BTreeMap::new();
        for (name, settings) in &settings.targets {
            let target = Target::new(name, settings, (clock.clone(), entropy.clone()))?;
            targets.insert(name.clone(), target);
        }
        Ok(Self {
            targets: Arc::new(targets),
        })
    }

    /// The target of that name.
    ///
    /// # Errors
    /// [`OutboundError::UnknownTarget`].
    pub fn target(&self, name: &str) -> Result<&Target, OutboundError> {
        self.targets
            .get(name)
            .ok_or_else(|| OutboundError::UnknownTarget {
                target: name.to_owned(),
            })
    }

    /// The target of that name, if its settings let callers name it. Others are the node's own business: what they take to be ours, because
    /// it has our token or signature, must not be a caller's.
    ///
    /// # Errors
    /// [`OutboundError::UnknownTarget`], also where there is one that callers may not name.
    pub fn system(&self, name: &str) -> Result<&Target, OutboundError> {
        let target = self.target(name);
        target
            .ok()
            .filter(|target| target.is_system())
            .ok_or_else(|| OutboundError::UnknownTarget {
                target: name.to_owned(),
            })
    }

    /// The target that a URL of somebody else's lies in, and the URL's place below it. The longest one where several do, and of equals one that callers may name: a part that is the
    /// node's own business stays so inside a target that callers may name.
    ///
    /// # Errors
    /// [`OutboundError::NotConfigured`] when it lies in none, or in one that callers may not name, or is no URL.
    pub fn locate(&self, url: &str) -> Result<(&Target, String), OutboundError> {
        let parsed = Url::parse(url).ok();
        let below = parsed.and_then(|url| {
            let places = self.targets.values();
            let places = places.filter_map(|target| Some((target, target.place_of(&url)?)));
            places.min_by_key(|(target, place)| (place.len(), !target.is_system()))
        });
        below
            .filter(|(target, _)| target.is_system())
            .ok_or(OutboundError::NotConfigured)
    }

    /// What every target is doing, by name.
    #[must_use]
    pub fn reports(&self) -> Vec<TargetReport> {
        self.targets.values().map(Target::report).collect()
    }
}
