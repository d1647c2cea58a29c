//! A shard's side of the disk tier: lending it evicted blocks, and making writers wait for it.

use std::sync::atomic::Ordering;
use std::time::Duration;

use ultrakv_cache::{Demoted, Demotion, Effect, Event, Lent, Listed, ReserveBlock, Term};

use super::message::{BlockPage, Condition, Reserve, Reserved, ShardMsg};
use super::port::ShardPort;
use super::state::ShardState;
use crate::RequestError;
use crate::clock::Deadline;
use crate::handle::Permit;

/// How long a writer waits for the disk, and at most half of the time that it has. After that, victims are dropped.
const DISK_WAIT_MAX: Duration = Duration::from_secs(2);

impl ShardPort {
    /// Asks for the pages of at least one block, and again each time that the disk tier has released some.
    pub(crate) async fn reserve(
        &self,
        permit: &Permit,
        (blocks, condition): (&[ReserveBlock], Condition),
        deadline: Deadline,
    ) -> Result<Vec<Reserved>, RequestError> {
        let wait = DISK_WAIT_MAX.min(self.clock.remaining(deadline) / 2);
        let (until, mut has_timed_out) = (self.clock.deadline(wait), false);
        loop {
            let released = self.released.notified();
            let may_wait = !has_timed_out && !self.is_disk_stalled.load(Ordering::Relaxed);
            let question = Reserve {
                blocks: blocks.to_vec(),
                condition,
                may_wait,
            };
            let answer = self
                .ask(permit, question, deadline, ShardMsg::Reserve)
                .await?;
            if !answer.is_empty() {
                return Ok(answer);
            }
            let left = self.clock.remaining(until);
            has_timed_out = left.is_zero() || tokio::time::timeout(left, released).await.is_err();
            if has_timed_out && wait == DISK_WAIT_MAX {
                self.is_disk_stalled.store(true, Ordering::Relaxed);
            }
        }
    }
}

impl ShardState {
    /// Has the next event's victims demoted, if the disk tier accepts blocks.
    pub(super) fn set_demotion(&mut self, mode: Demotion) -> Demotion {
        let disk = self.link.disk.as_ref();
        let is_writable = disk.is_some_and(|disk| disk.store().is_writable());
        let mode = if is_writable { mode } else { Demotion::Off };
        self.shard.set_demotion(mode);
        mode
    }

    /// Lends the disk tier the blocks that the last event demoted.
    pub(super) fn hand_down(&mut self) {
        let Some(disk) = &self.link.disk else {
            return;
        };
        let (demoted, dropped) = self.shard.take_demoted();
        if dropped > 0 {
            disk.store().count_dropped(dropped);
        }
        for Demoted { block, lent } in demoted {
            self.lend_to_disk(&block, lent);
        }
    }

    fn lend_to_disk(&self, block: &Listed, lent: Lent) {
        let lease = self
            .lend(lent, block.arena)
            .and_then(|lent| lent.open().ok()?);
        if let (Some(disk), Some(lease)) = (&self.link.disk, lease) {
            disk.demote(block, lease);
        }
    }

    /// Lends the disk tier one page of blocks, which also stay here.
    pub(super) fn persist(&mut self, from: u32, blocks_max: u32) -> BlockPage {
        let page = self.list(from, blocks_max);
        let keys = page.blocks.iter().map(|block| block.key).collect();
        let effect = self.ask(|ticket| Event::Get {
            ticket,
            keys,
            is_use: false,
            term: Term::Held,
        });
        let Effect::Lent { blocks, .. } = effect else {
            unreachable!("{effect:?} does not answer a Get")
        };
        for (block, lent) in page.blocks.iter().zip(blocks) {
            lent.into_iter()
                .for_each(|lent| self.lend_to_disk(block, lent));
        }
        page
    }

    /// Ends the leases whose readers are done, and wakes the writers that wait for the disk tier's.
    pub(super) fn release_leases(&mut self) {
        let demoting_bytes = self.shard.demoting_bytes();
        for lease in self.life.take_released() {
            self.feed(Event::Release { lease });
        }
        if self.shard.demoting_bytes() < demoting_bytes {
            self.link
                .port
                .is_disk_stalled
                .store(false, Ordering::Relaxed);
            self.link.port.released.notify_waiters();
        }
    }
}
