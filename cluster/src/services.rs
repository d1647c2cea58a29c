//! Resolves a client's service and salt to the domain of its data.

use std::collections::BTreeMap;
use std::sync::Arc;

use ultrakv_actors::{Domain, Encoding};
use ultrakv_config::{ServiceStorage, Strategy};

use crate::domains::{Tenant, UnknownService};
use crate::local::LocalNode;

/// The cluster's services, and the domains that keep their data apart.
pub struct ServiceDomains {
    pub(crate) local: Arc<LocalNode>,
    /// How this node's settings store each service's blocks.
    pub(crate) storages: BTreeMap<String, ServiceStorage>,
}

impl ServiceDomains {
    /// Every service's name, in order.
    #[must_use]
    pub fn names(&self) -> Vec<String> {
        let domains = self.local.domains.load();
        let services = domains.iter();
        services.map(|(service, _, _)| service.to_owned()).collect()
    }

    /// Returns a client's domain for entries and for opaque blocks, which are always stored losslessly. Different salts never share
    /// data; no salt equals an empty one.
    ///
    /// # Errors
    /// If the service is unknown.
    pub fn domain(&self, service: &str, salt: Option<&str>) -> Result<Domain, UnknownService> {
        let (domain, encoding) = self.tuned_domain(service, salt)?;
        Ok(domain.for_bytes(encoding))
    }

    /// Returns a client's domain for KV tensors and data computed from them, under the loss contract that the service accepts.
    ///
    /// # Errors
    /// If the service is unknown.
    pub fn numbers_domain(
        &self,
        service: &str,
        salt: Option<&str>,
    ) -> Result<Domain, UnknownService> {
        let (domain, encoding) = self.tuned_domain(service, salt)?;
        Ok(domain.for_numbers(encoding))
    }

    /// Returns a secret key that every node derives identically from `purpose`, which must be a unique text. It is used to sign
    /// data for other nodes. `None` before the cluster is founded.
    #[must_use]
    pub fn key(&self, purpose: &'static str) -> Option<[u8; 32]> {
        let domains = self.local.domains.load();
        domains.key(ultrakv_config::DEFAULT_SERVICE, purpose)
    }

    /// Returns a domain for the nodes' internal entries of one purpose. No client can address it, and no purge or quota affects it.
    /// `None` before the cluster is founded.
    #[must_use]
    pub fn own_domain(&self, purpose: &'static str) -> Option<Domain> {
        let secret = ultrakv_cache::DomainSecret::from_bytes(self.key(purpose)?);
        // Entries are not stored in an arena, so any arena will do.
        let arena = self
            .domain(ultrakv_config::DEFAULT_SERVICE, None)
            .ok()?
            .arena;
        Some(Domain::new(
            secret.effective(0, b""),
            arena,
            ultrakv_actors::DomainTag(secret.tag(0)),
        ))
    }

    /// The service for which this cluster's gateway gave a salt to a model server.
    #[must_use]
    pub fn tenant(&self, cache_salt: &str) -> Option<Tenant> {
        self.local.domains.load().tenant(cache_salt)
    }

    /// Returns the storage settings in effect for a service; `None` if this node's settings lack the service. A strategy that this
    /// node does not recognize is ignored.
    #[must_use]
    pub fn storage(&self, service: &str) -> Option<ServiceStorage> {
        let configured = *self.storages.get(service)?;
        let view = self.local.consensus.view();
        let services = view.services();
        Some(match services.strategy(service).and_then(Strategy::named) {
            None => configured,
            strategy => configured.under(strategy, services.options(service)),
        })
    }

    /// Returns the domain for a service's client, and the encoding of its blocks.
    fn tuned_domain(
        &self,
        service: &str,
        salt: Option<&str>,
    ) -> Result<(Domain, Encoding), UnknownService> {
        let mut domain = self.local.domains.load().domain(service, salt)?;
        let Some(storage) = self.storage(service) else {
            return Ok((domain, Encoding::Raw));
        };
        domain.read_ahead_blocks_max = Some(storage.prefetch_blocks());
        Ok((domain, Encoding::from_settings(&storage.encoding())))
    }
}
