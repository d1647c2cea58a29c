//! Intrusive doubly linked lists over slab records, coldest first.

use crate::slab::Slab;

/// The sentinel for the end of a list.
pub(crate) const END: u32 = u32::MAX;

/// A record that can be linked into a list.
pub(crate) trait Linked {
    /// The record's links to its colder and its hotter neighbour in the list.
    fn links(&mut self) -> &mut Links;
}

/// A record's two neighbours in a doubly linked list.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Links {
    pub(crate) colder: u32,
    pub(crate) hotter: u32,
}

impl Default for Links {
    fn default() -> Self {
        Self {
            colder: END,
            hotter: END,
        }
    }
}

/// The cold and the hot end of a doubly linked list.
#[derive(Clone, Copy, Debug)]
pub(crate) struct List {
    pub(crate) coldest: u32,
    pub(crate) hottest: u32,
}

impl Default for List {
    fn default() -> Self {
        Self {
            coldest: END,
            hottest: END,
        }
    }
}

/// Iterates over a list from `start` towards its hot end.
pub(crate) fn walk(
    start: u32,
    hotter: impl Fn(u32) -> u32,
) -> impl Iterator<Item = crate::forest::BlockId> {
    let listed = |id: u32| (id != END).then_some(id);
    let ids = std::iter::successors(listed(start), move |id| listed(hotter(*id)));
    ids.map(crate::forest::BlockId)
}

impl List {
    pub(crate) const fn is_empty(&self) -> bool {
        self.coldest == END
    }

    /// Puts `id` right after (hotter than) `colder`, or at the cold end for [`END`].
    pub(crate) fn insert_after<T: Linked>(&mut self, slab: &mut Slab<T>, id: u32, colder: u32) {
        let hotter = if colder == END {
            self.coldest
        } else {
            slab[colder].links().hotter
        };
        *slab[id].links() = Links { colder, hotter };
        match colder {
            END => self.coldest = id,
            colder => slab[colder].links().hotter = id,
        }
        match hotter {
            END => self.hottest = id,
            hotter => slab[hotter].links().colder = id,
        }
    }

    /// Removes `id`, which must be in this list.
    pub(crate) fn remove<T: Linked>(&mut self, slab: &mut Slab<T>, id: u32) {
        let Links { colder, hotter } = std::mem::take(slab[id].links());
        match colder {
            END => self.coldest = hotter,
            colder => slab[colder].links().hotter = hotter,
        }
        match hotter {
            END => self.hottest = colder,
            hotter => slab[hotter].links().colder = colder,
        }
    }
}
