//! Lengthens failure timeouts while this node or a peer is slow, as on a machine whose cores are saturated.
//!
//! The longest recent delay of a timer or a response gives the *slack*, which is added wherever a node waits before it gives up on
//! another. Waiting longer is always safe. Tenures and promises not to vote keep their lengths.

use std::collections::BTreeMap;
use std::time::Duration;

use parking_lot::Mutex;
use ultrakv_actors::Clock;
use ultrakv_wire::NodeId;

/// Delays have a long tail, and a renewal of a tenure adds up several.
const FACTOR: u32 = 16;
pub(crate) const SLACK_MAX: Duration = Duration::from_secs(4);
/// A delay counts in its own window and in the next one.
const WINDOW_US: u64 = 10_000_000;

/// The recent delays of this node and its peers.
#[derive(Debug)]
pub(crate) struct Delays {
    me: NodeId,
    clock: Clock,
    /// The delay that the configured timeouts allow for.
    tolerated: Duration,
    /// The greatest slack by window and node. It is empty while all are quick.
    peaks: Mutex<BTreeMap<(u64, NodeId), Duration>>,
}

impl Delays {
    pub(crate) fn new(me: NodeId, clock: Clock, heartbeat: Duration) -> Self {
        Self {
            me,
            clock,
            tolerated: heartbeat / 2,
            peaks: Mutex::default(),
        }
    }

    /// The time since an instant of the boot clock.
    pub(crate) fn since(&self, began_us: u64) -> Duration {
        Duration::from_micros(self.clock.boot_us().saturating_sub(began_us))
    }

    /// Records a round trip to a peer, or by how much a timer of this node was late.
    pub(crate) fn record(&self, node: NodeId, delay: Duration) {
        let Some(excess) = delay.checked_sub(self.tolerated) else {
            return;
        };
        let mut peaks = self.peaks.lock();
        let peak = peaks.entry((self.window(), node)).or_default();
        *peak = excess.saturating_mul(FACTOR).clamp(*peak, SLACK_MAX);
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
        let current = self.window();
        let mut peaks = self.peaks.lock();
        peaks.retain(|(window, _), _| window + 1 >= current);
        let counted = peaks.iter().filter(|((_, node), _)| counts(*node));
        counted.map(|(_, slack)| *slack).max().unwrap_or_default()
    }

    fn window(&self) -> u64 {
        self.clock.boot_us() / WINDOW_US
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn slack_follows_the_recent_delays_of_a_peer_and_of_this_node() {
        let [me, slow, quick] = [1, 2, 3].map(NodeId::from_u128);
        let ms = Duration::from_millis;
        let clock = Clock::manual();
        let delays = Delays::new(me, clock.clone(), ms(60));
        let slacks = || [slow, quick].map(|node| delays.slack_for(node).as_millis());
        delays.record(quick, ms(29));
        delays.record(slow, ms(130));
        delays.record(slow, ms(40));
        clock.advance(ms(10_000));
        assert_eq!(slacks(), [1_600, 0]);
        delays.record(me, ms(60_000));
        assert_eq!(slacks(), [4_000, 4_000]);
        clock.advance(ms(20_000));
        assert_eq!(delays.slack(), Duration::ZERO);
    }
}
