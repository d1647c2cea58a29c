//! Serves requests on the caller's thread while their shard is idle: reads of slots that this node owns, and writes of slots that
//! have no other replica. A request that would have to wait, or be redirected, is left for the mailbox.

use std::sync::Arc;

use ultrakv_actors::{Deadline, GuestWorld};
use ultrakv_cache::EntryBox;
use ultrakv_cluster_protocol::replica::{Answer, Event, Found, Key, Op, Request, Version};
use ultrakv_cluster_transport::trace;

use super::ShardExtension;
use crate::entry::EntryAck;
use crate::entry::host::Shared;
use crate::entry::host::replies::DIRECT;
use crate::entry::host::store::with_parts;

/// A request about one name of a domain.
pub(in crate::entry) struct Direct<'a> {
    pub(in crate::entry) slot: u16,
    pub(in crate::entry) name: &'a [u8],
    pub(in crate::entry) op: Op,
    /// None if nothing was done.
    pub(in crate::entry) answer: Option<Answer>,
}

impl Shared {
    /// Answers those calls that need no wait, in one turn of each shard. The names are in the domain of `scope`.
    pub(in crate::entry) fn serve_now(
        &self,
        scope: &Key,
        calls: &mut [Direct<'_>],
        ack: EntryAck,
        deadline: Deadline,
    ) {
        for (shard, port) in self.ports.iter().enumerate() {
            let is_here = |call: &&mut Direct<'_>| self.shard_of(call.slot) == Some(shard);
            let mut here = calls.iter_mut().filter(is_here).peekable();
            if here.peek().is_some() {
                port.try_turn(|extension: &mut ShardExtension, world| {
                    if !deadline.passed(world.now) {
                        extension.serve(scope, here, ack, world);
                    }
                });
            }
        }
    }
}

impl ShardExtension {
    pub(super) fn serve<'a, 'b: 'a>(
        &mut self,
        scope: &Key,
        calls: impl Iterator<Item = &'a mut Direct<'b>>,
        ack: EntryAck,
        world: &mut GuestWorld<'_>,
    ) {
        // The actor is woken for a new roll, and takes it up first.
        let is_current = Arc::ptr_eq(&self.shared.words.roll(), &self.roll);
        if !is_current || self.logging.is_closed || self.roll.retired.contains(&scope.tag()) {
            return;
        }
        // Every call began before this check, and only this turn changes the shard. So each read takes effect here. The epochs are
        // compared afterwards, for the reason that `SlotTenure` gives.
        if scope.is_group() || !self.shared.links.tenure.is_held() {
            return;
        }
        let mut served = 0;
        for call in calls {
            let Some(replica) = self.replicas.get(call.slot) else {
                continue;
            };
            let epoch = replica.epoch();
            if !replica.is_open() || self.shared.words.is_newer(call.slot, epoch) {
                continue;
            }
            let is_delete = matches!(call.op, Op::Delete { .. });
            let awaits_disk = ack == EntryAck::Disk || is_delete && self.shared.log.get().is_some();
            if matches!(call.op, Op::Get) {
                call.answer = read(scope, call, world);
            } else if replica.is_sole() && !awaits_disk {
                let request = Request {
                    ticket: DIRECT,
                    epoch,
                    key: Key {
                        domain: scope.domain,
                        name: Arc::from(call.name),
                    },
                    op: call.op.clone(),
                };
                // What the caller is told after a panic.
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
