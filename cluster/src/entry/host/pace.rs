//! Paces slot moves on the owner's side, so that clients hardly notice them.
//!
//! Under client load, copies that only relocate a slot start at a bounded rate, and ownership is handed over for many slots at
//! once. Without load, both run at full speed. A copy that restores a missing replica never waits.
//!
//! The aim is to bound the share of time that a move takes. Each slot costs about the same, so the bound is a rate. It is never
//! below the rate needed to finish within a minute, however many slots a shard has and however long its steps take.

use ultrakv_base::to_u64;
use ultrakv_cache::Now;

use crate::entry::ticks::BEAT_MS;

/// The length of the time window in which client requests and started slot copies are counted.
const WINDOW_MS: u64 = 100;
/// The number of client requests in one time window from which the shard counts as busy.
const BUSY_REQUESTS: usize = 3;
/// How long a shard counts as busy after a window with `BUSY_REQUESTS` requests.
const BUSY_FOR_MS: u64 = 1_000;
/// The minimum number of slot copies that may start per time window while the shard is busy. Each is little work, so they are spread out.
const COPIES_MIN: u64 = 4;
/// The length of a burst of slot handovers, of which there is one per beat. It spans a few shard steps, whose proposals are sent to the
/// leader together.
const BURST_MS: u64 = 20;
/// The minimum number of slot handovers allowed per burst: twice the copies that start between bursts, to make up for delays. Their clients
/// wait for one commit.
const BURST_MIN: u64 = 50;
const _: () = assert!(BURST_MIN >= 2 * COPIES_MIN * BEAT_MS / WINDOW_MS);
/// The longest gap that a burst of slot handovers makes up for, since a shard with long steps misses beats.
const LATE_MS_MAX: u64 = 3 * BEAT_MS;
/// The maximum duration of a paced move of slots, however many slots it covers.
const MOVE_MS: u64 = 60_000;

/// The state with which one shard paces its slot moves while clients are active.
#[derive(Debug, Default)]
pub(super) struct Pace {
    window: u64,
    requests: usize,
    begun: u64,
    busy_until: Now,
    /// When the last burst of slot handovers began.
    burst_at: Option<Now>,
    /// The time span that the last burst of slot handovers covers.
    burst_for_ms: u64,
    /// Slots handed over in the last burst.
    handed_over: u64,
    /// The peak number of slots to move, since that number was last zero.
    slots: u64,
}

impl Pace {
    /// Counts client requests.
    pub(super) fn count_requests(&mut self, requests: usize, now: Now) {
        self.advance_window(now);
        self.requests += requests;
        if self.requests >= BUSY_REQUESTS {
            self.busy_until = now.add_ms(BUSY_FOR_MS);
        }
    }

    /// Returns whether clients have recently been active.
    pub(super) const fn is_busy(&self, now: Now) -> bool {
        now.0 < self.busy_until.0
    }

    /// Records how many of the shard's slots remain to be moved.
    pub(super) fn set_remaining(&mut self, slots: usize) {
        let slots = to_u64(slots);
        self.slots = if slots == 0 { 0 } else { slots.max(self.slots) };
    }

    /// Returns whether another copy that only relocates a slot may start now, and if so counts it.
    pub(super) fn may_begin(&mut self, now: Now) -> bool {
        self.advance_window(now);
        let is_allowed = !self.is_busy(now) || self.begun < self.share(WINDOW_MS).max(COPIES_MIN);
        self.begun += u64::from(is_allowed);
        is_allowed
    }

    /// Returns whether another slot may be handed over in this step, and if so counts it. A burst starts on a beat.
    pub(super) fn may_hand_over(&mut self, now: Now, is_beat: bool) -> bool {
        if !self.is_busy(now) {
            return true;
        }
        // A shard that misses beats, or whose clock jumps or stops, still hands slots over, and no faster.
        let is_due = |at| {
            let since_ms = now.since_ms(at);
            since_ms >= 2 * BEAT_MS || is_beat && since_ms >= BEAT_MS / 2
        };
        if self.burst_at.is_none_or(is_due) {
            let since_ms = self.burst_at.map_or(BEAT_MS, |at| now.since_ms(at));
            self.burst_for_ms = since_ms.min(LATE_MS_MAX);
            self.burst_at = Some(now);
            self.handed_over = 0;
        }
        // A step hands over only some slots. With long steps, the quota that is due by the next burst may be used after this one
        // has ended.
        let required = self.share(self.burst_for_ms);
        let is_over = |at| now.since_ms(at) >= BURST_MS;
        let limit = if self.burst_at.is_some_and(is_over) {
            required
        } else {
            required.max(BURST_MIN)
        };
        let is_allowed = self.handed_over < limit;
        self.handed_over += u64::from(is_allowed);
        is_allowed
    }

    /// Returns how many slots must move within `ms` for the whole move to finish in time.
    const fn share(&self, ms: u64) -> u64 {
        self.slots.saturating_mul(ms).div_ceil(MOVE_MS)
    }

