//! The services' domains on this node: maps the replicated secrets and purge generations to arenas in local memory.
//!
//! It also determines which arenas have to be freed after a purge.

use std::collections::BTreeMap;
use std::sync::Arc;

use ultrakv_actors::{Domain, DomainTag};
use ultrakv_cache::{ArenaId, DomainLocation, EffectiveDomain, EntryOwner};
use ultrakv_cluster_protocol::metadata::{Keyring, SaltPrefix, Services, Sharing};

use crate::block::domain_of;

/// A name that no service of this cluster has, as far as this node knows yet.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("{} {service:?}", if *is_early { "this node does not yet serve" } else { "there is no service named" })]
pub struct UnknownService {
    /// The service name that was given, and that the cluster does not have.
    pub service: String,
    /// Whether the node serves no service yet, because it has not joined its cluster or waits for that to raise its version.
    pub is_early: bool,
}

impl UnknownService {
    /// Returns a stable, machine-readable error code.
    #[must_use]
    pub const fn code(&self) -> &'static str {
        if self.is_early {
            "cluster_starting"
        } else {
            "unknown_service"
        }
    }
}

/// The service for whose request an engine stores blocks.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Tenant {
    /// Its name, or that of any service in its share group.
    pub service: String,
    /// Whether it was cleared after the request began.
    pub is_cleared: bool,
    arena: ArenaId,
    tag: DomainTag,
}

impl Tenant {
    /// An engine's domain, with its blocks among the tenant's own. Their keys and their encoding remain the engine's.
    #[must_use]
    pub const fn charge(&self, mut domain: Domain) -> Domain {
        domain.arena = self.arena;
        domain.tag = self.tag;
        domain
    }
}

/// The number of past generations that are checked for leftover data. A purge frees data at once; this covers writes that arrived late.
const RETIRED_GENERATIONS: u64 = 8;

/// A domain at one generation, on this node.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct LocalDomain {
    pub(crate) arena: ArenaId,
    pub(crate) tag: DomainTag,
    pub(crate) generation: u64,
    /// The domain of callers without a salt.
    unsalted: EffectiveDomain,
    salt_prefix: SaltPrefix,
}

/// A domain generation that was purged, or whose last service was removed. Its arena must be closed.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct EndedDomain {
    pub(crate) sharing: Sharing,
    pub(crate) held: LocalDomain,
    /// The domain's next purge generation; `None` if no service uses the domain any more.
    pub(crate) next: Option<u64>,
}

/// Every domain of the present metadata and its arena. Cheap to clone and to publish.
#[derive(Clone, Debug, Default)]
pub(crate) struct Domains {
    services: Arc<Services>,
    held: BTreeMap<Sharing, LocalDomain>,
    arenas: BTreeMap<DomainTag, ArenaId>,
    /// A service of each domain, by the number with which its salts for model servers begin.
    by_salt: BTreeMap<u64, String>,
    /// Whether clients get these domains. Every request for data begins with one, so this keeps a node from serving.
    pub(crate) are_served: bool,
}

impl Domains {
    /// Returns the domains of the given metadata, and those that have ended. `open` opens an arena for each new one.
    pub(crate) fn follow(
        &self,
        services: &Arc<Services>,
        mut open: impl FnMut() -> ArenaId,
    ) -> (Self, Vec<EndedDomain>) {
        let mut next = Self {
            services: Arc::clone(services),
            ..Self::default()
        };
        for (service, sharing, keyring) in services.iter() {
            let generation = keyring.generation;
            let known = next.held.get(sharing).or_else(|| self.held.get(sharing));
            let held = match known {
                Some(held) if held.generation == generation => *held,
                _ => LocalDomain {
                    arena: open(),
                    tag: keyring.tag(generation),
                    generation,
                    unsalted: keyring.effective(b""),
                    salt_prefix: keyring.key_source().salt_prefix(),
                },
            };
            next.held.insert(sharing.clone(), held);
            next.arenas.insert(held.tag, held.arena);
            next.by_salt
                .insert(held.salt_prefix.service, service.to_owned());
        }
        let ended = self.held.iter().filter_map(|(sharing, held)| {
            let now = next.held.get(sharing);
            (now != Some(held)).then(|| EndedDomain {
                sharing: sharing.clone(),
                held: *held,
                next: now.map(|now| now.generation),
            })
        });
        let ended = ended.collect();
        (next, ended)
    }

