//! Queries about more than one slot: the names and the number of a domain's entries, and the RESP addresses of the slots' owners.
//!
//! # Shape
//! Kind `Entry`; header `{query: true}`; payload: the [`Query`] as MessagePack. The response has kind `Answer` and the same header.
//! An older node refuses a query as malformed, because its header names no slot.

use std::collections::{BTreeMap, BTreeSet};
use std::net::SocketAddr;
use std::time::Duration;

use bytes::Bytes;
use futures::future::join_all;
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use ultrakv_actors::{Deadline, Domain};
use ultrakv_cache::{INTERNAL_PREFIX, SLOT_COUNT};
use ultrakv_cluster_protocol::replica::{Key, OnlyIf};
use ultrakv_cluster_transport::peer::PeerMessage;
use ultrakv_wire::NodeId;
use ultrakv_wire::frame::Kind;

use super::{EntryAck, EntryError, EntryRouter, WAIT_MS_MAX};
use crate::entry::host::{EntryCounts, Names, SLOT_SHIFT, Scan, packed};

/// How long a node may take to respond to a query.
const QUERY_TIMEOUT: Duration = Duration::from_secs(1);

/// The names that a deletion of all own entries lists at a time.
const DELETE_SCAN_COUNT: usize = 1_024;

/// The limit on slots that one call of a scan covers.
const SCAN_SLOTS_MAX: u16 = 4_096;

/// The minimum page size of a scan of entry names. A smaller page would cost about as much, since every call queries each owner.
const SCAN_COUNT_MIN: usize = 100;

#[derive(Serialize, Deserialize)]
struct Head {
    query: bool,
}

#[derive(Serialize, Deserialize)]
enum Query {
    /// Lists entry names. The response is a [`Names`].
    Scan(Scan),
    /// Requests the address of the node's RESP listener. The response is the address as text, if there is one.
    RespAddress,
    /// Counts the entries in the domains of these keys. The response is an [`EntryCounts`].
    Count(Vec<Key>),
}

/// The slots that a query covers.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum EntrySlots {
    /// All slots of the cluster.
    All,
    /// The slots that this node owns.
    Own,
    /// The followers' copies of all slots, for a scan. They can hold `cached` entries that their owners have evicted.
    Copies,
}

/// A range of consecutive slots with one owner.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct SlotOwner {
    /// The first slot of the range.
    pub first: u16,
    /// The last slot of the range, inclusive.
    pub last: u16,
    /// The node that owns the range's slots. For slots without one it is this node, which routes their requests.
    pub node: NodeId,
    /// The owner's RESP address. `None` for this node, and if it is unknown or the owner has no RESP listener.
    pub address: Option<SocketAddr>,
}

fn pack(kind: Kind, content: &impl Serialize) -> Option<PeerMessage> {
    PeerMessage::new(kind, &Head { query: true }, packed(content).ok()?).ok()
}

impl EntryRouter {
    /// Serves a peer's query; `None` if the message is not a query.
    pub(super) async fn serve_query(&self, message: &PeerMessage) -> Option<PeerMessage> {
        message.header::<Head>().ok()?;
        let query: Query = rmp_serde::from_slice(&message.payload).ok()?;
        let shared = &self.inner.shared;
        match query {
            Query::Scan(scan) => {
                let deadline = self.inner.clock.deadline(QUERY_TIMEOUT);
                let names = shared.scan(&scan, deadline).await;
                pack(Kind::Answer, &names)
            }
            Query::Count(domains) => {
                let deadline = self.inner.clock.deadline(QUERY_TIMEOUT);
                pack(Kind::Answer, &shared.count(&domains, deadline).await)
            }
            Query::RespAddress => {
                let address = *shared.resp_address.lock();
                pack(Kind::Answer, &address.map(|it| it.to_string()))
            }
        }
    }

