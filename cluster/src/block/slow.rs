//! The peers that keep responding late, although they are up. Requests that can do without such a peer do not wait for it.

use std::collections::BTreeMap;

use ultrakv_actors::clock::Now;
use ultrakv_wire::NodeId;

/// A response that takes this long is late.
const LATE_MS: u64 = 225;
/// So is one that takes this long, if it follows another such within `REPEAT_MS`.
const SLUGGISH_MS: u64 = 100;
const REPEAT_MS: u64 = 1_000;
/// How long a peer is avoided after its second late response. Each further one doubles it. One alone may be a pause of this node.
const AVOID_MS: u64 = 2_000;
const DOUBLINGS_MAX: u32 = 3;
/// A peer is forgotten after this long without a sluggish response.
const FORGET_MS: u64 = 30_000;

#[derive(Debug, Default)]
struct Peer {
    late_responses: u32,
    late_at: Now,
    sluggish_at: Option<Now>,
}

#[derive(Debug, Default)]
pub(super) struct SlowPeers(BTreeMap<NodeId, Peer>);

impl SlowPeers {
    /// Records the end of a request that was `sent` then. Requests that waited together count once.
    pub(super) fn record(&mut self, node: NodeId, sent: Now, now: Now) {
        if now.since_ms(sent) < SLUGGISH_MS {
            return;
        }
        let is_recent = |at| now.since_ms(at) < FORGET_MS;
        self.0
            .retain(|_, peer| peer.sluggish_at.is_some_and(is_recent));
        let peer = self.0.entry(node).or_default();
        let before = peer.sluggish_at.replace(now);
        let is_repeated = before.is_some_and(|at| at <= sent && sent.since_ms(at) < REPEAT_MS);
        if peer.late_at <= sent && (is_repeated || now.since_ms(sent) >= LATE_MS) {
            peer.late_responses = peer.late_responses.saturating_add(1);
            peer.late_at = now;
        }
    }

    pub(super) fn contains(&self, node: NodeId, now: Now) -> bool {
        self.0.get(&node).is_some_and(|peer| {
            let doublings = peer.late_responses.checked_sub(2);
            doublings
                .is_some_and(|it| now.since_ms(peer.late_at) < AVOID_MS << it.min(DOUBLINGS_MAX))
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

    #[test]
    fn sluggish_responses_are_late_only_if_they_follow_each_other() {
        for (period_ms, is_avoided) in [(400, true), (2_000, false)] {
            let (mut slow, node) = (SlowPeers::default(), NodeId::from_u128(1));
            for sent in [0, period_ms, 2 * period_ms] {
                slow.record(node, Now(sent), Now(sent + 150));
            }
            assert_eq!(slow.contains(node, Now(2 * period_ms + 150)), is_avoided);
        }
    }
}
