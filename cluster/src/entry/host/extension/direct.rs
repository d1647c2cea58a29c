//! Serves requests on the caller's thread while their shard is idle: reads of slots that this node owns, and writes of slots that
//! have no other replica. A request that would have to wait, or be redirected, is left for the mailbox.

use std::sync::Arc;

use ultrakv_actors::{Deadline, GuestWorld};
use ultrakv_cache::{EntryBox, EntryTable, near};
use ultrakv_cluster_protocol::replica::{Answer, Event, Found, Key, Op, Replica, Request, Version};
use ultrakv_cluster_transport::trace;

use super::ShardExtension;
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
    /// None if nothing was done.
    pub(in crate::entry) answer: Option<Answer>,
}

impl Shared {
    /// Answers those calls that need no wait, in one step of each shard. The names are in the domain of `scope`.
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
                port.try_step(|extension: &mut ShardExtension, world| {
                    if !deadline.passed(world.now) {
                        extension.serve(scope, calls, ack, world);
                    }
                });
            }
        }
    }

    /// The same for one call.
    pub(in crate::entry) async fn ask_now(
        &self,
        slot: u16,
        (key, op): (&Key, &Op),
        ack: EntryAck,
        deadline: Deadline,
    ) -> Option<Answer> {
        // A caller that never waits must still let other tasks run.
        tokio::task::consume_budget().await;
        let mut call = Direct {
            slot,
            name: &key.name,
            op: op.clone(),
            answer: None,
        };
        self.serve_now(key, std::slice::from_mut(&mut call), ack, deadline);
        call.answer
    }
}

impl ShardExtension {
    /// Loads what several calls will need, so that their cache misses overlap.
    fn prefetch(&self, scope: &Key, calls: &[Direct<'_>], entries: &EntryTable<'_>) {
        for call in calls {
            self.replicas.prefetch(call.slot);
            self.shared.words.prefetch(call.slot);
        }
        let here = calls
            .iter()
            .filter(|call| self.replicas.open_at(call.slot).is_some());
        let (mut hashes, mut count) = ([0; PREFETCHED_MAX], 0);
        for (hash, call) in hashes.iter_mut().zip(here.clone()) {
            if !matches!(call.op, Op::Get)
                && let Some(replica) = self.replicas.get(call.slot)
            {
                near::ask_all(replica);
            }
            let at = EntryBox(call.slot);
            *hash = with_parts(&scope.domain, call.name, |place| {
                EntryTable::hash(at, place)
            });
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
        world: &mut GuestWorld<'_>,
    ) {
        // The actor must first apply a change of the members or the purged domains.
        let is_current = Arc::ptr_eq(&self.shared.words.roll(), &self.roll);
        if !is_current || self.logging.is_closed || self.roll.retired.contains(&scope.tag()) {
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
            let Some(epoch) = open.filter(|epoch| !self.shared.words.is_newer(call.slot, *epoch))
            else {
                continue;
            };
            let is_delete = matches!(call.op, Op::Delete { .. });
            let awaits_disk = ack == EntryAck::Disk || is_delete && self.shared.log.get().is_some();
            if matches!(call.op, Op::Get) {
                call.answer = read(scope, call, world);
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
                // The caller's answer if the step panics.
                call.answer = Some(Answer::Unknown);
                self.handle_one(call.slot, Event::Requests(vec![request]), world);
                call.answer = Some(self.desk.direct.take().unwrap_or(Answer::Unknown));
            }
            served += usize::from(call.answer.is_some());
        }
        if trace::is_for_a_client() {
            self.pace.asked(served, world.now);
        }
    }
}

/// None for an expired entry, whose deletion must be committed first.
fn read(scope: &Key, call: &Direct<'_>, world: &mut GuestWorld<'_>) -> Option<Answer> {
    let (at, now) = (EntryBox(call.slot), world.now);
    let entry = with_parts(&scope.domain, call.name, |place| {
        world.entries.get(at, place)
    });
    let expires = entry.as_ref().and_then(|entry| entry.expires);
    if expires.is_some_and(|expires| expires <= now) {
        return None;
    }
    world.entries.count_lookup(entry.is_some());
    Some(Answer::Found(entry.map(|entry| Found {
        value: entry.value,
        version: Version(entry.version),
        class: entry.class,
        ttl_ms: expires.map(|expires| expires.since_ms(now)),
    })))
}
