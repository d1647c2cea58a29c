//! Longest-prefix matching. It uses what each found block proves about its ancestors to look up few keys, and is read-only.
// Indices are in range: positions are below keys.len() by the bounds that each loop keeps.

use crate::forest::vertex::{NONE, Vertex};
use crate::forest::{BlockId, Forest};
use crate::key::BlockKey;

/// Paths (unbranched pieces of a chain) that a prefix match follows before it switches to binary search. Enough for a prompt, a document
/// and some turns of a conversation.
const PATHS_FOLLOWED_MAX: usize = 12;

impl Forest {
    /// Returns how many leading blocks of `keys` are present.
    ///
    /// Exact if `keys` are blocks of one chain in order, all of them or some (a shard may hold only some runs of a chain), and for
    /// blocks without parents. The count can only be too high for a list that replaces inner blocks of a chain with as many
    /// unrelated ones; reading the blocks then detects that.
    #[inline]
    pub fn match_prefix(&self, keys: &[BlockKey]) -> usize {
        self.match_where(keys, |_| true).0
    }

    /// As [`Forest::match_prefix`], but counts only blocks for which `live` holds, and also returns the last of them.
    ///
    /// If `live` holds for a block then it must hold for the ancestors that were present when it was stored.
    ///
    /// Follows paths from the front: one lookup to enter a path, then its members by id, which are consecutive if they were stored
    /// together. If they are not, or there are many paths, the rest is a binary search.
    pub(crate) fn match_where(
        &self,
        keys: &[BlockKey],
        live: impl Fn(BlockId) -> bool,
    ) -> (usize, Option<BlockId>) {
        let mut present = 0; // keys[..present] are present,
        let mut deepest = NONE; // of which this is the last.
        for _ in 0..PATHS_FOLLOWED_MAX {
            let Some(key) = keys.get(present) else { break };
            let Some(id) = self.find_live(key, &live) else {
                return (present, to_block_id(deepest));
            };
            let is_same_path = deepest != NONE && self.are_on_same_path(deepest, id);
            let (ahead, last) = self.follow(id, &keys[present + 1..], &live);
            present = present + 1 + ahead;
            deepest = last;
            if is_same_path && ahead == 0 {
                break; // The path continues, but its ids are not consecutive.
            }
        }
        self.match_by_bisection(keys, (present, deepest), &live)
    }

    /// Returns how many of `rest` follow `id` on its path with consecutive ids, and the last of them. All counted blocks are present, but
    /// the count may be too low.
    #[inline]
    fn follow(&self, id: u32, rest: &[BlockKey], live: &impl Fn(BlockId) -> bool) -> (usize, u32) {
        let Vertex { path, offset, .. } = self.vertices[id];
        if path == NONE || self.paths[path].floor > offset {
            return (0, id);
        }
        let member = |ahead: usize| -> Option<u32> {
            let steps = u16::try_from(ahead).ok()?;
            let guess = id
                .checked_add(u32::from(steps))
                .filter(|guess| *guess < self.slots)?;
            let vertex = &self.vertices[guess];
            // Both ends agree with the keys, and the path proves what is between them.
            let is_member = vertex.path == path
                && vertex.offset.checked_sub(steps) == Some(offset)
                && vertex.key == *rest.get(ahead.checked_sub(1)?)?
                && !vertex.is_ghost();
            (is_member && live(BlockId(guess))).then_some(guess)
        };
        let Some(mut last) = member(1) else {
            return (0, id);
        };
        let members = usize::from(self.paths[path].others.saturating_sub(offset));
        let end = members.min(rest.len());
        if let Some(last) = member(end) {
            return (end, last);
        }
        // Exponential search first, because requests mostly share a short prompt that is nearby and cached; then binary search.
        let mut found = 1;
        let mut open = end;
        while found + 1 < open {
            let next = (found * 2).min(found.midpoint(open));
            match member(next) {
                Some(id) => {
                    found = next;
                    last = id;
                }
                None => open = next,
            }
        }
        (found, last)
    }

    #[inline]
    fn are_on_same_path(&self, a: u32, b: u32) -> bool {
        let path = self.vertices[a].path;
        path != NONE && path == self.vertices[b].path
    }

    /// Finishes a match, given the count and last block `matched` so far: checks the last key, then does a binary search.
    fn match_by_bisection(
        &self,
        keys: &[BlockKey],
        matched: (usize, u32),
        live: &impl Fn(BlockId) -> bool,
    ) -> (usize, Option<BlockId>) {
        let (mut present, mut deepest) = matched;
        let mut absent = keys.len(); // keys[absent] is not present, or is past the end.
        let mut probe = absent.saturating_sub(1);
        while present < absent {
            match self.find_live(&keys[probe], live) {
                None => absent = probe,
                Some(id) => match self.gap_before(id, probe, present, keys, live) {
                    None => {
                        present = probe + 1;
                        deepest = id;
                    }
                    Some(gap) => absent = gap,
                },
            }
            probe = present.midpoint(absent);
        }
        (present, to_block_id(deepest))
    }

    /// Returns the position of an absent block in `keys[present..at]`, if any. Walks up from `id`, the vertex of `keys[at]`, and skips the
    /// ancestors that its path shows to be present.
    fn gap_before(
        &self,
        id: u32,
        at: usize,
        present: usize,
        keys: &[BlockKey],
        live: &impl Fn(BlockId) -> bool,
    ) -> Option<usize> {
        let mut id = id;
        let mut at = at;
        loop {
            let (reach, up) = self.proven_ancestors(id, at, keys);
            // The block at `at - reach` is present; what about the one before?
            let top = at.saturating_sub(reach);
            if top <= present {
                return None;
            }
            at = top - 1;
            let linked = up != NONE && {
                let vertex = &self.vertices[up];
                vertex.key == keys[at] && !vertex.is_ghost() && live(BlockId(up))
            };
            id = if linked {
                up
            } else {
                match self.find_live(&keys[at], live) {
                    Some(id) => id,
                    None => return Some(at),
                }
            };
        }
    }

    /// For the present vertex `id` of `keys[at]`, returns how many direct ancestors precede it in `keys` and are known from its path to be
    /// present, and the vertex before those.
    #[inline]
    fn proven_ancestors(&self, id: u32, at: usize, keys: &[BlockKey]) -> (usize, u32) {
        let vertex = &self.vertices[id];
        let alone = (0, vertex.parent);
        if vertex.path == NONE {
            return alone;
        }
        let path = &self.paths[vertex.path];
        let reach = usize::from(vertex.offset.saturating_sub(path.floor));
        if reach == 0 || at < reach {
            return alone;
        }
        // The two ends agree with `keys`, so what is between them does: else the keys are not of one chain.
        let top = if path.floor == 0 {
            path.head
        } else {
            self.index
                .find(&self.vertices, &keys[at - reach])
                .unwrap_or(id)
        };
        let end = &self.vertices[top];
        let agrees =
            end.key == keys[at - reach] && (end.path, end.offset) == (vertex.path, path.floor);
        if agrees { (reach, end.parent) } else { alone }
    }

    #[inline]
    fn find_live(&self, key: &BlockKey, live: &impl Fn(BlockId) -> bool) -> Option<u32> {
        self.find(key).filter(|id| live(*id)).map(|BlockId(id)| id)
    }
}

fn to_block_id(id: u32) -> Option<BlockId> {
    (id != NONE).then_some(BlockId(id))
}
