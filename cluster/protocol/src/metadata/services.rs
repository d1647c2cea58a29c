//! Services and share groups, with each one's secret and the confirmation state of its purges.
//!
//! They are replicated so that every node derives the same domains. Secrets must never be displayed.

use std::collections::BTreeMap;
use std::fmt;

use serde::{Deserialize, Serialize};
use ultrakv_base::to_u64;
use ultrakv_cache::{DomainSecret, EffectiveDomain};
use ultrakv_config::StrategyOptions;
use ultrakv_wire::{DomainTag, Incarnation};

use super::command::{PurgeConfirm, ServiceSet};
use super::is_name;
use super::outcome::{Bound, Done, FieldName, Outcome, Present, Refusal};

/// Maximum services per cluster.
pub const SERVICES_MAX: usize = 1_024;

/// Begins the secret of a service whose salts name it. As part of the secret, it is in every log, state file and backup that has the keys.
const NAMED_SALTS: [u8; 4] = *b"UKV2";

/// The scope in which blocks are shared: a named share group, or a single service.
///
/// There are two variants so that a group and a service with the same name stay distinct.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub enum Sharing {
    /// The named service shares its blocks with no other.
    Alone(String),
    /// All services of the named share group share their blocks.
    Group(String),
}

impl Sharing {
    /// A label that names the service or share group for operators.
    #[must_use]
    pub fn label(&self) -> String {
        match self {
            Self::Alone(service) => format!("service {service}"),
            Self::Group(group) => format!("share group {group}"),
        }
    }

    fn name(&self) -> &str {
        match self {
            Self::Alone(name) | Self::Group(name) => name,
        }
    }
}

/// A domain's secret: 32 bytes, of which at least 28 are random.
/// Never printed, and serialized only in binary formats: the log and snapshots.
#[derive(Clone, Copy, PartialEq, Eq)]
pub struct Secret([u8; 32]);

impl Secret {
    /// Wraps bytes that the caller generated randomly.
    #[must_use]
    pub const fn from_bytes(bytes: [u8; 32]) -> Self {
        Self(bytes)
    }

    /// Makes a new service's secret from random bytes.
    #[must_use]
    pub fn generate(mut random: [u8; 32]) -> Self {
        random[..NAMED_SALTS.len()].copy_from_slice(&NAMED_SALTS);
        Self(random)
    }

    /// Whether the service has had salts that name it from the start. Other salts would make its blocks in engines miss.
    #[must_use]
    pub fn has_named_salts(&self) -> bool {
        self.0.starts_with(&NAMED_SALTS)
    }

    pub(super) fn derive(&self, purpose: &'static str) -> [u8; 32] {
        blake3::derive_key(purpose, &self.0)
    }

    /// Derives the tag that identifies this secret's domain at a purge generation.
    #[must_use]
    pub fn tag(&self, generation: u64) -> DomainTag {
        DomainTag(DomainSecret::from_bytes(self.0).tag(generation))
    }
}

impl fmt::Debug for Secret {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("Secret(redacted)")
    }
}

impl Serialize for Secret {
    fn serialize<S: serde::Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        if serializer.is_human_readable() {
            return Err(serde::ser::Error::custom(
                "a secret cannot be serialized to a human-readable format",
            ));
        }
        self.0.serialize(serializer)
    }
}

impl<'de> Deserialize<'de> for Secret {
    fn deserialize<D: serde::Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        <[u8; 32]>::deserialize(deserializer).map(Self)
    }
}

/// What the keys of a domain are derived from.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct KeySource {
    /// The secret from which the domain's keys are derived.
    pub secret: Secret,
    /// The purge generation from which the domain's keys are derived.
    pub generation: u64,
}

impl KeySource {
    /// The domain of callers with this salt.
    #[must_use]
    pub fn effective(&self, salt: &[u8]) -> EffectiveDomain {
        DomainSecret::from_bytes(self.secret.0).effective(self.generation, salt)
    }
}

/// A domain's secret, its purge generation, and the incarnations that have not confirmed that generation yet.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Keyring {
    secret: Secret,
    /// The purge generation: how often the domain was purged.
    pub generation: u64,
    /// Incarnations that must still confirm a purge, each with the last generation that it confirmed.
    waiting: BTreeMap<Incarnation, u64>,
    /// The keys of a restored backup, until the next purge. Tags never derive from it, so an ended tag never returns. Left out
    /// while there is none, so that builds that do not know it can read the snapshot.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    restored: Option<KeySource>,
}

impl Keyring {
    /// The domain's secret, for a node that has to keep it without a log.
    #[must_use]
    pub const fn secret(&self) -> Secret {
        self.secret
    }

