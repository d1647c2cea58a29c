//! What `doctor` learns from the members' published stores, from the log of deletions and from the transport.

use std::collections::{BTreeMap, BTreeSet};

use ultrakv_cluster_transport::Duplicate;

use super::Admin;

impl Admin {
    /// The settings that must be equal on all members and are not. Each has its values, with the names of the members that have them.
    #[must_use]
    pub fn differing_settings(&self) -> BTreeMap<String, BTreeMap<String, Vec<String>>> {
        let view = self.local.consensus.view();
        let mut settings = BTreeMap::<_, BTreeMap<_, Vec<_>>>::new();
        for (node, member) in view.members().present() {
            let published = view.stores_of(node).map(|stores| &stores.settings);
            for (key, value) in published.into_iter().flatten() {
                let values = settings.entry(key.clone()).or_default();
                let names = values.entry(value.clone()).or_default();
                names.push(member.name.clone());
            }
        }
        settings.retain(|_, values| values.len() > 1);
        settings
    }

    /// The processes that this node refuses because a running member has their certificate, each with the member's name.
    #[must_use]
    pub fn duplicates(&self) -> Vec<(String, Duplicate)> {
        let view = self.local.consensus.view();
        let peers = self.local.transports.iter().flat_map(|it| it.quic.peers());
        let named = peers.filter_map(|peer| {
            Some((view.members().get(peer.node)?.name.clone(), peer.duplicate?))
        });
        named.collect()
    }

    /// This node's services that do not fit in the cluster's table.
    #[must_use]
    pub fn refused_services(&self) -> Vec<String> {
        let local = &self.local;
        local.refused_services(&local.consensus.view())
    }

    /// The services whose records did not fit in the log, each with the number of nodes that will drop its blocks.
    #[must_use]
    pub fn overflowed_services(&self) -> BTreeMap<String, usize> {
        let view = self.local.consensus.view();
        let readers = view.deletion_readers().into_iter();
        let lost = Vec::from_iter(readers.map(|node| view.overflowed_domains(node)));
        let mut services = BTreeMap::new();
        for (service, _, keyring) in view.services().iter() {
            let own = BTreeSet::from([None, Some(keyring.tag(keyring.generation))]);
            let nodes = lost.iter().filter(|lost| !lost.is_disjoint(&own)).count();
            if nodes > 0 {
                services.insert(service.to_owned(), nodes);
            }
        }
        services
    }
}
