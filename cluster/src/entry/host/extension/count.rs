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
#[non_exhaustive]
pub struct EntryCounts {
    /// For each domain, its entries and those of them that have a TTL.
    pub domains: Vec<(u64, u64)>,
    /// Bytes charged on this node for all entries of the first domain's service, including follower copies.
    pub bytes: u64,
    /// The number of slots whose entries were counted.
    pub(in crate::entry) slots: usize,
}

impl EntryCounts {
    pub(in crate::entry) fn merge(&mut self, other: Self) {
        self.domains
            .resize(self.domains.len().max(other.domains.len()), (0, 0));
        for (sum, (entries, expiring)) in self.domains.iter_mut().zip(other.domains) {
            *sum = (sum.0 + entries, sum.1 + expiring);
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
    pub(super) fn count(&self, domains: &[Key], world: &ExtensionContext<'_>) -> EntryCounts {
        let bytes = domains.first().map(|it| world.entries.charged(&it.domain));
        let mut counts = EntryCounts {
            domains: vec![(0, 0); domains.len()],
            bytes: bytes.unwrap_or(0),
            slots: 0,
        };
        for slot in self.shared.slots_of(self.shard) {
            if !self.serves(slot) {
                continue;
            }
            counts.slots += 1;
            let prefixes = domains.iter().map(|key| key.domain.as_slice());
            let found = world.entries.count(EntryBox(slot), prefixes);
            for (sum, count) in counts.domains.iter_mut().zip(found) {
                *sum = (sum.0 + count.entries, sum.1 + count.expiring);
            }
        }
        // As for any read, the tenure is checked afterwards.
        if !self.shared.links.tenure.is_held() {
            counts.slots = 0;
        }
        counts
    }
}
