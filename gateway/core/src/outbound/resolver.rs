//! DNS resolver that returns only the addresses allowed for a target.
//!
//! The connector calls it once per connection and uses its result, so no second lookup happens between the check and the
//! connection.

use std::net::SocketAddr;
use std::sync::Arc;

use reqwest::dns::{Addrs, Name, Resolve, Resolving};

use super::address::AllowedNetworks;

/// The DNS resolver of one outbound target, which returns only the addresses that the target may be called at.
#[derive(Debug, Clone)]
pub(super) struct Resolver {
    pub(super) networks: Arc<AllowedNetworks>,
}

/// The host name resolves only to addresses that are not allowed for the target.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
#[error("the host name resolves to no address that is allowed for this target")]
pub(super) struct Forbidden;

impl Resolver {
    /// The addresses among `found` that may be connected to.
    pub(super) fn checked(
        &self,
        found: impl Iterator<Item = SocketAddr>,
    ) -> Result<Vec<SocketAddr>, Forbidden> {
        let allowed: Vec<SocketAddr> = found
            .filter(|address| self.networks.allows(address.ip()))
            .collect();
        if allowed.is_empty() {
            Err(Forbidden)
        } else {
            Ok(allowed)
        }
    }
}

impl Resolve for Resolver {
    fn resolve(&self, name: Name) -> Resolving {
        let resolver = self.clone();
        Box::pin(async move {
            // Port 0 is replaced by the URL's.
            let found = tokio::net::lookup_host((name.as_str(), 0)).await?;
            let addresses: Addrs = Box::new(resolver.checked(found)?.into_iter());
            Ok(addresses)
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn of_several_addresses_only_allowed_ones_are_connected_to() {
        let url = "http://rebinding.example".parse().unwrap();
        let resolver = Resolver {
            networks: Arc::new(AllowedNetworks::new(&url, &[])),
        };
        let address = |text: &str| -> SocketAddr { text.parse().unwrap() };
        let (good, bad) = (address("1.1.1.1:0"), address("127.0.0.1:0"));
        assert_eq!(resolver.checked([bad, good].into_iter()), Ok(vec![good]));
        assert_eq!(resolver.checked([bad].into_iter()), Err(Forbidden));
        assert_eq!(resolver.checked(std::iter::empty()), Err(Forbidden));
    }
}