    /// The service for which the gateway made a salt.
    pub(crate) fn tenant(&self, salt: &str) -> Option<Tenant> {
        let prefix = SaltPrefix::parse(salt)?;
        let service = self.by_salt.get(&prefix.service)?;
        let held = self.held.get(self.services.find(service)?.0)?;
        Some(Tenant {
            service: service.clone(),
            is_cleared: held.salt_prefix != prefix,
            arena: held.arena,
            tag: held.tag,
        })
    }

    fn served(&self, service: &str) -> Option<(&Sharing, &Keyring)> {
        if !self.are_served {
            return None;
        }
        self.services.find(service)
    }

    /// The domain of a service's caller.
    pub(crate) fn domain(
        &self,
        service: &str,
        salt: Option<&str>,
    ) -> Result<Domain, UnknownService> {
        let found = self.served(service);
        let found = found.and_then(|(sharing, keyring)| Some((keyring, self.held.get(sharing)?)));
        let (keyring, held) = found.ok_or_else(|| UnknownService {
            service: service.to_owned(),
            is_early: !self.are_served,
        })?;
        let effective = salt.map_or(held.unsalted, |salt| keyring.effective(salt.as_bytes()));
        Ok(Domain::new(effective, held.arena, held.tag))
    }

    /// Returns the domain of a service or share group, for blocks that are addressed by existing keys.
    pub(crate) fn of(&self, sharing: &Sharing) -> Option<Domain> {
        let held = self.held.get(sharing)?;
        Some(domain_of(held.tag, held.arena))
    }

    /// A key for one purpose, derived from the secret of a service.
    pub(crate) fn key(&self, service: &str, purpose: &'static str) -> Option<[u8; 32]> {
        let (_, keyring) = self.services.find(service)?;
        Some(keyring.derive(purpose))
    }

    /// Returns the local arena of a domain's blocks, and its tag, which prefixes its entries' keys.
    pub(crate) fn held(&self, sharing: &Sharing) -> Option<(ArenaId, DomainTag)> {
        let held = self.held.get(sharing)?;
        Some((held.arena, held.tag))
    }

    /// Returns the arena of a domain's blocks and the owner tag of its entries.
    pub(crate) fn location(&self, sharing: &Sharing) -> Option<DomainLocation> {
        let (arena, tag) = self.held(sharing)?;
        Some(DomainLocation {
            arena,
            owner: EntryOwner(tag.0),
        })
    }

    /// Returns a service's sharing scope (itself or its share group), and that domain's purge generation.
    pub(crate) fn find(&self, service: &str) -> Result<(&Sharing, u64), UnknownService> {
        let found = self.served(service);
        let found = found.map(|(sharing, keyring)| (sharing, keyring.generation));
        found.ok_or_else(|| UnknownService {
            service: service.to_owned(),
            is_early: !self.are_served,
        })
    }

    /// The arena of a domain that another node names.
    pub(crate) fn arena(&self, tag: DomainTag) -> Option<ArenaId> {
        self.arenas.get(&tag).copied()
    }

    /// The arena of every domain.
    pub(crate) const fn arenas(&self) -> &BTreeMap<DomainTag, ArenaId> {
        &self.arenas
    }

    /// The domain of an arena of this node; none when it was purged.
    pub(crate) fn tag(&self, arena: ArenaId) -> Option<DomainTag> {
        let mut arenas = self.arenas.iter();
        arenas
            .find(|(_, held)| **held == arena)
            .map(|(tag, _)| *tag)
    }

    /// The domain of every arena of this node.
    pub(crate) fn tags(&self) -> BTreeMap<ArenaId, DomainTag> {
        self.arenas
            .iter()
            .map(|(tag, arena)| (*arena, *tag))
            .collect()
    }

    /// Returns the tags of recent past generations, whose data no client can address any more.
    pub(crate) fn retired(&self) -> Vec<DomainTag> {
        let mut retired = Vec::new();
        for sharing in self.held.keys() {
            if let Some(keyring) = self.services.keyring(sharing) {
                let first = keyring.generation.saturating_sub(RETIRED_GENERATIONS);
                retired.extend((first..keyring.generation).map(|past| keyring.tag(past)));
            }
        }
        retired
    }

    /// Iterates over the services by name, each with its sharing scope and purge generation.
    pub(crate) fn iter(&self) -> impl Iterator<Item = (&str, &Sharing, u64)> {
        self.services
            .iter()
            .map(|(service, sharing, keyring)| (service, sharing, keyring.generation))
    }
}
