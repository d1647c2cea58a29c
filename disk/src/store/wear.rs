//! A folder's write budget, which keeps its disk within its rating.
//!
//! The budget holds at most one day's bytes, and refills continuously. The less a block is worth, the more must be left for it to be
//! written. Once a worth has been declined, it stays so until a good part has refilled: blocks that were admitted one at a time would
//! belong to different prompts, and none of those would be whole.

use bytes::Buf as _;

use super::{Claim, State, Status, Store};
use crate::format::{File, Record};
use crate::index::prefix;
use crate::scale;

const DAY_MS: u64 = 24 * 60 * 60 * 1_000;
/// A worth that was declined is admitted again when a day's bytes divided by this have refilled.
const REOPENINGS_PER_DAY: u64 = 128;
/// The budget is saved each time that a day's bytes divided by this are spent, so a restart forgets no more.
const SAVES_PER_DAY: u64 = 4_096;

/// Why a block should be written, in ascending order.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Worth {
    /// The block's domain has filled its share.
    Surplus,
    /// Nothing shows that the block will be read.
    New,
    /// The block or its conversation has returned before.
    Reused,
    /// Blocks on disk are of no use without this one.
    Needed,
    /// A client asks for the block to be kept.
    Kept,
    /// The block is kept already, or the node is stopping. It counts, but is never declined.
    Owed,
}

impl Worth {
    /// The bytes that must be left after a write.
    const fn floor(self, day_bytes: u64) -> u64 {
        let sixteenths = match self {
            Self::Surplus => 8,
            Self::New => 3,
            Self::Reused => 2,
            Self::Needed => 1,
            Self::Kept | Self::Owed => 0,
        };
        day_bytes / 16 * sixteenths
    }
}

#[derive(Debug)]
pub(super) struct Wear {
    pub(super) day_bytes: u64,
    /// The bytes that have not refilled yet, as of `at_unix_ms`.
    spent_bytes: u64,
    at_unix_ms: u64,
    /// All that the folder has ever written.
    written_bytes: u64,
    unsaved_bytes: u64,
    /// The highest worth that is declined for now.
    declined: Option<Worth>,
}

impl Default for Wear {
    fn default() -> Self {
        Self {
            day_bytes: u64::MAX,
            spent_bytes: 0,
            at_unix_ms: 0,
            written_bytes: 0,
            unsaved_bytes: 0,
            declined: None,
        }
    }
}

impl Wear {
    pub(super) const fn left_bytes(&self) -> u64 {
        self.day_bytes.saturating_sub(self.spent_bytes)
    }

    fn refill(&mut self, now_unix_ms: u64) {
        let elapsed_ms = now_unix_ms.saturating_sub(self.at_unix_ms);
        let refilled = scale(self.day_bytes, elapsed_ms, DAY_MS);
        self.spent_bytes = self
            .spent_bytes
            .min(self.day_bytes)
            .saturating_sub(refilled);
        self.at_unix_ms = now_unix_ms;
        let margin = self.day_bytes / REOPENINGS_PER_DAY;
        let stays_declined = |worth: &Worth| {
            let is_low = self.left_bytes() < worth.floor(self.day_bytes) + margin;
            is_low && Some(*worth) <= self.declined
        };
        let descending = [Worth::Needed, Worth::Reused, Worth::New, Worth::Surplus];
        self.declined = descending.into_iter().find(stays_declined);
    }

    fn encode(&self) -> Vec<u8> {
        let numbers = [self.spent_bytes, self.at_unix_ms, self.written_bytes];
        numbers.map(u64::to_le_bytes).concat()
    }

    fn decode(mut bytes: &[u8]) -> Option<Self> {
        Some(Self {
            spent_bytes: bytes.try_get_u64_le().ok()?,
            at_unix_ms: bytes.try_get_u64_le().ok()?,
            written_bytes: bytes.try_get_u64_le().ok()?,
            ..Self::default()
        })
    }
}

impl State {
    /// What remains of the folder's first fill, which needs no budget.
    const fn unfilled_bytes(&self) -> u64 {
        let limit_bytes = self.report.limit_bytes;
        limit_bytes.saturating_sub(self.wear.written_bytes)
    }

