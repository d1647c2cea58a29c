//! The lease table: which pages each lease holds, and which leases have expired.
//!
//! A lease identifies its block by number *and* by first page. Numbers are reused as soon as a block is removed, but pages only
//! once no lease holds them. The pair therefore distinguishes a present block from one that was removed while leased.

use std::collections::BTreeSet;

use ultrakv_base::to_u64;

use crate::event::LeaseId;
use crate::forest::BlockId;
use crate::time::Now;

/// One lease's hold on one block.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Claim {
    pub(crate) block: BlockId,
    pub(crate) allocation: AllocationId,
}

/// Identifies one block's allocation, by the arena's index and first page.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct AllocationId {
    pub(crate) arena: u16,
    pub(crate) first: u32,
}

/// The blocks that one lease holds.
#[derive(Debug)]
pub(crate) enum Claims {
    One(Claim),
    Many(Box<[Claim]>),
}

impl Claims {
    pub(crate) fn as_slice(&self) -> &[Claim] {
        match self {
            Self::One(claim) => std::slice::from_ref(claim),
            Self::Many(claims) => claims,
        }
    }
}

#[derive(Debug)]
struct Lease {
    id: LeaseId,
    claims: Claims,
    until: Option<Now>,
}

/// The slots that an empty table keeps allocated.
const IDLE_SLOTS: usize = 4_096;

/// All open leases. Every block of a load opens one while the shard is held, so an id names its slot, in its low half. The high half
/// is a sequence number, which keeps a late release from ending the slot's next lease.
#[derive(Debug, Default)]
pub(crate) struct Leases {
    slots: Vec<Option<Lease>>,
    free_slots: Vec<usize>,
    due: BTreeSet<(Now, LeaseId)>,
    latest: u32,
    claims: usize,
}

impl Leases {
    pub(crate) fn len(&self) -> usize {
        self.slots.len() - self.free_slots.len()
    }

    /// Number of leased blocks, counted once per lease.
    pub(crate) const fn claims(&self) -> usize {
        self.claims
    }

    /// Opens a lease; without `until` it ends by release only.
    pub(crate) fn open(&mut self, claims: Claims, until: Option<Now>) -> LeaseId {
        let slot = self.free_slots.pop().unwrap_or(self.slots.len());
        self.latest = self.latest.wrapping_add(1);
        let id = LeaseId(u64::from(self.latest) << u32::BITS | to_u64(slot));
        self.claims += claims.as_slice().len();
        let lease = Some(Lease { id, claims, until });
        match self.slots.get_mut(slot) {
            Some(free) => *free = lease,
            None => self.slots.push(lease),
        }
        if let Some(until) = until {
            self.due.insert((until, id));
        }
        id
    }

    /// Ends a lease; `None` when it is not open (any more).
    pub(crate) fn close(&mut self, id: LeaseId) -> Option<Claims> {
        let slot = usize::try_from(id.0 & u64::from(u32::MAX)).ok()?;
        let lease = self.slots.get_mut(slot)?.take_if(|lease| lease.id == id)?;
        self.free_slots.push(slot);
        if self.len() == 0 && self.slots.len() > IDLE_SLOTS {
            self.slots = Vec::new();
            self.free_slots = Vec::new();
        }
        if let Some(until) = lease.until {
            self.due.remove(&(until, id));
        }
        self.claims -= lease.claims.as_slice().len();
        Some(lease.claims)
    }

    /// Returns the earliest expired lease, if any.
    pub(crate) fn due(&self, now: Now) -> Option<LeaseId> {
        self.due
            .first()
            .filter(|(until, _)| *until <= now)
            .map(|(_, id)| *id)
    }

    /// Every claim of every open lease.
    #[cfg(test)]
    pub(crate) fn iter(&self) -> impl Iterator<Item = &Claim> {
        self.slots
            .iter()
            .flatten()
            .flat_map(|lease| lease.claims.as_slice())
    }
}