    /// The keys that a restore installed, if there was no purge since.
    #[must_use]
    pub const fn restored(&self) -> Option<KeySource> {
        self.restored
    }

    /// The current source of the domain's keys.
    #[must_use]
    pub fn key_source(&self) -> KeySource {
        self.restored.unwrap_or(KeySource {
            secret: self.secret,
            generation: self.generation,
        })
    }

    /// The domain of callers with this salt at the present generation.
    #[must_use]
    pub fn effective(&self, salt: &[u8]) -> EffectiveDomain {
        self.key_source().effective(salt)
    }

    /// The tag that identifies the domain at a generation in traffic between nodes.
    #[must_use]
    pub fn tag(&self, generation: u64) -> DomainTag {
        self.secret.tag(generation)
    }

    /// The present source of the domain's keys, and then those of the earlier generations, newest first.
    pub(crate) fn all_key_sources(&self) -> impl Iterator<Item = KeySource> {
        let generations = (0..=self.generation).rev();
        let own = generations.map(|generation| KeySource {
            secret: self.secret,
            generation,
        });
        self.restored.into_iter().chain(own)
    }

    /// A key for one purpose, the same on every node, and of no use for any other. No purge changes it.
    #[must_use]
    pub fn derive(&self, purpose: &'static str) -> [u8; 32] {
        self.secret.derive(purpose)
    }

    /// Incarnations that have not confirmed the purge to this generation and may still hold a metadata lease.
    pub fn waiting_for(&self, generation: u64) -> impl Iterator<Item = Incarnation> {
        let behind = self
            .waiting
            .iter()
            .filter(move |(_, confirmed)| **confirmed < generation);
        behind.map(|(incarnation, _)| *incarnation)
    }

    fn confirm(&mut self, incarnation: Incarnation, generation: u64) {
        if generation >= self.generation {
            self.waiting.remove(&incarnation);
        } else if let Some(confirmed) = self.waiting.get_mut(&incarnation) {
            *confirmed = generation.max(*confirmed);
        }
    }
}

/// Every service and its domain.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Services {
    services: BTreeMap<String, Sharing>,
    keyrings: BTreeMap<Sharing, Keyring>,
    /// Strategies set at run time, by service. Omitted when empty, so that snapshots stay compatible with builds that lack this field.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    strategies: BTreeMap<String, String>,
    /// The options of the services' run-time strategies, where any were set. Never present without a strategy, because fields are encoded
    /// by position.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    options: BTreeMap<String, StrategyOptions>,
}

impl Services {
    /// The domain in which a service shares blocks, and that domain's secret and purge generation.
    #[must_use]
    pub fn find(&self, service: &str) -> Option<(&Sharing, &Keyring)> {
        let sharing = self.services.get(service)?;
        Some((sharing, self.keyrings.get(sharing)?))
    }

    /// The strategy set at run time for a service; `None` if the nodes' settings apply.
    #[must_use]
    pub fn strategy(&self, service: &str) -> Option<&str> {
        self.strategies.get(service).map(String::as_str)
    }

    /// The options set with a service's strategy.
    #[must_use]
    pub fn options(&self, service: &str) -> StrategyOptions {
        self.options.get(service).copied().unwrap_or_default()
    }

    /// Returns the keyring of a service or share group.
    #[must_use]
    pub fn keyring(&self, sharing: &Sharing) -> Option<&Keyring> {
        self.keyrings.get(sharing)
    }

    /// Every service with its sharing scope and its domain's keyring, by name.
    pub fn iter(&self) -> impl Iterator<Item = (&str, &Sharing, &Keyring)> {
        let services = self.services.iter();
        services.filter_map(|(name, sharing)| {
            Some((name.as_str(), sharing, self.keyrings.get(sharing)?))
        })
    }

    /// The number of further services that the table can take.
    #[must_use]
    pub fn room(&self) -> usize {
        SERVICES_MAX.saturating_sub(self.services.len())
    }

    pub(super) fn is_valid(&self) -> bool {
        self.services.len() <= SERVICES_MAX
            && self
                .services
                .iter()
                .all(|(name, sharing)| is_name(name) && self.keyrings.contains_key(sharing))
            && self.keyrings.keys().all(|sharing| self.is_used(sharing))
            && self
                .strategies
                .iter()
                .all(|(service, strategy)| is_name(strategy) && self.services.contains_key(service))
            && self
                .options
                .keys()
                .all(|service| self.strategies.contains_key(service))
    }

    fn is_used(&self, sharing: &Sharing) -> bool {
        self.services.values().any(|used| used == sharing)
    }