    /// Queries another node; `None` if it gave no usable response in time.
    async fn query<T: DeserializeOwned>(
        &self,
        node: NodeId,
        query: Query,
        deadline: Deadline,
    ) -> Option<T> {
        let deadline = deadline.min(self.inner.clock.deadline(QUERY_TIMEOUT));
        let message = pack(Kind::Entry, &query)?;
        let call = self
            .inner
            .shared
            .links
            .callers
            .call(node, message, deadline);
        let response = call.await.ok()?;
        rmp_serde::from_slice(&response.payload).ok()
    }

    /// Counts the entries of domains in these slots. The result's `bytes` always covers only this node.
    ///
    /// # Errors
    /// [`EntryError::Unavailable`] if a slot is not served at the moment.
    pub async fn count(
        &self,
        domains: &[Domain],
        slots: EntrySlots,
        deadline: Deadline,
    ) -> Result<EntryCounts, EntryError> {
        let keys: Vec<Key> = domains.iter().map(|it| Key::of(it, &[])).collect();
        let shared = &self.inner.shared;
        let me = self.inner.me;
        let mut counts = shared.count(&keys, deadline).await;
        let mut expected = usize::from(SLOT_COUNT);
        if slots == EntrySlots::Own {
            let is_own = |slot: &u16| shared.slot_states.owned_epoch(*slot).is_some();
            expected = (0..SLOT_COUNT).filter(is_own).count();
        } else if counts.slots < expected {
            let live_members = shared.slot_states.live_members();
            let bytes = counts.bytes;
            let others = live_members.alive.iter().filter(|node| **node != me);
            let queries =
                others.map(|node| self.query(*node, Query::Count(keys.clone()), deadline));
            for part in join_all(queries.collect::<Vec<_>>()).await {
                counts.merge(part.unwrap_or_default());
            }
            counts.bytes = bytes;
        }
        let counts = Some(counts).filter(|it| it.slots == expected);
        counts.ok_or(EntryError::Unavailable)
    }

    fn owner(&self, slot: u16) -> Option<NodeId> {
        let state = self.inner.shared.slot_states.get(slot)?;
        Some(state.ownership.owner()?.node)
    }

    /// The other nodes that hold a slot, or may be joining it.
    fn followers(&self, slot: u16, owner: NodeId) -> BTreeSet<NodeId> {
        let states = &self.inner.shared.slot_states;
        let (Some(state), members) = (states.get(slot), states.live_members()) else {
            return BTreeSet::new();
        };
        let targets = state
            .wish
            .plan
            .iter()
            .copied()
            .filter(|node| members.alive.contains(node));
        let in_sync = state.ownership.in_sync.iter().map(|it| it.node);
        in_sync
            .chain(targets)
            .filter(|node| *node != owner)
            .collect()
    }

    /// The next cursor, and some names of the domain's entries in these slots. Cursor 0 starts and ends a scan, and `count` is a hint.
    /// A name that exists throughout a scan is returned exactly once.
    ///
    /// # Errors
    /// [`EntryError::Unavailable`] if the slot at the cursor cannot be read. The cursor stays valid.
    pub async fn scan(
        &self,
        (domain, slots): (&Domain, EntrySlots),
        cursor: u64,
        count: usize,
        deadline: Deadline,
    ) -> Result<(u64, Vec<Bytes>), EntryError> {
        let clock = &self.inner.clock;
        let end = u64::from(SLOT_COUNT) << SLOT_SHIFT;
        let give_up = deadline.min(self.inner.failover_deadline(clock.now()));
        let scan = Scan {
            domain: Key::of(domain, &[]),
            slots: Vec::new(),
            from: cursor,
            count: count.max(SCAN_COUNT_MIN),
            has_copies: slots == EntrySlots::Copies,
        };
        loop {
            let names = self.scan_owners(&scan, slots, deadline).await;
            if names.until > cursor || names.until == end {
                let found = names.found.into_iter().map(|(_, name)| Bytes::from(name));
                return Ok((names.until % end, found.collect()));
            }
            let wait = Duration::from_millis(WAIT_MS_MAX).min(clock.remaining(give_up));
            tokio::time::sleep(wait).await;
            if give_up.passed(clock.now()) {
                return Err(EntryError::Unavailable);
            }
        }
    }