    /// Returns whether a write is allowed, and then counts it.
    pub(super) fn spend(&mut self, worth: Worth, bytes: u64) -> bool {
        let is_first_fill = self.unfilled_bytes() >= bytes;
        let wear = &mut self.wear;
        let is_covered = wear.left_bytes() >= worth.floor(wear.day_bytes).saturating_add(bytes);
        let is_granted = worth == Worth::Owed || is_covered && Some(worth) > wear.declined;
        if is_granted {
            wear.spent_bytes = wear.spent_bytes.saturating_add(bytes);
        } else if !is_first_fill {
            let declined = Some(worth.min(Worth::Needed));
            wear.declined = wear.declined.max(declined);
            return false;
        }
        wear.written_bytes = wear.written_bytes.saturating_add(bytes);
        wear.unsaved_bytes = wear.unsaved_bytes.saturating_add(bytes);
        true
    }
}

impl Store {
    /// Sets the bytes that the folder may write in a day.
    pub(crate) fn set_write_budget(&self, day_bytes: u64) {
        self.state.lock().wear.day_bytes = day_bytes;
    }

    /// Continues the budget of an earlier run, whose segments have `used_bytes`. Does blocking I/O.
    pub(crate) fn restore_write_budget(&self, used_bytes: u64) {
        // A file that cannot be read costs the disk at most one day's writes.
        let saved = self.saved(File::Wear).unwrap_or_default();
        let mut wear = saved.and_then(|it| Wear::decode(&it)).unwrap_or_default();
        wear.written_bytes = wear.written_bytes.max(used_bytes);
        let mut state = self.state.lock();
        wear.day_bytes = state.wear.day_bytes;
        state.wear = wear;
    }

    pub(super) fn refill_write_budget(&self, now_unix_ms: u64) {
        let mut state = self.state.lock();
        let is_ready = state.status() == Status::Ready;
        let wear = &mut state.wear;
        wear.refill(now_unix_ms);
        if !is_ready || wear.unsaved_bytes <= wear.day_bytes / SAVES_PER_DAY {
            return;
        }
        wear.unsaved_bytes = 0;
        let encoded = wear.encode();
        drop(state);
        // The writes of blocks report a disk's faults.
        let _ = self.save(File::Wear, &encoded);
    }

    /// Returns whether the write budget allows a block, and then counts it.
    pub(crate) fn admit(&self, record: &Record, claim: Claim) -> bool {
        let mut state = self.state.lock();
        let domain = prefix(&record.domain.0);
        match claim.share {
            Some(share) => state.shares.insert(domain, share),
            None => state.shares.remove(&domain),
        };
        let is_surplus = claim.worth <= Worth::Reused && state.has_filled_share(&domain);
        let worth = if is_surplus {
            Worth::Surplus
        } else {
            claim.worth
        };
        let is_admitted =
            state.status() != Status::Ready || state.spend(worth, record.stored_bytes());
        state.report.declined += u64::from(!is_admitted);
        is_admitted
    }

    /// Counts a declined block that was stored again, and so would have been a hit.
    pub(crate) fn count_declined_return(&self) {
        self.state.lock().report.declined_returns += 1;
    }

    /// Whether so little of the budget is left that blocks may soon be declined.
    pub(crate) fn is_write_budget_low(&self) -> bool {
        let wear = &self.state.lock().wear;
        wear.left_bytes() < wear.day_bytes / 4 * 3
    }

    /// The highest worth that the write budget declines for now.
    pub(crate) fn declined_worth(&self) -> Option<Worth> {
        self.state.lock().wear.declined
    }

    /// The bytes of kept prompts that the folder can write now.
    pub(crate) fn keepable_bytes(&self) -> u64 {
        let state = self.state.lock();
        state.wear.left_bytes().max(state.unfilled_bytes())
    }

    /// The folder's budget of bytes while it is healthy and its write budget admits reused blocks, and otherwise 0.
    pub(crate) fn capacity_bytes(&self) -> u64 {
        let Some(state) = self.is_active().then(|| self.state.lock()) else {
            return 0;
        };
        let is_open = state.status() == Status::Ready && state.wear.declined < Some(Worth::Reused);
        if is_open { state.report.limit_bytes } else { 0 }
    }
}
