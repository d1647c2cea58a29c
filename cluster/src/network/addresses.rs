//! Resolves the members' advertised addresses to socket addresses.
//!
//! A restarted container keeps its name but not its address. So a name is resolved again after its member has restarted or a dial has
//! failed, and never while the member is healthy.

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use futures::future::join_all;
use parking_lot::RwLock;
use ultrakv_cluster_transport::AddressBook;
use ultrakv_wire::{BootId, NodeId};

/// The addresses at which other nodes are connected to members.
pub(crate) type Whereabouts = BTreeMap<NodeId, SocketAddr>;

/// The timeout for resolving one host name.
const RESOLVE_TIMEOUT: Duration = Duration::from_secs(2);

/// How often a restarted member's name is resolved. At the reconciler's interval, that outlasts the old address in DNS caches.
const LOOKUPS_AFTER_RESTART: u8 = 8;

/// The `host:port` that an incarnation of a member advertises.
pub(crate) type Advertised = (String, BootId);

#[derive(Debug)]
struct Listed {
    advertised: Advertised,
    resolved: Vec<SocketAddr>,
    reported: Option<SocketAddr>,
    lookups_due: u8,
}

impl Listed {
    fn new(advertised: Advertised, previous: Option<Self>) -> Self {
        let mut listed = Self {
            advertised,
            resolved: Vec::new(),
            reported: None,
            lookups_due: 1,
        };
        if let Ok(address) = listed.advertised.0.parse() {
            listed.resolved = vec![address];
        } else if let Some(previous) = previous.filter(|it| it.advertised.0 == listed.advertised.0)
        {
            listed.resolved = previous.resolved;
            listed.lookups_due = LOOKUPS_AFTER_RESTART;
        }
        listed
    }
}

/// The peers' addresses for one transport. Clones share them.
#[derive(Clone, Debug, Default)]
pub(crate) struct PeerAddresses {
    listed: Arc<RwLock<BTreeMap<NodeId, Listed>>>,
}

impl PeerAddresses {
    /// Replaces all addresses with these advertised ones. New names need [`Self::resolve_due`].
    pub(crate) fn set(&self, peers: BTreeMap<NodeId, Advertised>) {
        let mut all = self.listed.write();
        let mut previous = std::mem::take(&mut *all);
        for (node, advertised) in peers {
            let listed = match previous.remove(&node) {
                Some(listed) if listed.advertised == advertised => listed,
                other => Listed::new(advertised, other),
            };
            all.insert(node, listed);
        }
    }

    /// Resolves the names that may have a new address. A name that cannot be resolved keeps its previous result, and stays due.
    pub(crate) async fn resolve_due(&self) {
        let lookups = self.due().into_iter().map(|(node, advertised)| async move {
            let resolved = resolve(&advertised.0).await;
            let mut all = self.listed.write();
            if let Some(listed) = all.get_mut(&node)
                && listed.advertised == advertised
                && !resolved.is_empty()
            {
                listed.resolved = resolved;
                listed.lookups_due = listed.lookups_due.saturating_sub(1);
            }
        });
        join_all(lookups).await;
    }

    /// The members whose names may have a new address.
    pub(crate) fn names_due(&self) -> Vec<NodeId> {
        let mut due = self.due();
        due.retain(|(_, (advertised, _))| advertised.parse::<SocketAddr>().is_err());
        due.into_iter().map(|(node, _)| node).collect()
    }

    /// Notes where another node reaches these members. Such an address is tried after those of the member's name.
    pub(crate) fn add_reported(&self, reported: Whereabouts) {
        let mut all = self.listed.write();
        for (node, address) in reported {
            if let Some(listed) = all.get_mut(&node) {
                listed.reported = Some(address);
            }
        }
    }

    fn due(&self) -> Vec<(NodeId, Advertised)> {
        let all = self.listed.read();
        let due = all.iter().filter(|(_, listed)| listed.lookups_due > 0);
        due.map(|(node, listed)| (*node, listed.advertised.clone()))
            .collect()
    }
}

impl AddressBook for PeerAddresses {
    fn addresses(&self, node: NodeId) -> Vec<SocketAddr> {
        let all = self.listed.read();
        let Some(listed) = all.get(&node) else {
            return Vec::new();
        };
        let mut addresses = listed.resolved.clone();
        addresses.extend(listed.reported.filter(|it| !listed.resolved.contains(it)));
        addresses
    }

    fn report_unreachable(&self, node: NodeId) {
        if let Some(listed) = self.listed.write().get_mut(&node) {
            listed.lookups_due = listed.lookups_due.max(1);
        }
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
        let advertised: BTreeMap<_, _> = advertised
            .map(|(node, at)| (node, (at.to_owned(), BootId::from_u128(1))))
            .into();
        book.set(advertised.clone());
        book.resolve_due().await;
        assert_eq!(book.addresses(one), ["127.0.0.1:7".parse().unwrap()]);
        assert!(book.addresses(other).iter().all(|at| at.port() == 9));
        assert!(!book.addresses(other).is_empty());

        book.set(advertised.into_iter().take(1).collect());
        assert!(book.addresses(other).is_empty());
        assert!(resolve("no port").await.is_empty());
    }

    #[tokio::test]
    async fn a_name_is_due_only_after_a_failed_dial_or_a_restart() {
        let book = PeerAddresses::default();
        let node = NodeId::from_u128(1);
        let advertise =
            |boot| book.set([(node, ("localhost:9".to_owned(), BootId::from_u128(boot)))].into());
        advertise(1);
        book.resolve_due().await;
        advertise(1);
        assert_eq!(book.due(), []);
        book.report_unreachable(node);
        assert_eq!(book.due().len(), 1);
        book.resolve_due().await;
        assert_eq!(book.due(), []);
        advertise(2);
        book.resolve_due().await;
        assert_eq!(book.due().len(), 1);
    }
}
