//! Aligns the steps of slot moves under client load, so that all shards of all nodes take them at the same instants (*beats*).
//!
//! A Raft commit costs every node about a millisecond to wake up, however many slots it covers, so proposals are much cheaper
//! together than apart. Beats follow the wall clock, which nodes on one machine share and others match to within milliseconds.
//! Only batching depends on this: clock skew or jumps cause more commits, and nothing waits longer than one beat.

use std::time::Duration;

use ultrakv_actors::UnixMs;

/// From one instant to the next.
pub(crate) const BEAT_MS: u64 = 500;

/// How long after a beat the last take their step: a shard has a turn every ten milliseconds.
const LATE_MS: u64 = 15;

/// Whether an instant belongs to a beat.
pub(crate) const fn is_now(now: UnixMs) -> bool {
    now.0 % BEAT_MS < LATE_MS
}

/// How long until everybody has taken a step at a beat, the next time.
pub(crate) const fn rest(now: UnixMs) -> Duration {
    let since_ms = now.0.saturating_add(BEAT_MS - LATE_MS) % BEAT_MS;
    Duration::from_millis(BEAT_MS - since_ms)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn whoever_waits_does_so_until_a_beat_is_just_over() {
        for now_ms in 1_000_000..1_001_000 {
            let rest_ms = u64::try_from(rest(UnixMs(now_ms)).as_millis()).unwrap();
            assert!((1..=BEAT_MS).contains(&rest_ms));
            let over_ms = now_ms + rest_ms;
            assert!(!is_now(UnixMs(over_ms)) && is_now(UnixMs(over_ms - 1)));
        }
    }
}
