//! The peers that keep responding late, although they are up. Requests that can do without such a peer do not wait for it.

use std::collections::BTreeMap;

use ultrakv_actors::clock::Now;
use ultrakv_wire::NodeId;

/// How long a peer is avoided after its second late response. Each further one doubles it. One alone may be a pause of this node.
const AVOID_MS: u64 = 2_000;
const DOUBLINGS_MAX: u32 = 3;
/// A late response is forgotten after this long without another.
const FORGET_MS: u64 = 30_000;

/// For each peer, the number of its late responses and the time of the last.
#[derive(Debug, Default)]
pub(super) struct SlowPeers(BTreeMap<NodeId, (u32, Now)>);

impl SlowPeers {
    /// Records that the response to a request that was `sent` then was late. Requests that waited together count once.
    pub(super) fn record(&mut self, node: NodeId, sent: Now, now: Now) {
        self.0.retain(|_, (_, at)| now.since_ms(*at) < FORGET_MS);
        let (count, at) = self.0.entry(node).or_insert((1, now));
        if *at <= sent {
            (*count, *at) = (count.saturating_add(1), now);
        }
    }

    pub(super) fn contains(&self, node: NodeId, now: Now) -> bool {
        self.0.get(&node).is_some_and(|(count, at)| {
            *count > 1 && now.since_ms(*at) < AVOID_MS << (count - 2).min(DOUBLINGS_MAX)
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_peer_is_avoided_from_its_second_late_response_on_and_ever_longer() {
        let (mut slow, node) = (SlowPeers::default(), NodeId::from_u128(1));
        slow.record(node, Now(0), Now(250));
        slow.record(node, Now(100), Now(350));
        assert!(!slow.contains(node, Now(350)));
        let mut now = Now(400);
        for avoided_ms in [2_000, 4_000, 8_000, 16_000, 16_000] {
            slow.record(node, now, now.add_ms(250));
            now = now.add_ms(250 + avoided_ms);
            assert!(slow.contains(node, Now(now.0 - 1)) && !slow.contains(node, now));
        }
        now = now.add_ms(FORGET_MS);
        slow.record(node, now, now.add_ms(250));
        assert!(!slow.contains(node, now.add_ms(250)));
    }
}
