//! Why blocks cannot be moved off a node: the resources that the receiving nodes lack.

use serde::{Deserialize, Serialize};

use super::message::Code;

/// Counts of blocks that other nodes refused, by the resource that they lacked. All of these are retried.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Shortfall {
    /// Blocks that other nodes refused for lack of capacity: all data there is leased, pinned or kept.
    pub room: u64,
    /// Blocks that other nodes refused for lack of capacity for hard pins.
    pub pin_room: u64,
    /// Blocks that other nodes refused because the block's service has used up its quota.
    pub quota: u64,
}

impl Shortfall {
    /// Counts a node's response code.
    pub(super) const fn record(&mut self, code: Code) {
        match code {
            Code::NoCapacity => self.room += 1,
            Code::PinQuota => self.pin_room += 1,
            Code::Quota => self.quota += 1,
            _ => {}
        }
    }

    pub(super) const fn add(&mut self, other: Self) {
        self.room += other.room;
        self.pin_room += other.pin_room;
        self.quota += other.quota;
    }

    /// Describes the lacking resources for operators, without the counts, which change constantly. Empty if nothing is lacking.
    #[must_use]
    pub fn reason(&self) -> String {
        let shortfall = [
            (self.room, "other nodes are full of leased or pinned data"),
            (self.pin_room, "other nodes are at their pin limit"),
            (self.quota, "a service has used up its quota elsewhere"),
        ];
        let present = shortfall.into_iter().filter(|(count, _)| *count > 0);
        present.map(|(_, why)| why).collect::<Vec<_>>().join("; ")
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn reason_names_each_shortfall_once_and_fits_a_job_record() {
        let mut shortfall = Shortfall::default();
        shortfall.record(Code::Done);
        shortfall.record(Code::Unsure);
        assert_eq!(shortfall.reason(), "");
        shortfall.record(Code::PinQuota);
        shortfall.record(Code::PinQuota);
        assert_eq!(shortfall.reason(), "other nodes are at their pin limit");
        shortfall.record(Code::NoCapacity);
        shortfall.record(Code::Quota);
        let mut all = shortfall;
        all.add(shortfall);
        assert_eq!((all.room, all.pin_room, all.quota), (2, 4, 2));
        let reason = format!(
            "{}; {}",
            ultrakv_cluster_protocol::rebalance::DRAIN_BLOCKS,
            all.reason()
        );
        assert!(
            reason.len() <= ultrakv_cluster_protocol::metadata::TEXT_BYTES_MAX,
            "{reason}"
        );
    }
}
