//! Counts the entries of domains in the slots that this node serves, without visiting them.

use serde::{Deserialize, Serialize};
use tokio::sync::oneshot;
use ultrakv_actors::{Deadline, ExtensionContext};
use ultrakv_cache::EntryBox;
use ultrakv_cluster_protocol::replica::Key;

use super::{EntryShard, ExtensionMsg};
use crate::entry::host::Shared;

/// The entry counts of some domains.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub struct EntryCounts {
    /// For each domain, its entries and those of them that have a TTL.
    pub domains: Vec<(u64, u64)>,
    /// Bytes charged on this node for all entries of the first domain's service, including follower copies.
    pub bytes: u64,
    /// The number of slots whose entries were counted.
    pub(in crate::entry) slots: usize,
    /// For each domain, the entries that their owners have evicted, and those that have expired, since each owner started.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub removed: Vec<(u64, u64)>,
}

impl EntryCounts {
    pub(in crate::entry) fn merge(&mut self, other: Self) {
        for (sums, more) in [
            (&mut self.domains, other.domains),
            (&mut self.removed, other.removed),
        ] {
            sums.resize(sums.len().max(more.len()), (0, 0));
            for (sum, more) in sums.iter_mut().zip(more) {
                *sum = (sum.0 + more.0, sum.1 + more.1);
            }
        }
        self.bytes += other.bytes;
        self.slots += other.slots;
    }
}

impl Shared {
    /// Counts the entries in the domains of these keys. A shard that does not respond is left out.
    pub(in crate::entry) async fn count(&self, domains: &[Key], deadline: Deadline) -> EntryCounts {
        let mut counts = EntryCounts::default();
        for port in &self.ports {
            let (reply, part) = oneshot::channel();
            let message = Box::new(ExtensionMsg::Count(domains.to_vec(), reply));
            // A message that is not sent drops its reply.
            let _ = port.request(0).and_then(|it| port.try_send(it, message));
            let left = self.links.clock.remaining(deadline);
            if let Ok(Ok(part)) = tokio::time::timeout(left, part).await {
                counts.merge(part);
            }
        }
        counts
    }
}

impl EntryShard {
    /// Makes the table's totals follow the slots that this shard serves.
    pub(super) fn follow_served(&mut self, world: &mut ExtensionContext<'_>) {
        while let Some(slot) = self.maybe_served.pop() {
            let is_served = self.serves(slot);
            if world.entries.set_counted(EntryBox(slot), is_served) {
                self.served = self
                    .served
                    .saturating_add_signed(if is_served { 1 } else { -1 });
            }
        }
    }

    pub(super) fn count(
        &mut self,
        domains: &[Key],
        world: &mut ExtensionContext<'_>,
    ) -> EntryCounts {
        self.maybe_served.extend(&self.updated_slots);
        self.follow_served(world);
        let bytes = domains.first().map(|it| world.entries.charged(&it.domain));
        let totals = Vec::from_iter(domains.iter().map(|it| world.entries.totals(&it.domain)));
        let mut counts = EntryCounts {
            domains: totals.iter().map(|it| (it.entries, it.expiring)).collect(),
            bytes: bytes.unwrap_or(0),
            slots: self.served,
            removed: totals.iter().map(|it| (it.evicted, it.expired)).collect(),
        };
        // As for any read, the tenure is checked afterwards.
        if !self.shared.links.tenure.is_held() {
            counts.slots = 0;
        }
        counts
    }
}
