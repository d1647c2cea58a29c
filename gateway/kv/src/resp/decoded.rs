//! The collections that this node has used lately, decoded, so that a command costs only what it touches.
//!
//! A transaction takes one out, checks its version, changes it in place, and puts it back once the change is committed.

use indexmap::IndexMap;
use parking_lot::Mutex;
use ultrakv_base::to_usize;

use super::value::Data;
use crate::store::{Name, Old};

/// The cache has this part of the entries' budget, and at least space for the largest collection.
const BUDGET_DIVISOR: u64 = 4;
const BYTES_MIN: usize = 48 << 20;
const ITEM_OVERHEAD_BYTES: usize = 512;

/// What is known of the parts that hold a value.
#[derive(Clone, Copy)]
pub(super) struct PartsState {
    pub(super) expires: Option<i64>,
    /// When all of them were last found. Both times are in milliseconds since 1970.
    pub(super) found_at: i64,
    /// Their greatest length since the collection was decoded. It keeps its capacity, and the buffer that it was decoded from.
    pub(super) peak_bytes: usize,
}

pub(super) struct Decoded {
    pub(super) old: Old,
    pub(super) parts: Option<PartsState>,
    pub(super) data: Data,
}

struct Item {
    decoded: Decoded,
    bytes: usize,
    is_recent: bool,
}

#[derive(Default)]
struct Items {
    /// By the service's number and the key.
    all: IndexMap<(usize, Name), Item>,
    bytes: usize,
}

pub(super) struct DecodedCache {
    items: Mutex<Items>,
    bytes_max: usize,
}

impl DecodedCache {
    pub(super) fn new(entry_bytes_max: u64) -> Self {
        let bytes_max = to_usize(entry_bytes_max / BUDGET_DIVISOR);
        Self {
            items: Mutex::default(),
            bytes_max: bytes_max.max(BYTES_MIN),
        }
    }

    pub(super) fn take(&self, service: usize, names: &[Name]) -> (Vec<Name>, Vec<Decoded>) {
        let Items { all, bytes } = &mut *self.items.lock();
        let take = |name: &Name| {
            let item = all.swap_remove(&(service, name.clone()))?;
            *bytes -= item.bytes;
            Some((name.clone(), item.decoded))
        };
        names.iter().filter_map(take).unzip()
    }

    pub(super) fn put(&self, service: usize, (space, key): &Name, mut decoded: Decoded) {
        decoded.old.shorten();
        // The elements are slices of the stored value.
        let stored_bytes = decoded.old.length + decoded.parts.map_or(0, |it| it.peak_bytes);
        let bytes = ITEM_OVERHEAD_BYTES + key.len() + stored_bytes + decoded.data.held_bytes();
        let name = (*space, key.to_vec().into());
        let item = Item {
            decoded,
            bytes,
            is_recent: true,
        };
        // Freeing a large collection takes long, so it happens after the lock is released.
        let mut dropped = Vec::new();
        let mut items = self.items.lock();
        while items.bytes + bytes > self.bytes_max
            && let count @ 1.. = items.all.len()
            && let Some((_, other)) = items.all.swap_remove_index(fastrand::usize(..count))
        {
            items.bytes -= other.bytes;
            dropped.push(other);
        }
        items.bytes += bytes;
        if let Some(replaced) = items.all.insert((service, name), item) {
            items.bytes -= replaced.bytes;
            dropped.push(replaced);
        }
    }

    /// Drops what was not used since the last call.
    pub(super) fn drop_unused(&self) {
        let mut items = self.items.lock();
        let unused = Vec::from_iter(
            items
                .all
                .extract_if(.., |_, it| !std::mem::take(&mut it.is_recent)),
        );
        items.bytes -= unused.iter().map(|it| it.1.bytes).sum::<usize>();
        drop(items);
    }
}
