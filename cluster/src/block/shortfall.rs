//! Why blocks cannot be moved off a node: the resources that the receiving nodes lack.

use serde::{Deserialize, Serialize};

use super::message::Code;

/// How often other nodes refused a block, by what they lack. All of these are tried again.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Lacks {
    /// Room: all that is there is leased, pinned or kept.
    pub room: u64,
    /// Room for hard pins.
    pub pin_room: u64,
    /// Quota of the block's service.
    pub quota: u64,
}

impl Lacks {
    /// Notes what a node answered.
    pub(super) const fn note(&mut self, code: Code) {
        match code {
            Code::NoRoom => self.room += 1,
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

    /// The same for people, without the numbers, which change all the time; empty while nothing is lacking.
    #[must_use]
    pub fn reason(&self) -> String {
        let lacks = [
            (self.room, "other nodes are full of leased or pinned data"),
            (self.pin_room, "other nodes are at their pin limit"),
            (self.quota, "a service has used up its quota elsewhere"),
        ];
        let said = lacks.into_iter().filter(|(count, _)| *count > 0);
        said.map(|(_, why)| why).collect::<Vec<_>>().join("; ")
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn what_is_lacking_is_said_once_and_fits_a_jobs_reason() {
        let mut lacks = Lacks::default();
        lacks.note(Code::Done);
        lacks.note(Code::Unsure);
        assert_eq!(lacks.reason(), "");
        lacks.note(Code::PinQuota);
        lacks.note(Code::PinQuota);
        assert_eq!(lacks.reason(), "other nodes are at their pin limit");
        lacks.note(Code::NoRoom);
        lacks.note(Code::Quota);
        let mut all = lacks;
        all.add(lacks);
        assert_eq!((all.room, all.pin_room, all.quota), (2, 4, 2));
        let told = format!(
            "{}; {}",
            ultrakv_cluster_protocol::rebalance::DRAIN_BLOCKS,
            all.reason()
        );
        assert!(
            told.len() <= ultrakv_cluster_protocol::metadata::TEXT_BYTES_MAX,
            "{told}"
        );
    }
}
