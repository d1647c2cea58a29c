//! Deletions, and the record of those that a folder's files have yet to get.

use std::collections::BTreeSet;

use bytes::{Buf as _, BufMut as _};
use ultrakv_base::DebugUnwrap as _;
use ultrakv_cache::{BlockKey, UserMark};

use crate::index::prefix;

/// The most blocks and users that are recorded for one folder, in 1 MiB. It is twice what a cluster records for its members.
pub(crate) const MISSED_MAX: usize = 1 << 17;

/// The blocks that a deletion covers.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum Deletion {
    /// Those with these keys.
    Blocks(BTreeSet<BlockKey>),
    /// Those of these users.
    Users(BTreeSet<UserMark>),
    /// Every block.
    All,
}

impl Deletion {
    /// The deletion of the blocks with these keys.
    #[must_use]
    pub fn of(keys: &[BlockKey]) -> Self {
        Self::Blocks(keys.iter().copied().collect())
    }

    /// Whether the block with this key is deleted.
    #[must_use]
    pub fn covers(&self, key: &BlockKey) -> bool {
        match self {
            Self::Blocks(keys) => keys.contains(key),
            Self::Users(marks) => marks.contains(&UserMark::of(key)),
            Self::All => true,
        }
    }
}

/// The deletions that one folder has missed.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct Missed {
    /// The first bytes of the keys, which are digests.
    blocks: BTreeSet<[u8; 8]>,
    users: BTreeSet<[u8; 8]>,
}

impl Missed {
    pub(crate) fn len(&self) -> usize {
        self.blocks.len() + self.users.len()
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.len() == 0
    }

    pub(crate) fn has_users(&self) -> bool {
        !self.users.is_empty()
    }

    /// Records a deletion, and returns whether it fits.
    pub(crate) fn add(&mut self, deletion: &Deletion) -> bool {
        let room = MISSED_MAX.saturating_sub(self.len());
        let (known, mut added): (_, Vec<[u8; 8]>) = match deletion {
            Deletion::Blocks(keys) => (
                &mut self.blocks,
                keys.iter().map(|key| prefix(key.as_bytes())).collect(),
            ),
            Deletion::Users(marks) => (&mut self.users, marks.iter().map(|mark| mark.0).collect()),
            Deletion::All => return false,
        };
        added.retain(|item| !known.contains(item));
        if added.len() > room {
            return false;
        }
        known.extend(added);
        true
    }

    pub(crate) fn covers(&self, key: &BlockKey) -> bool {
        self.blocks.contains(&prefix::<8>(key.as_bytes()))
            || self.users.contains(&UserMark::of(key).0)
    }

    pub(crate) fn is_within(&self, other: &Self) -> bool {
        self.blocks.is_subset(&other.blocks) && self.users.is_subset(&other.users)
    }

    /// Appends the blocks and then the users, each as `count u32 · 8 bytes for each`.
    pub(crate) fn encode(&self, bytes: &mut Vec<u8>) {
        for items in [&self.blocks, &self.users] {
            bytes.put_u32_le(u32::try_from(items.len()).debug_unwrap_or(u32::MAX));
            bytes.extend(items.iter().flatten());
        }
    }

    pub(crate) fn decode(bytes: &mut &[u8]) -> Option<Self> {
        let mut items = || -> Option<BTreeSet<[u8; 8]>> {
            let count = bytes.try_get_u32_le().ok()?;
            (0..count)
                .map(|_| Some(bytes.try_get_u64_le().ok()?.to_le_bytes()))
                .collect()
        };
        Some(Self {
            blocks: items()?,
            users: items()?,
        })
    }
}
