//! Paces slot moves on the owner's side, so that clients hardly notice them.
//!
//! Under client load, copies that only relocate a slot start at a bounded rate, and ownership is handed over for many slots at
//! once. Without load, both run at full speed. A copy that restores a missing replica never waits.
//!
//! The aim is to bound the share of time that a move takes. Each slot costs about the same, so the bound is a rate. It is never
//! below the rate needed to finish within a minute, however many slots a shard has and however long its steps take.

use ultrakv_cache::Now;

use crate::entry::ticks::BEAT_MS;

/// What is counted is counted for so long.
const WINDOW_MS: u64 = 100;
/// So many questions in a window mean that clients are there.
const BUSY_QUESTIONS: usize = 3;
/// How long that is remembered.
const BUSY_FOR_MS: u64 = 1_000;
/// Copies that begin in a window meanwhile, at least: little work each, which is spread.
const COPIES_MIN: u64 = 4;
/// Slots change hands in bursts, one a beat, that last so long: a few turns of the shard, whose questions are brought to the
/// leader together.
const BURST_MS: u64 = 20;
/// Slots that change hands in a burst, at least: as many as copies begin meanwhile, and as many again to make good for delays.
/// Their clients wait for one agreement.
const BURST_MIN: u64 = 50;
const _: () = assert!(BURST_MIN >= 2 * COPIES_MIN * BEAT_MS / WINDOW_MS);
/// A shard whose turns are long misses beats: its next burst makes good for so long.
const LATE_MS_MAX: u64 = 3 * BEAT_MS;
/// A move of however many slots takes no longer than this.
const MOVE_MS: u64 = 60_000;

/// The pace of one shard.
#[derive(Debug, Default)]
pub(super) struct Pace {
    window: u64,
    questions: usize,
    begun: u64,
    busy_until: Now,
    /// When the last burst began.
    burst_at: Option<Now>,
    /// For how long it makes good.
    burst_for_ms: u64,
    /// Slots that changed hands in it.
    given: u64,
    /// The most slots that were to move since there were none.
    slots: u64,
}

impl Pace {
    /// Clients asked.
    pub(super) fn asked(&mut self, questions: usize, now: Now) {
        self.turn(now);
        self.questions += questions;
        if self.questions >= BUSY_QUESTIONS {
            self.busy_until = now.add_ms(BUSY_FOR_MS);
        }
    }

    /// Whether clients are there.
    pub(super) const fn is_busy(&self, now: Now) -> bool {
        now.0 < self.busy_until.0
    }

    /// So many slots of the shard are to move now.
    pub(super) fn left(&mut self, slots: usize) {
        let slots = u64::try_from(slots).unwrap_or(u64::MAX);
        self.slots = if slots == 0 { 0 } else { slots.max(self.slots) };
    }

    /// Whether one more copy may begin now that only changes places; it is counted then.
    pub(super) fn may_begin(&mut self, now: Now) -> bool {
        self.turn(now);
        let may = !self.is_busy(now) || self.begun < self.share(WINDOW_MS).max(COPIES_MIN);
        self.begun += u64::from(may);
        may
    }

    /// Whether one more slot may change hands in this turn; it is counted then. A burst begins with a beat.
    pub(super) fn may_hand_over(&mut self, now: Now, is_beat: bool) -> bool {
        if !self.is_busy(now) {
            return true;
        }
        // A shard that is late for its beats, or whose clock jumps or stands still, gives slots away all the same, and no faster.
        let is_due = |at| {
            let since_ms = now.since_ms(at);
            since_ms >= 2 * BEAT_MS || is_beat && since_ms >= BEAT_MS / 2
        };
        if self.burst_at.is_none_or(is_due) {
            let since_ms = self.burst_at.map_or(BEAT_MS, |at| now.since_ms(at));
            self.burst_for_ms = since_ms.min(LATE_MS_MAX);
            (self.burst_at, self.given) = (Some(now), 0);
        }
        // A turn gives only some away: where turns are long, what must go by the next burst does so after this one.
        let must = self.share(self.burst_for_ms);
        let is_over = |at| now.since_ms(at) >= BURST_MS;
        let most = if self.burst_at.is_some_and(is_over) {
            must
        } else {
            must.max(BURST_MIN)
        };
        let may = self.given < most;
        self.given += u64::from(may);
        may
    }

