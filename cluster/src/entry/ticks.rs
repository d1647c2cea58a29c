//! Aligns the steps of slot moves under client load, so that all shards of all nodes take them at the same instants (*beats*).
//!
//! A Raft commit costs every node about a millisecond to wake up, however many slots it covers, so proposals are much cheaper
//! together than apart. Beats follow the wall clock, which nodes on one machine share and others match to within milliseconds.
//! Only batching depends on this: clock skew or jumps cause more commits, and nothing waits longer than one beat.

use std::time::Duration;

use ultrakv_actors::UnixMs;

/// The interval between beats: the wall-clock instants at which all shards advance slot moves together, to batch their proposals.
pub(crate) const BEAT_MS: u64 = 500;

/// How long after a beat (an instant at which all shards advance slot moves) the last shards take their step. A shard steps every ten
/// milliseconds.
const LATE_MS: u64 = 15;

/// Returns whether `now` falls within a beat, an instant at which all shards advance slot moves together.
pub(crate) const fn is_beat(now: UnixMs) -> bool {
    now.0 % BEAT_MS < LATE_MS
}

/// Returns the time until all shards have taken their step of the next beat.
pub(crate) const fn until_beat_end(now: UnixMs) -> Duration {
    let since_ms = now.0.saturating_add(BEAT_MS - LATE_MS) % BEAT_MS;
    Duration::from_millis(BEAT_MS - since_ms)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn wait_lasts_until_just_after_a_beat() {
        for now_ms in 1_000_000..1_001_000 {
            let rest_ms = u64::try_from(until_beat_end(UnixMs(now_ms)).as_millis()).unwrap();
            assert!((1..=BEAT_MS).contains(&rest_ms));
            let over_ms = now_ms + rest_ms;
            assert!(!is_beat(UnixMs(over_ms)) && is_beat(UnixMs(over_ms - 1)));
        }
    }
}
