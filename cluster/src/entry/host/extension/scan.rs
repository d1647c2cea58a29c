//! Lists the names of a domain's entries in the order of their *positions*: the slot, then 48 bits of a hash of the name.
//!
//! A name's position never changes, so a position is a cursor that needs no state and is valid on every node.

use std::collections::BTreeSet;

use serde::{Deserialize, Serialize};
use tokio::sync::oneshot;
use ultrakv_actors::{Deadline, ExtensionContext};
use ultrakv_cache::EntryBox;
use ultrakv_cluster_protocol::replica::Key;

use super::{EntryShard, ExtensionMsg};
use crate::entry::host::Shared;

/// The bit offset of the slot in a scan position. The bits below it are a hash of the entry's name.
pub(in crate::entry) const SLOT_SHIFT: u32 = 48;

/// The limits on the number of entry names in one page of a scan, and on their bytes.
const NAMES_MAX: usize = 4_096;
const NAMES_BYTES_MAX: usize = 1 << 20;

/// A request for the first entry names at or after a scan position.
#[derive(Clone, Serialize, Deserialize)]
pub(in crate::entry) struct Scan {
    /// Any key of the domain whose entry names are listed.
    pub(in crate::entry) domain: Key,
    /// The slots to scan, in ascending order.
    pub(in crate::entry) slots: Vec<u16>,
    pub(in crate::entry) from: u64,
    pub(in crate::entry) count: usize,
    /// Whether the scan also covers follower copies: slots that the node holds but does not own.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub(in crate::entry) has_copies: bool,
}

/// A page of all entry names before the scan position `until`, each with its own position.
#[derive(Serialize, Deserialize)]
pub(in crate::entry) struct Names {
    pub(in crate::entry) found: BTreeSet<(u64, Vec<u8>)>,
    pub(in crate::entry) until: u64,
    bytes: usize,
}

impl Names {
    pub(in crate::entry) const fn before(until: u64) -> Self {
        Self {
            found: BTreeSet::new(),
            until,
            bytes: 0,
        }
    }

    /// Adds a page of other slots. The result ends where the shorter one does.
    pub(in crate::entry) fn merge(&mut self, other: Self, count: usize) {
        self.end_at(other.until);
        for (position, name) in other.found {
            self.add(position, &name, count);
        }
    }

    fn add(&mut self, position: u64, name: &[u8], count: usize) {
        if position < self.until && self.found.insert((position, name.to_vec())) {
            self.bytes += name.len();
        }
        while (self.found.len() > count.min(NAMES_MAX) || self.bytes > NAMES_BYTES_MAX)
            && let Some(last) = self.found.last().map(|last| last.0)
        {
            self.end_at(last);
        }
    }

    fn end_at(&mut self, until: u64) {
        self.until = self.until.min(until);
        for (_, name) in self.found.split_off(&(self.until, Vec::<u8>::new())) {
            self.bytes = self.bytes.saturating_sub(name.len());
        }
    }
}

impl Shared {
    /// Lists names of this node's slots. The page ends before the first slot that could not be read.
    pub(in crate::entry) async fn scan(&self, scan: &Scan, deadline: Deadline) -> Names {
        let mut pages = Vec::new();
        for (shard, port) in self.ports.iter().enumerate() {
            let mut part = scan.clone();
            part.slots
                .retain(|slot| self.shard_of(*slot) == Some(shard));
            let Some(first) = part.slots.first().copied() else {
                continue;
            };
            let (reply, page) = oneshot::channel();
            let message = Box::new(ExtensionMsg::Scan(part, reply));
            // A message that is not sent drops its reply, which ends the page below.
            let _ = port.request(0).and_then(|it| port.try_send(it, message));
            pages.push((first, page));
        }
        let mut names = Names::before(u64::MAX);
        for (first, page) in pages {
            let left = self.links.clock.remaining(deadline);
            match tokio::time::timeout(left, page).await {
                Ok(Ok(page)) => names.merge(page, scan.count),
                _ => names.end_at(u64::from(first) << SLOT_SHIFT),
            }
        }
        names
    }
}

impl EntryShard {
    pub(super) fn scan(&mut self, scan: &Scan, world: &mut ExtensionContext<'_>) -> Names {
        let mut names = Names::before(u64::MAX);
        if self.live_members.retired.contains(&scan.domain.tag()) {
            return names;
        }
        let prefix = scan.domain.domain.as_slice();
        let now = world.now;
        for slot in scan.slots.iter().copied() {
            let first = u64::from(slot) << SLOT_SHIFT;
            self.apply_slot_update(slot, world);
            if first >= names.until || !(scan.has_copies || self.serves(slot)) {
                names.end_at(first);
                break;
            }
            let at = EntryBox(slot);
            let shift = u64::BITS - SLOT_SHIFT;
            let from = scan.from.saturating_sub(first) << shift;
            world.entries.list(at, prefix, from, |hash, name, entry| {
                let position = first | (hash >> shift);
                if entry.expires.is_none_or(|at| at > now) {
                    names.add(position, name, scan.count);
                }
                position < names.until
            });
        }
        // As for any read, the tenure is checked afterwards.
        if !self.shared.links.tenure.is_held() {
            names.end_at(0);
        }
        names
    }
}