    /// What must move in so long for all to be over in time.
    const fn share(&self, ms: u64) -> u64 {
        self.slots.saturating_mul(ms).div_ceil(MOVE_MS)
    }

    fn turn(&mut self, now: Now) {
        let window = now.0 / WINDOW_MS;
        if window != self.window {
            (self.window, self.questions, self.begun) = (window, 0, 0);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// How many copies may begin at an instant, of more than ever may.
    fn begun(pace: &mut Pace, at: u64) -> u64 {
        (0..1_000).map(|_| u64::from(pace.may_begin(Now(at)))).sum()
    }

    /// How many slots may change hands at an instant.
    fn given(pace: &mut Pace, at: u64, is_beat: bool) -> u64 {
        let given = (0..1_000).map(|_| u64::from(pace.may_hand_over(Now(at), is_beat)));
        given.sum()
    }

    #[test]
    fn moves_are_bounded_while_clients_ask_and_for_a_while_after() {
        let mut pace = Pace::default();
        assert_eq!(begun(&mut pace, 10), 1_000, "nobody asks");
        pace.asked(2, Now(1_000));
        assert_eq!(begun(&mut pace, 1_010), 1_000, "hardly anybody");
        pace.asked(2, Now(1_050));
        assert_eq!(begun(&mut pace, 1_100), COPIES_MIN, "a new window");
        assert_eq!(begun(&mut pace, 1_150), 0, "of the same window");
        assert_eq!(begun(&mut pace, 1_250), COPIES_MIN);
        assert_eq!(begun(&mut pace, 2_050), 1_000, "they are gone");
    }

    #[test]
    fn slots_change_hands_once_a_beat_while_clients_ask() {
        let mut pace = Pace::default();
        assert_eq!(given(&mut pace, 10, false), 1_000, "nobody asks");
        pace.asked(BUSY_QUESTIONS, Now(1_000));
        assert!(pace.may_hand_over(Now(1_000), true));
        assert_eq!(
            given(&mut pace, 1_019, false),
            BURST_MIN - 1,
            "the same burst"
        );
        assert_eq!(given(&mut pace, 1_490, false), 0);
        pace.asked(BUSY_QUESTIONS, Now(1_500));
        assert_eq!(given(&mut pace, 1_500, true), BURST_MIN, "the next beat");
        assert_eq!(given(&mut pace, 1_520, false), 0, "its burst is over");
        assert_eq!(given(&mut pace, 2_500, false), 1_000, "they are gone");
    }

    #[test]
    fn who_is_late_for_beats_or_hears_them_all_the_time_has_bursts_all_the_same() {
        let count = |is_beat: fn(u64) -> bool| {
            let (mut pace, mut bursts) = (Pace::default(), 0);
            for ms in 1..10_000 {
                pace.asked(BUSY_QUESTIONS, Now(ms));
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
        pace.left(16_384);
        // Those that are left go as fast as the first.
        pace.left(1);
        let (mut copied, mut given_away) = (0, 0);
        for ms in (0..MOVE_MS).step_by(10) {
            pace.asked(BUSY_QUESTIONS, Now(ms));
            copied += begun(&mut pace, ms);
            given_away += given(&mut pace, ms, ms % BEAT_MS == 0);
        }
        let few = 16_384 + MOVE_MS / WINDOW_MS;
        assert!((16_384..=few).contains(&copied), "{copied}");
        assert!((16_384..=few).contains(&given_away), "{given_away}");
        pace.left(0);
        pace.left(100);
        assert_eq!(begun(&mut pace, MOVE_MS), COPIES_MIN, "another move");
    }

    #[test]
    fn they_do_so_too_where_turns_are_long_and_miss_beats() {
        const TURN_MS: u64 = 30;
        // Slots that one turn sees to.
        const STEPS: usize = 64;
        let mut pace = Pace::default();
        pace.left(16_384);
        let (mut ms, mut given_away) = (0, 0);
        while given_away < 16_384 {
            pace.asked(BUSY_QUESTIONS, Now(ms));
            let is_beat = ms % BEAT_MS < 15;
            let given = (0..STEPS).map(|_| u64::from(pace.may_hand_over(Now(ms), is_beat)));
            given_away += given.sum::<u64>();
            ms += TURN_MS;
        }
        let about_a_minute = MOVE_MS - 2 * BEAT_MS..MOVE_MS + 2 * BEAT_MS;
        assert!(about_a_minute.contains(&ms), "{ms}");
    }
}