    /// Queries the owners of the next slots. The page ends before the first slot that could not be read.
    async fn scan_owners(&self, scan: &Scan, which: EntrySlots, deadline: Deadline) -> Names {
        let first = u16::try_from(scan.from >> SLOT_SHIFT).unwrap_or(SLOT_COUNT);
        let mut end = first.saturating_add(SCAN_SLOTS_MAX).min(SLOT_COUNT);
        let mut parts: BTreeMap<NodeId, Vec<u16>> = BTreeMap::new();
        let slots = first..end;
        for slot in slots {
            let Some(owner) = self.owner(slot) else {
                end = slot;
                break;
            };
            if which == EntrySlots::Copies {
                for node in self.followers(slot, owner) {
                    parts.entry(node).or_default().push(slot);
                }
            } else if which == EntrySlots::All || owner == self.inner.me {
                parts.entry(owner).or_default().push(slot);
            }
        }
        let mut queries = Vec::with_capacity(parts.len());
        for (node, slots) in parts {
            let start = u64::from(slots.first().copied().unwrap_or(0)) << SLOT_SHIFT;
            let part = Scan {
                slots,
                ..scan.clone()
            };
            queries.push(async move {
                if node == self.inner.me {
                    return self.inner.shared.scan(&part, deadline).await;
                }
                let page = self.query::<Names>(node, Query::Scan(part), deadline).await;
                page.unwrap_or(Names::before(start))
            });
        }
        let mut names = Names::before(u64::from(end) << SLOT_SHIFT);
        for page in join_all(queries).await {
            names.merge(page, scan.count);
        }
        names
    }
}

impl EntryRouter {
    /// Publishes the address of this node's RESP listener to the other nodes.
    pub fn set_resp_address(&self, address: SocketAddr) {
        *self.inner.shared.resp_address.lock() = Some(address);
    }

    /// The address to which another node's RESP listener is bound.
    pub(crate) async fn resp_address_of(
        &self,
        node: NodeId,
        deadline: Deadline,
    ) -> Option<SocketAddr> {
        let response = self.query::<Option<String>>(node, Query::RespAddress, deadline);
        response.await.flatten()?.parse().ok()
    }

    /// Deletes a domain's cached responses and conversations, and returns their number.
    ///
    /// # Errors
    /// If a slot cannot be read or written.
    pub async fn delete_own(
        &self,
        domain: &Domain,
        deadline: Deadline,
    ) -> Result<usize, EntryError> {
        let entries = self.with_ack(EntryAck::DiskIfWorking);
        let mut deleted = 0;
        for slots in [EntrySlots::All, EntrySlots::Copies] {
            let mut next = Some(0);
            while let Some(cursor) = next {
                let (cursor, names) = entries
                    .scan((domain, slots), cursor, DELETE_SCAN_COUNT, deadline)
                    .await?;
                let own = names
                    .iter()
                    .filter(|name| name.starts_with(INTERNAL_PREFIX));
                for names in Vec::from_iter(own).chunks(64) {
                    let deletions = names
                        .iter()
                        .map(|name| entries.delete(domain, name, OnlyIf::Always, deadline));
                    let existed = futures::future::try_join_all(deletions).await?;
                    deleted += existed.into_iter().filter(|existed| *existed).count();
                }
                next = Some(cursor).filter(|cursor| *cursor != 0);
            }
        }
        Ok(deleted)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn messages_keep_their_golden_bytes() {
        crate::golden::check::<Head>("entry.query.head", rmp_serde::to_vec_named);
        crate::golden::check::<Query>("entry.query", rmp_serde::to_vec_named);
        crate::golden::check::<Names>("entry.query.names", rmp_serde::to_vec_named);
        crate::golden::check::<EntryCounts>("entry.query.counts", rmp_serde::to_vec_named);
        crate::golden::check::<Option<String>>("entry.query.address", rmp_serde::to_vec_named);
    }
}
