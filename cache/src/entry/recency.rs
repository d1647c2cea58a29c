//! Evictable entries by last use, as lists that are linked through their records.

use super::records::{EntryId, Records};

/// The two lists that hold each evictable entry.
#[derive(Clone, Copy)]
pub(super) enum List {
    Shard,
    Owner,
}

#[derive(Clone, Copy)]
struct Link {
    older: EntryId,
    newer: EntryId,
}

pub(super) struct Links {
    shard: Link,
    owner: Link,
}

impl Links {
    pub(super) const NONE: Self = {
        let link = Link {
            older: EntryId::NONE,
            newer: EntryId::NONE,
        };
        Self {
            shard: link,
            owner: link,
        }
    };
}

#[derive(Debug)]
pub(super) struct Recency {
    oldest: EntryId,
    newest: EntryId,
}

impl Default for Recency {
    fn default() -> Self {
        Self {
            oldest: EntryId::NONE,
            newest: EntryId::NONE,
        }
    }
}

fn link(records: &mut Records, list: List, id: EntryId) -> Option<&mut Link> {
    let links = &mut records.get_mut(id)?.links;
    Some(match list {
        List::Shard => &mut links.shard,
        List::Owner => &mut links.owner,
    })
}

impl Recency {
    pub(super) fn push(&mut self, records: &mut Records, list: List, id: EntryId) {
        let older = std::mem::replace(&mut self.newest, id);
        let newer = EntryId::NONE;
        *link(records, list, older).map_or(&mut self.oldest, |it| &mut it.newer) = id;
        if let Some(own) = link(records, list, id) {
            *own = Link { older, newer };
        }
    }

    pub(super) fn remove(&mut self, records: &mut Records, list: List, id: EntryId) {
        let Some(Link { older, newer }) = link(records, list, id).copied() else {
            return;
        };
        *link(records, list, older).map_or(&mut self.oldest, |it| &mut it.newer) = newer;
        *link(records, list, newer).map_or(&mut self.newest, |it| &mut it.older) = older;
    }

    /// The list's entries, the least recently used first.
    pub(super) fn iter(&self, records: &Records, list: List) -> impl Iterator<Item = EntryId> {
        let mut next = self.oldest;
        std::iter::from_fn(move || {
            let links = &records.get(next)?.links;
            let newer = match list {
                List::Shard => links.shard.newer,
                List::Owner => links.owner.newer,
            };
            Some(std::mem::replace(&mut next, newer))
        })
    }
}