    fn advance_window(&mut self, now: Now) {
        let window = now.0 / WINDOW_MS;
        if window != self.window {
            self.window = window;
            self.requests = 0;
            self.begun = 0;
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns how many copies may start at one instant, out of 1 000 attempts.
    fn begun(pace: &mut Pace, at: u64) -> u64 {
        (0..1_000).map(|_| u64::from(pace.may_begin(Now(at)))).sum()
    }

    /// Returns how many slots may be handed over at one instant, out of 1 000 attempts.
    fn handed_over(pace: &mut Pace, at: u64, is_beat: bool) -> u64 {
        let handed_over = (0..1_000).map(|_| u64::from(pace.may_hand_over(Now(at), is_beat)));
        handed_over.sum()
    }

    #[test]
    fn moves_are_bounded_during_and_shortly_after_client_load() {
        let mut pace = Pace::default();
        assert_eq!(begun(&mut pace, 10), 1_000, "nobody asks");
        pace.count_requests(2, Now(1_000));
        assert_eq!(begun(&mut pace, 1_010), 1_000, "hardly anybody");
        pace.count_requests(2, Now(1_050));
        assert_eq!(begun(&mut pace, 1_100), COPIES_MIN, "a new window");
        assert_eq!(begun(&mut pace, 1_150), 0, "of the same window");
        assert_eq!(begun(&mut pace, 1_250), COPIES_MIN);
        assert_eq!(begun(&mut pace, 2_050), 1_000, "they are gone");
    }

    #[test]
    fn slots_are_handed_over_once_per_beat_under_client_load() {
        let mut pace = Pace::default();
        assert_eq!(handed_over(&mut pace, 10, false), 1_000, "nobody asks");
        pace.count_requests(BUSY_REQUESTS, Now(1_000));
        assert!(pace.may_hand_over(Now(1_000), true));
        assert_eq!(
            handed_over(&mut pace, 1_019, false),
            BURST_MIN - 1,
            "the same burst"
        );
        assert_eq!(handed_over(&mut pace, 1_490, false), 0);
        pace.count_requests(BUSY_REQUESTS, Now(1_500));
        assert_eq!(
            handed_over(&mut pace, 1_500, true),
            BURST_MIN,
            "the next beat"
        );
        assert_eq!(handed_over(&mut pace, 1_520, false), 0, "its burst is over");
        assert_eq!(handed_over(&mut pace, 2_500, false), 1_000, "they are gone");
    }

    #[test]
    fn bursts_occur_even_if_beats_are_missed_or_constant() {
        let count = |is_beat: fn(u64) -> bool| {
            let (mut pace, mut bursts) = (Pace::default(), 0);
            for ms in 1..10_000 {
                pace.count_requests(BUSY_REQUESTS, Now(ms));
                let before = pace.burst_at;
                pace.may_hand_over(Now(ms), is_beat(ms));
                bursts += u64::from(pace.burst_at != before);
            }
            bursts
        };
        assert_eq!(count(|ms| ms % BEAT_MS == 1), 20);
        assert_eq!(count(|_| true), 40);
        assert_eq!(count(|_| false), 10);
    }

    #[test]
    fn however_many_slots_there_are_they_move_in_a_minute() {
        let mut pace = Pace::default();
        pace.set_remaining(16_384);
        // The remaining slots move at the same rate as the first.
        pace.set_remaining(1);
        let (mut copied, mut total_handed_over) = (0, 0);
        for ms in (0..MOVE_MS).step_by(10) {
            pace.count_requests(BUSY_REQUESTS, Now(ms));
            copied += begun(&mut pace, ms);
            total_handed_over += handed_over(&mut pace, ms, ms % BEAT_MS == 0);
        }
        let few = 16_384 + MOVE_MS / WINDOW_MS;
        assert!((16_384..=few).contains(&copied), "{copied}");
        assert!(
            (16_384..=few).contains(&total_handed_over),
            "{total_handed_over}"
        );
        pace.set_remaining(0);
        pace.set_remaining(100);
        assert_eq!(begun(&mut pace, MOVE_MS), COPIES_MIN, "another move");
    }

    #[test]
    fn slots_move_in_a_minute_even_if_long_steps_miss_beats() {
        const STEP_MS: u64 = 30;
        // The slots that one step handles.
        const STEPS: usize = 64;
        let mut pace = Pace::default();
        pace.set_remaining(16_384);
        let (mut ms, mut total_handed_over) = (0, 0);
        while total_handed_over < 16_384 {
            pace.count_requests(BUSY_REQUESTS, Now(ms));
            let is_beat = ms % BEAT_MS < 15;
            let handed_over = (0..STEPS).map(|_| u64::from(pace.may_hand_over(Now(ms), is_beat)));
            total_handed_over += handed_over.sum::<u64>();
            ms += STEP_MS;
        }
        let about_a_minute = MOVE_MS - 2 * BEAT_MS..MOVE_MS + 2 * BEAT_MS;
        assert!(about_a_minute.contains(&ms), "{ms}");
    }
}
