//! Resolves the members' advertised addresses to socket addresses.
//!
//! Names are resolved repeatedly, because a restarted container keeps its name but not its address.

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use parking_lot::RwLock;
use ultrakv_cluster_transport::AddressBook;
use ultrakv_wire::NodeId;

/// The timeout for resolving one host name.
const RESOLVE_TIMEOUT: Duration = Duration::from_secs(2);

#[derive(Clone, Debug, Default)]
struct Listed {
    /// The `host:port` that the member advertises.
    advertised: String,
    resolved: Vec<SocketAddr>,
}

/// The peers' addresses for one transport. Clones share them.
#[derive(Clone, Debug, Default)]
pub(crate) struct PeerAddresses {
    listed: Arc<RwLock<BTreeMap<NodeId, Listed>>>,
}

impl PeerAddresses {
    /// Replaces all addresses with these advertised ones, and resolves them. A name that cannot be resolved keeps its previous result.
    pub(crate) async fn update(&self, advertised: BTreeMap<NodeId, String>) {
        let mut listed = BTreeMap::new();
        for (node, advertised) in advertised {
            let known = self.listed.read().get(&node).cloned().unwrap_or_default();
            let resolved = resolve(&advertised).await;
            let resolved = if resolved.is_empty() && known.advertised == advertised {
                known.resolved
            } else {
                resolved
            };
            listed.insert(
                node,
                Listed {
                    advertised,
                    resolved,
                },
            );
        }
        *self.listed.write() = listed;
    }
}

impl AddressBook for PeerAddresses {
    fn addresses(&self, node: NodeId) -> Vec<SocketAddr> {
        let listed = self.listed.read();
        listed
            .get(&node)
            .map(|listed| listed.resolved.clone())
            .unwrap_or_default()
    }
}

/// Resolves `host:port`. The result is empty if resolution fails or times out.
pub(crate) async fn resolve(advertised: &str) -> Vec<SocketAddr> {
    if let Ok(address) = advertised.parse() {
        return vec![address];
    }
    match tokio::time::timeout(RESOLVE_TIMEOUT, tokio::net::lookup_host(advertised)).await {
        Ok(Ok(found)) => found.collect(),
        Ok(Err(error)) => {
            tracing::debug!(advertised, %error, "a member's address cannot be resolved");
            Vec::new()
        }
        Err(_) => Vec::new(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn names_and_ip_addresses_resolve_and_removed_members_do_not() {
        let book = PeerAddresses::default();
        let (one, other) = (NodeId::from_u128(1), NodeId::from_u128(2));
        let advertised = [(one, "127.0.0.1:7"), (other, "localhost:9")];
        let advertised: BTreeMap<_, _> = advertised.map(|(node, at)| (node, at.to_owned())).into();
        book.update(advertised.clone()).await;
        assert_eq!(book.addresses(one), ["127.0.0.1:7".parse().unwrap()]);
        assert!(book.addresses(other).iter().all(|at| at.port() == 9));
        assert!(!book.addresses(other).is_empty());

        book.update(advertised.into_iter().take(1).collect()).await;
        assert!(book.addresses(other).is_empty());
        assert!(resolve("no port").await.is_empty());
    }
}