    pub(super) fn set(
        &mut self,
        set: &ServiceSet,
        generation: u64,
        restored: Option<KeySource>,
    ) -> Outcome {
        if !is_name(&set.service) || !is_name(set.sharing.name()) {
            return Outcome::Refused(Refusal::Field {
                field: FieldName::Name,
            });
        }
        let former = self.services.get(&set.service).cloned();
        if former.as_ref() == Some(&set.sharing) {
            return Outcome::Applied(Done::Already);
        }
        if former.is_none() && self.services.len() >= SERVICES_MAX {
            let max = to_u64(SERVICES_MAX);
            return Outcome::Refused(Refusal::Full {
                what: Bound::Services,
                max,
            });
        }
        self.services
            .insert(set.service.clone(), set.sharing.clone());
        self.keyrings
            .entry(set.sharing.clone())
            .or_insert_with(|| Keyring {
                secret: set.secret,
                generation,
                waiting: BTreeMap::new(),
                restored,
            });
        self.forget_unused(former);
        Outcome::Applied(Done::Set)
    }

    pub(super) fn remove(&mut self, service: &str) -> Outcome {
        let Some(former) = self.services.remove(service) else {
            return Outcome::Applied(Done::Already);
        };
        self.strategies.remove(service);
        self.options.remove(service);
        self.forget_unused(Some(former));
        Outcome::Applied(Done::Set)
    }

    pub(super) fn set_strategy(
        &mut self,
        service: &str,
        strategy: Option<&str>,
        options: StrategyOptions,
    ) -> Outcome {
        if !self.services.contains_key(service) {
            return Outcome::Refused(Refusal::UnknownService);
        }
        if strategy.is_some_and(|strategy| !is_name(strategy)) {
            return Outcome::Refused(Refusal::Field {
                field: FieldName::Name,
            });
        }
        let options = (strategy.is_some() && !options.is_empty()).then_some(options);
        if self.strategy(service) == strategy && self.options.get(service) == options.as_ref() {
            return Outcome::Applied(Done::Already);
        }
        match options {
            Some(options) => self.options.insert(service.to_owned(), options),
            None => self.options.remove(service),
        };
        match strategy {
            Some(strategy) => self
                .strategies
                .insert(service.to_owned(), strategy.to_owned()),
            None => self.strategies.remove(service),
        };
        Outcome::Applied(Done::Set)
    }

    fn forget_unused(&mut self, sharing: Option<Sharing>) {
        if let Some(sharing) = sharing.filter(|sharing| !self.is_used(sharing)) {
            self.keyrings.remove(&sharing);
        }
    }

    pub(super) fn purge(
        &mut self,
        sharing: &Sharing,
        generation: u64,
        restored: Option<KeySource>,
        incarnations: impl Iterator<Item = Incarnation>,
    ) -> Outcome {
        let Some(keyring) = self.keyrings.get_mut(sharing) else {
            return Outcome::Refused(Refusal::UnknownService);
        };
        if keyring.generation != generation {
            return Outcome::Stale(Present::Generation(keyring.generation));
        }
        let Some(next) = generation.checked_add(1) else {
            return Outcome::Refused(Refusal::Field {
                field: FieldName::Generation,
            });
        };
        keyring.generation = next;
        keyring.restored = restored;
        for incarnation in incarnations {
            keyring.waiting.entry(incarnation).or_insert(generation);
        }
        let waiting = keyring.waiting_for(next).collect();
        Outcome::Applied(Done::Purge {
            generation: next,
            waiting,
        })
    }

    pub(super) fn confirm(&mut self, confirm: &PurgeConfirm) -> Outcome {
        let Some(keyring) = self.keyrings.get_mut(&confirm.sharing) else {
            return Outcome::Refused(Refusal::UnknownService);
        };
        if confirm.generation > keyring.generation {
            return Outcome::Stale(Present::Generation(keyring.generation));
        }
        keyring.confirm(confirm.incarnation, confirm.generation);
        Outcome::Applied(Done::Set)
    }

    /// Whether any purge waits for this incarnation.
    pub(super) fn waits_for(&self, incarnation: Incarnation) -> bool {
        self.keyrings
            .values()
            .any(|keyring| keyring.waiting.contains_key(&incarnation))
    }

    /// Stops all purges from waiting for this incarnation, which has ended or serves nothing until it has seen them all.
    pub(super) fn stop_waiting_for(&mut self, incarnation: Incarnation) {
        for keyring in self.keyrings.values_mut() {
            keyring.waiting.remove(&incarnation);
        }
    }
}
