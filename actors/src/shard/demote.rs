//! A shard's side of the disk tier: lending it evicted blocks, and making writers wait for it.

use std::sync::atomic::Ordering;
use std::time::Duration;

use ultrakv_cache::{Demoted, Demotion, Effect, Event, Lent, Listed, ReserveBlock, Term};
use ultrakv_disk::{Claim, Declined, Worth};

use super::message::{Condition, Reserve, Reserved, ShardMsg};
use super::port::ShardPort;
use super::state::ShardState;
use crate::clock::Deadline;
use crate::handle::Permit;
use crate::{Disk, Domain, RequestError};

/// The longest time that a writer waits for the disk; also capped at half its remaining time. After that, victims are dropped.
const DISK_WAIT_MAX: Duration = Duration::from_secs(2);

/// What a writer does when the pages that it needs are still being written to disk.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum WhenFull {
    /// It retries each time that the disk tier releases pages.
    Wait,
    /// It fails with `Busy`.
    GiveUp,
}

impl ShardPort {
    /// Requests pages for at least one block.
    pub(crate) async fn reserve(
        &self,
        permit: &Permit,
        blocks: &[ReserveBlock],
        domain: &Domain,
        condition: Condition,
        when_full: WhenFull,
        deadline: Deadline,
    ) -> Result<Vec<Reserved>, RequestError> {
        let wait = DISK_WAIT_MAX.min(self.clock.remaining(deadline) / 2);
        let until = self.clock.deadline(wait);
        let mut has_timed_out = false;
        loop {
            let released = self.released.notified();
            let drops_victims = has_timed_out || self.is_disk_stalled.load(Ordering::Relaxed);
            let may_wait = when_full == WhenFull::GiveUp || !drops_victims;
            let request = Reserve {
                blocks: blocks.to_vec(),
                arena_part: domain.arena_part,
                is_late_save: domain.is_late_save,
                condition,
                may_wait,
            };
            let response = self
                .call(permit, request, deadline, ShardMsg::Reserve)
                .await?;
            if !response.is_empty() {
                return Ok(response);
            }
            if when_full == WhenFull::GiveUp {
                return Err(RequestError::Busy);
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
    /// Sets the demotion mode for the next event's victims, or `Off` if the disk tier is not writable. Returns the mode set.
    pub(super) fn set_demotion(&mut self, mode: Demotion) -> Demotion {
        let disk = self.link.disk.as_ref();
        let is_writable = disk.is_some_and(Disk::is_writable);
        let mode = if is_writable { mode } else { Demotion::Off };
        self.shard.set_demotion(mode);
        mode
    }

    /// Lends the disk tier the blocks that the last event demoted.
    pub(super) fn lend_demoted(&mut self) {
        let Some(disk) = &self.link.disk else {
            return;
        };
        let (demoted, dropped) = self.shard.take_demoted();
        if dropped > 0 {
            disk.store().count_dropped(dropped);
        }
        // Parents left the forest after their children, and only the last of a chain still leads into it.
        for Demoted { block, .. } in demoted.iter().rev() {
            self.place_on_disk(block);
        }
        for Demoted {
            block,
            lent,
            is_reused,
        } in demoted
        {
            let worth = if is_reused { Worth::Reused } else { Worth::New };
            // The disk tier counts what it declines.
            let _declined = self.lend_to_disk(&block, lent, worth);
        }
    }

    fn place_on_disk(&self, block: &Listed) {
        if let Some(disk) = &self.link.disk {
            let earlier = block
                .parent
                .iter()
                .flat_map(|parent| self.shard.ancestors(parent));
            disk.place(block, block.parent.into_iter().chain(earlier));
        }
    }

    fn lend_to_disk(&self, block: &Listed, lent: Lent, worth: Worth) -> Result<(), Declined> {
        let lease = self
            .lend(lent, block.arena)
            .and_then(|lent| lent.open().ok()?);
        let (Some(disk), Some(lease)) = (&self.link.disk, lease) else {
            return Ok(());
        };
        let share = self.disk_share(block.arena);
        disk.demote(block, lease, Claim { worth, share })
    }

    /// Lends blocks to the disk tier, and returns whether it declined any. They also stay in memory.
    pub(super) fn lend_all_to_disk(&mut self, listed: &[Listed], worth: Worth) -> bool {
        let keys = listed.iter().map(|block| block.key).collect();
        let effect = self.call(|ticket| Event::Get {
            ticket,
            keys,
            is_use: false,
            term: Term::Held,
        });
        let Effect::Lent { blocks, .. } = effect else {
            unreachable!("{effect:?} does not answer a Get")
        };
        let mut is_declined = false;
        for (block, lent) in listed.iter().zip(blocks) {
            self.place_on_disk(block);
            is_declined |= lent.is_some_and(|lent| self.lend_to_disk(block, lent, worth).is_err());
        }
        is_declined
    }

    /// Ends the leases whose readers are done, and wakes waiting writers if the disk tier released pages.
    pub(super) fn release_leases(&mut self) {
        let demoting_bytes = self.shard.demoting_bytes();
        let leases = self.incarnation.take_released();
        if !leases.is_empty() {
            self.run(|shard, effects| shard.release_all(&leases, effects));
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
