//! Limits concurrent handshakes, in total and per source address.
//!
//! The per-address limit keeps one machine from taking every permit. Addresses that could be spoofed count only towards the
//! total, and can fill at most half of it.

use std::collections::BTreeMap;
use std::net::IpAddr;
use std::sync::Arc;

use parking_lot::Mutex;

/// One address may hold the total number of handshake permits divided by this.
const SHARE: usize = 4;

/// Counts and limits the handshakes in progress.
#[derive(Debug)]
pub(super) struct HandshakeLimit {
    max: usize,
    counts: Mutex<HandshakeCounts>,
}

#[derive(Debug, Default)]
struct HandshakeCounts {
    all: usize,
    verified: BTreeMap<IpAddr, usize>,
}

/// The permit for one handshake, released on drop.
#[derive(Debug)]
pub(super) struct HandshakePermit {
    limit: Arc<HandshakeLimit>,
    verified: Option<IpAddr>,
}

impl HandshakeLimit {
    pub(super) fn new(max: usize) -> Arc<Self> {
        Arc::new(Self {
            max,
            counts: Mutex::default(),
        })
    }

    /// Returns a permit, or `None` if a limit is reached. An address that may be spoofed counts only towards the total, up to half
    /// of it.
    pub(super) fn enter(
        self: &Arc<Self>,
        from: IpAddr,
        is_verified: bool,
    ) -> Option<HandshakePermit> {
        let mut counts = self.counts.lock();
        let max = if is_verified { self.max } else { self.max / 2 };
        if counts.all >= max {
            return None;
        }
        if is_verified {
            let of_address = counts.verified.entry(from).or_default();
            if *of_address >= (self.max / SHARE).max(1) {
                return None;
            }
            *of_address += 1;
        }
        counts.all += 1;
        drop(counts);
        Some(HandshakePermit {
            limit: Arc::clone(self),
            verified: is_verified.then_some(from),
        })
    }
}

impl Drop for HandshakePermit {
    fn drop(&mut self) {
        let mut counts = self.limit.counts.lock();
        counts.all -= 1;
        let Some(from) = self.verified else { return };
        if let Some(of_address) = counts.verified.get_mut(&from) {
            *of_address -= 1;
            if *of_address == 0 {
                counts.verified.remove(&from);
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn spoofable_addresses_take_half_and_one_machine_a_quarter() {
        let limit = HandshakeLimit::new(8);
        let address = |last: u8| IpAddr::from([127, 0, 0, last]);
        let unproven: Vec<_> = (0..9)
            .filter_map(|n| limit.enter(address(n), false))
            .collect();
        assert_eq!(unproven.len(), 4);
        let one: Vec<_> = (0..9)
            .filter_map(|_| limit.enter(address(1), true))
            .collect();
        assert_eq!(one.len(), 2);
        let two: Vec<_> = (0..9)
            .filter_map(|_| limit.enter(address(2), true))
            .collect();
        assert_eq!(two.len(), 2);
        assert!(limit.enter(address(3), true).is_none(), "full");
        drop((unproven, one));
        assert!(limit.enter(address(2), true).is_none(), "it has its share");
        drop(two);
        assert_eq!(limit.counts.lock().all, 0);
        assert!(limit.counts.lock().verified.is_empty());
    }
}
