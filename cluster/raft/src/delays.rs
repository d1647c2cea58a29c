//! Lengthens failure timeouts while this node or a peer is slow, as on a machine whose cores are saturated.
//!
//! The second longest recent delay of a timer or a response gives the *slack*, which is added wherever a node waits before it gives
//! up on another. A single delay counts only briefly, so it slows no later failover. Waiting longer is always safe. Tenures and
//! promises not to vote keep their lengths.

use std::collections::BTreeMap;
use std::time::Duration;

use parking_lot::Mutex;
use ultrakv_actors::Clock;
use ultrakv_base::to_micros;
use ultrakv_wire::NodeId;

/// Delays have a long tail, and a renewal of a tenure adds up several.
const FACTOR: u32 = 16;
const SLACK_MAX: Duration = Duration::from_secs(4);
/// A delay counts in its own window and in the next one.
const WINDOW_US: u64 = 10_000_000;
/// The last delay counts for this many heartbeats, in which the nodes that it held up are heard again.
const RECOVERY_HEARTBEATS: u32 = 16;

/// The recent delays of this node and its peers.
#[derive(Debug)]
pub(crate) struct Delays {
    me: NodeId,
    clock: Clock,
    /// The delay that the configured timeouts allow for.
    tolerated: Duration,
    recovery: Duration,
    /// It is empty while all nodes are quick.
    peaks: Mutex<BTreeMap<NodeId, Peaks>>,
}

/// The two longest delays of one node in a window and in the one before it, longest first.
#[derive(Debug, Default)]
struct Peaks {
    window: u64,
    current: [Duration; 2],
    previous: [Duration; 2],
    last: Duration,
    /// When the last delay ended.
    ended_us: u64,
}

impl Peaks {
    fn advance(&mut self, window: u64) {
        if window <= self.window {
            return;
        }
        self.previous = std::mem::take(&mut self.current);
        if window > self.window + 1 {
            self.previous = Default::default();
        }
        self.window = window;
    }

    fn add(&mut self, delay: Duration) {
        let [longest, second] = self.current;
        self.current = [longest.max(delay), longest.min(delay).max(second)];
    }

    fn second_longest(&self) -> Duration {
        let [longest, second] = self.current;
        let [previous_longest, previous_second] = self.previous;
        longest
            .min(previous_longest)
            .max(second)
            .max(previous_second)
    }
}

impl Delays {
    pub(crate) fn new(me: NodeId, clock: Clock, heartbeat: Duration) -> Self {
        Self {
            me,
            clock,
            tolerated: heartbeat / 2,
            recovery: heartbeat * RECOVERY_HEARTBEATS,
            peaks: Mutex::default(),
        }
    }

    /// The time since an instant of the boot clock.
    pub(crate) fn since(&self, began_us: u64) -> Duration {
        Duration::from_micros(self.clock.boot_us().saturating_sub(began_us))
    }

    /// Records a round trip to a peer, or by how much a timer of this node was late.
    pub(crate) fn record(&self, node: NodeId, delay: Duration) {
        if delay <= self.tolerated {
            return;
        }
        let now_us = self.clock.boot_us();
        let mut all = self.peaks.lock();
        let peaks = all.entry(node).or_default();
        // Requests that were in flight together were delayed by the same event.
        if now_us.saturating_sub(to_micros(delay)) < peaks.ended_us {
            peaks.last = peaks.last.max(delay);
            return;
        }
        peaks.last = delay;
        peaks.ended_us = now_us;
        peaks.advance(now_us / WINDOW_US);
        peaks.add(delay);
    }

    /// The slack for waits that depend on one peer.
    pub(crate) fn slack_for(&self, peer: NodeId) -> Duration {
        self.greatest(|node| node == peer || node == self.me)
    }

    /// The slack for waits that may depend on any peer.
    pub(crate) fn slack(&self) -> Duration {
        self.greatest(|_| true)
    }

    fn greatest(&self, counts: impl Fn(NodeId) -> bool) -> Duration {
        let now_us = self.clock.boot_us();
        let window = now_us / WINDOW_US;
        let mut all = self.peaks.lock();
        all.retain(|_, peaks| peaks.ended_us / WINDOW_US + 1 >= window);
        let mut delay = Duration::ZERO;
        for (_, peaks) in all.iter_mut().filter(|(node, _)| counts(**node)) {
            peaks.advance(window);
            delay = delay.max(peaks.second_longest());
            if self.since(peaks.ended_us) < self.recovery {
                delay = delay.max(peaks.last);
            }
        }
        let excess = delay.saturating_sub(self.tolerated);
        excess.saturating_mul(FACTOR).min(SLACK_MAX)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const ME: NodeId = NodeId::from_u128(1);
    const SLOW: NodeId = NodeId::from_u128(2);
    const QUICK: NodeId = NodeId::from_u128(3);

    const fn ms(count: u64) -> Duration {
        Duration::from_millis(count)
    }

    fn delay(delays: &Delays, node: NodeId, length_ms: u64) {
        delays.clock.advance(ms(length_ms));
        delays.record(node, ms(length_ms));
    }

    #[test]
    fn slack_follows_the_second_longest_recent_delay_of_a_peer_and_of_this_node() {
        let delays = Delays::new(ME, Clock::manual(), ms(60));
        let slacks = || [SLOW, QUICK].map(|node| delays.slack_for(node).as_millis());
        for (node, length_ms) in [(QUICK, 29), (QUICK, 29), (SLOW, 40), (SLOW, 130)] {
            delay(&delays, node, length_ms);
        }
        delays.clock.advance(ms(1_000));
        assert_eq!(slacks(), [160, 0]);
        delays.clock.advance(ms(10_000));
        delay(&delays, SLOW, 200);
        delays.clock.advance(ms(1_000));
        assert_eq!(slacks(), [1_600, 0]);
        delay(&delays, ME, 1_000);
        delay(&delays, ME, 1_000);
        assert_eq!(slacks(), [4_000, 4_000]);
        delays.clock.advance(ms(20_000));
        assert_eq!(delays.slack(), Duration::ZERO);
    }

    #[test]
    fn one_pause_counts_only_briefly_however_many_requests_it_delays() {
        let delays = Delays::new(ME, Clock::manual(), ms(60));
        delay(&delays, ME, 450);
        for peer in [SLOW, SLOW, QUICK] {
            delays.record(peer, ms(450));
        }
        assert_eq!(delays.slack(), SLACK_MAX);
        delays.clock.advance(ms(960));
        assert_eq!(delays.slack(), Duration::ZERO);
    }
}
