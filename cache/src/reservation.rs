//! The reservation table: pages that writers are filling, and which reservations have expired.

use std::collections::{BTreeMap, BTreeSet};

use crate::arena::Extents;
use crate::event::{ReservationId, ReserveBlock};
use crate::sample::Sample;
use crate::time::Now;

/// Pages reserved for one block.
#[derive(Debug)]
pub(crate) struct Reservation {
    pub(crate) block: ReserveBlock,
    /// The index of the reservation's arena in the shard's arena table.
    pub(crate) arena: u16,
    pub(crate) extents: Extents,
    /// Whether the reservation is for re-encoding a block that is present.
    pub(crate) is_recast: bool,
    /// Whether the block's domain was purged meanwhile. The reservation then holds its pages, but cannot be committed.
    pub(crate) is_invalidated: bool,
    /// Whether the bytes come from an engine's own cache.
    pub(crate) is_late_save: bool,
    /// The sample of the filled pages, if the writer has taken one.
    pub(crate) sample: Option<Sample>,
    pub(crate) until: Option<Now>,
}

/// All open reservations.
#[derive(Debug, Default)]
pub(crate) struct Reservations {
    open: BTreeMap<ReservationId, Reservation>,
    due: BTreeSet<(Now, ReservationId)>,
    latest: u64,
}

impl Reservations {
    pub(crate) fn len(&self) -> usize {
        self.open.len()
    }

    pub(crate) fn open(&mut self, reservation: Reservation) -> ReservationId {
        self.latest += 1;
        let id = ReservationId(self.latest);
        if let Some(until) = reservation.until {
            self.due.insert((until, id));
        }
        self.open.insert(id, reservation);
        id
    }

    pub(crate) fn get_mut(&mut self, id: ReservationId) -> Option<&mut Reservation> {
        self.open.get_mut(&id)
    }

    /// Ends a reservation; `None` when it is not open (any more).
    pub(crate) fn close(&mut self, id: ReservationId) -> Option<Reservation> {
        let reservation = self.open.remove(&id)?;
        if let Some(until) = reservation.until {
            self.due.remove(&(until, id));
        }
        Some(reservation)
    }

    /// Prevents all open reservations in an arena from committing.
    pub(crate) fn invalidate_arena(&mut self, arena: u16) {
        for reservation in self.open.values_mut().filter(|open| open.arena == arena) {
            reservation.is_invalidated = true;
        }
    }

    /// Returns the earliest expired reservation, if any.
    pub(crate) fn due(&self, now: Now) -> Option<ReservationId> {
        self.due
            .first()
            .filter(|(until, _)| *until <= now)
            .map(|(_, id)| *id)
    }

    #[cfg(test)]
    pub(crate) fn iter(&self) -> impl Iterator<Item = &Reservation> {
        self.open.values()
    }
}
