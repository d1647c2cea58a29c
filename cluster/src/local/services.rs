//! Which services this node still has to register, and which it has no use for.

use std::collections::BTreeSet;

use ultrakv_actors::{Deadline, RequestError};
use ultrakv_cache::{ArenaId, Pin};
use ultrakv_cluster_protocol::metadata::View;

use super::LocalNode;

const LIST_BLOCKS_MAX: u32 = 4_096;

impl LocalNode {
    pub(crate) fn unregistered<'a>(&'a self, view: &'a View) -> impl Iterator<Item = &'a String> {
        let services = self.services.keys();
        services.filter(|service| view.services().find(service).is_none())
    }

    /// Whether the table has all of this node's services that it can take.
    pub(crate) fn has_registered_services(&self, view: &View) -> bool {
        view.services().room() == 0 || self.unregistered(view).next().is_none()
    }

    /// This node's services that do not fit in the table.
    pub(crate) fn refused_services(&self, view: &View) -> Vec<String> {
        match view.services().room() {
            0 => self.unregistered(view).cloned().collect(),
            _ => Vec::new(),
        }
    }

    /// The services of which this node has no declaration, entry, kept prompt or pinned block.
    pub(crate) async fn unused_services(
        &self,
        deadline: Deadline,
    ) -> Result<BTreeSet<String>, RequestError> {
        if self.cache.is_loading() {
            return Err(RequestError::Busy);
        }
        let domains = self.domains.load_full();
        let retained = self.cache.retained_bytes();
        let pinned = self.arenas_with_pins(deadline).await?;
        let mut names = Vec::new();
        let mut locations = Vec::new();
        for (service, sharing, _) in domains.iter() {
            if !self.services.contains_key(service)
                && retained.get(service).is_none_or(|bytes| *bytes == 0)
                && let Some(location) = domains.location(sharing)
                && !pinned.contains(&location.arena)
            {
                names.push(service.to_owned());
                locations.push(location);
            }
        }
        let uses = self.cache.uses(&locations, deadline).await?;
        let empty = names
            .into_iter()
            .zip(uses)
            .filter(|(_, it)| it.entry_bytes == 0);
        Ok(empty.map(|(service, _)| service).collect())
    }

    async fn arenas_with_pins(
        &self,
        deadline: Deadline,
    ) -> Result<BTreeSet<ArenaId>, RequestError> {
        let mut arenas = BTreeSet::new();
        let mut next = Some((0, 0));
        while let Some((part, from)) = next {
            let page = self
                .cache
                .list_blocks(part, from, LIST_BLOCKS_MAX, deadline)
                .await?;
            let pinned = page.blocks.iter().filter(|block| block.pin != Pin::None);
            arenas.extend(pinned.map(|block| block.arena));
            let next_part = self.cache.next_part(part, true).map(|part| (part, 0));
            next = page.next.map(|from| (part, from)).or(next_part);
        }
        Ok(arenas)
    }
}
