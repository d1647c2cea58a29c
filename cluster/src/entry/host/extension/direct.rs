//! Serves requests on the caller's thread while their shard is idle: reads of slots that this node owns, and writes of slots that
//! have no other replica. A request that would have to wait, or be redirected, is left for the mailbox.

use std::sync::Arc;

use ultrakv_actors::{Deadline, ExtensionContext};
use ultrakv_cache::{EntryBox, EntryTable, near};
use ultrakv_cluster_protocol::replica::{
    Event, Found, Key, Op, Replica, Request, SlotResponse, Version,
};
use ultrakv_cluster_transport::trace;

use super::EntryShard;
use crate::entry::EntryAck;
use crate::entry::host::Shared;
use crate::entry::host::replies::DIRECT;
use crate::entry::host::store::with_parts;

/// The most entries of a window that are prefetched from one shard.
const PREFETCHED_MAX: usize = 64;

/// A request about one name of a domain.
pub(in crate::entry) struct Direct<'a> {
    pub(in crate::entry) slot: u16,
    pub(in crate::entry) name: &'a [u8],
    pub(in crate::entry) op: Op,
    /// The response; `None` if the request was not served.
    pub(in crate::entry) response: Option<SlotResponse>,
}

impl Shared {
    /// Serves those calls that need no wait, in one step of each shard. The names are in the domain of `scope`.
    pub(in crate::entry) fn serve_now(
        &self,
        scope: &Key,
        calls: &mut [Direct<'_>],
        ack: EntryAck,
        deadline: Deadline,
    ) {
        for (shard, port) in self.ports.iter().enumerate() {
            if calls
                .iter()
                .any(|call| self.shard_of(call.slot) == Some(shard))
            {
                port.try_step(|extension: &mut EntryShard, world| {
                    if !deadline.passed(world.now) {
                        extension.serve(scope, calls, ack, world);
                    }
                });
            }
        }
    }

    /// As [`Self::serve_now`], for one call.
    pub(in crate::entry) async fn serve_one_now(
        &self,
        slot: u16,
        (key, op): (&Key, &Op),
        ack: EntryAck,
        deadline: Deadline,
    ) -> Option<SlotResponse> {
        // A caller that never waits must still let other tasks run.
        tokio::task::consume_budget().await;
        let mut call = Direct {
            slot,
            name: &key.name,
            op: op.clone(),
            response: None,
        };
        self.serve_now(key, std::slice::from_mut(&mut call), ack, deadline);
        call.response
    }
}

impl EntryShard {
    /// Loads what several calls will need, so that their cache misses overlap.
    fn prefetch(&self, scope: &Key, calls: &[Direct<'_>], entries: &EntryTable<'_>) {
        for call in calls {
            self.replicas.prefetch(call.slot);
            self.shared.slot_states.prefetch(call.slot);
        }
        let here = calls
            .iter()
            .filter(|call| self.replicas.open_at(call.slot).is_some());
        let (mut hashes, mut count) = ([0; PREFETCHED_MAX], 0);
        for (hash, call) in hashes.iter_mut().zip(here.clone()) {
            if !matches!(call.op, Op::Get)
                && let Some(replica) = self.replicas.get(call.slot)
            {
                near::prefetch_all(replica);
            }
            let at = EntryBox(call.slot);
            *hash = with_parts(&scope.domain, call.name, |key| EntryTable::hash(at, key));
            count += 1;
        }
        entries.prefetch(hashes.split_at(count).0);
        let writes = here.filter(|call| !matches!(call.op, Op::Get));
        writes
            .filter_map(|call| self.replicas.get(call.slot))
            .for_each(Replica::prefetch);
    }

    pub(super) fn serve(
        &mut self,
        scope: &Key,
        calls: &mut [Direct<'_>],
        ack: EntryAck,
        world: &mut ExtensionContext<'_>,
    ) {
        // The actor must first apply a change of the members or the purged domains.
        let is_current = Arc::ptr_eq(&self.shared.slot_states.live_members(), &self.live_members);
        if !is_current || self.logging.is_closed || self.live_members.retired.contains(&scope.tag())
        {
            return;
        }
        // Every call began before this check, and only this step changes the shard. So each read takes effect here. The epochs are
        // compared afterwards, for the reason that `SlotTenure` gives.
        if scope.is_group() || !self.shared.links.tenure.is_held() {
            return;
        }
        if calls.len() > 1 {
            self.prefetch(scope, calls, &world.entries);
        }
        let mut served = 0;
        for call in calls {
            // Only a slot's own shard has its replica.
            let open = self.replicas.open_at(call.slot);
            let Some(epoch) =
                open.filter(|epoch| !self.shared.slot_states.is_newer(call.slot, *epoch))
            else {
                continue;
            };
            let is_delete = matches!(call.op, Op::Delete { .. });
            let awaits_disk = ack == EntryAck::Disk || is_delete && self.shared.log.get().is_some();
            if matches!(call.op, Op::Get) {
                call.response = read(scope, call, world);
            } else if !awaits_disk && self.replicas.get(call.slot).is_some_and(Replica::is_sole) {
                let request = Request {
                    ticket: DIRECT,
                    epoch,
                    key: Key {
                        domain: scope.domain,
                        name: Arc::from(call.name),
                    },
                    op: call.op.clone(),
                };
                // The caller's response if the step panics.
                call.response = Some(SlotResponse::Unknown);
                self.handle_one(call.slot, Event::Requests(vec![request]), world);
                call.response = Some(
                    self.pending_replies
                        .direct
                        .take()
                        .unwrap_or(SlotResponse::Unknown),
                );
            }
            served += usize::from(call.response.is_some());
        }
        if trace::is_for_a_client() {
            self.pace.count_requests(served, world.now);
        }
    }
}

/// Reads an entry. Returns `None` if it has expired, since its deletion must be committed first.
fn read(scope: &Key, call: &Direct<'_>, world: &mut ExtensionContext<'_>) -> Option<SlotResponse> {
    let (at, now) = (EntryBox(call.slot), world.now);
    let entry = with_parts(&scope.domain, call.name, |key| world.entries.get(at, key));
    let expires = entry.as_ref().and_then(|entry| entry.expires);
    if expires.is_some_and(|expires| expires <= now) {
        return None;
    }
    world.entries.count_lookup(entry.is_some());
    Some(SlotResponse::Found(entry.map(|entry| Found {
        value: entry.value,
        version: Version(entry.version),
        class: entry.class,
        ttl_ms: expires.map(|expires| expires.since_ms(now)),
    })))
}
