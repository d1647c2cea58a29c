//! Everything by which a node calls somebody else: model servers, forwarded services, webhooks, steps of workflows.
//!
//! Calls go to configured [`Target`]s and to nobody else. A target's name is looked up once for each connection, and the address
//! that was checked is the address that is connected to, so that no second answer of a name server can lead elsewhere. Addresses
//! that are not public are refused unless the target lists them; redirects are handed to the caller and never followed; time,
//! size, repeats and calls at once are bounded. A target that keeps failing is left alone for a while. This room knows nothing
//! of what is asked.
//!
//! ```text
//! Outbound ── target("vllm-0") ── Target ── circuit ── place ── look-up ── address rule ── connection ── Reply
//! ```

mod address;
mod breaker;
mod call;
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
