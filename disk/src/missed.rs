//! Deletions, and the record of those that a folder's files have yet to get.

#![warn(clippy::indexing_slicing)]

use std::collections::{BTreeMap, BTreeSet};

use bytes::{Buf as _, BufMut as _};
use ultrakv_base::DebugUnwrap as _;
use ultrakv_cache::{BlockKey, UserMark};
use ultrakv_wire::DomainTag;

use crate::index::prefix;

/// The most blocks and users that are recorded for one folder, in 1 MiB. Beyond that, the domain with the most is recorded as a whole.
pub(crate) const MISSED_MAX: usize = 1 << 17;
/// In a file, it stands for an unknown domain.
const NO_DOMAIN: [u8; 16] = [0; 16];

/// The first bytes of keys, which are digests, or users' marks.
type Items = BTreeSet<[u8; 8]>;

/// The blocks that a deletion covers.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Deletion {
    /// Those with these keys.
    Blocks(BTreeSet<BlockKey>),
    /// Those of these users.
    Users(BTreeSet<UserMark>),
    /// Every block.
    All,
    /// Those whose keys begin with these bytes, with their domain if that is known.
    Prefixes(Option<DomainTag>, Items),
    /// Those of a domain.
    Domain(DomainTag),
}

impl Deletion {
    /// The deletion of the blocks with these keys.
    #[must_use]
    pub fn of(keys: &[BlockKey]) -> Self {
        Self::Blocks(keys.iter().copied().collect())
    }

    /// As [`Self::of`], with the blocks' domain if that is known.
    #[must_use]
    pub fn in_domain(domain: Option<DomainTag>, keys: &[BlockKey]) -> Self {
        Self::Prefixes(domain, keys.iter().map(key_prefix).collect())
    }

    /// Whether the block with this key is deleted, whatever its domain.
    #[must_use]
    pub fn covers(&self, key: &BlockKey) -> bool {
        match self {
            Self::Blocks(keys) => keys.contains(key),
            Self::Users(marks) => marks.contains(&UserMark::of(key)),
            Self::All => true,
            Self::Prefixes(_, prefixes) => prefixes.contains(&key_prefix(key)),
            Self::Domain(_) => false,
        }
    }

    /// Whether the block with this key and domain is deleted.
    #[must_use]
    pub fn covers_in(&self, key: &BlockKey, domain: Option<DomainTag>) -> bool {
        match self {
            Self::Domain(deleted) => Some(*deleted) == domain,
            _ => self.covers(key),
        }
    }

    /// Whether the blocks' bytes must leave the files too.
    pub(crate) const fn needs_scrub(&self) -> bool {
        !matches!(self, Self::Blocks(_) | Self::Prefixes(..))
    }
}

fn key_prefix(key: &BlockKey) -> [u8; 8] {
    prefix(key.as_bytes())
}

/// The deletions that one folder has missed.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct Missed {
    blocks: BTreeMap<Option<DomainTag>, Items>,
    users: Items,
    /// The domains whose blocks are all deleted.
    domains: BTreeSet<DomainTag>,
    /// Those of them that stand for too many single blocks. It is not saved.
    pub(crate) overflowed: BTreeSet<DomainTag>,
    /// Whether the files may have the bytes of erased blocks, although their rows are gone.
    has_remains: bool,
}

impl Missed {
    /// The record of a folder that has erased all rows. It covers no block, so that those stored again stay.
    pub(crate) fn after_erasing(needs_scrub: bool) -> Self {
        Self {
            has_remains: needs_scrub,
            ..Self::default()
        }
    }

    pub(crate) fn len(&self) -> usize {
        let blocks: usize = self.blocks.values().map(BTreeSet::len).sum();
        blocks + self.users.len() + self.domains.len()
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.len() == 0 && !self.has_remains
    }

    pub(crate) fn needs_scrub(&self) -> bool {
        self.has_remains || !self.users.is_empty() || !self.domains.is_empty()
    }

    /// Records a deletion, and returns whether it fits.
    pub(crate) fn add(&mut self, deletion: &Deletion) -> bool {
        match deletion {
            Deletion::Blocks(keys) => self.add_blocks(None, keys.iter().map(key_prefix).collect()),
            Deletion::Prefixes(domain, prefixes) => self.add_blocks(*domain, prefixes.clone()),
            Deletion::Users(marks) => self.add_users(marks),
            Deletion::Domain(domain) => {
                self.add_domain(*domain);
                true
            }
            Deletion::All => false,
        }
    }

    fn add_blocks(&mut self, domain: Option<DomainTag>, mut added: Items) -> bool {
        if let Some(known) = self.blocks.get(&domain) {
            added.retain(|item| !known.contains(item));
        }
        let own = domain.map(|domain| (domain, added.len()));
        while !domain.is_some_and(|domain| self.domains.contains(&domain)) && !added.is_empty() {
            if self.len() + added.len() <= MISSED_MAX {
                self.blocks.entry(domain).or_default().extend(added);
                break;
            }
            if !self.give_up_largest_domain(own) {
                return false;
            }
        }
        true
    }

    fn add_users(&mut self, marks: &BTreeSet<UserMark>) -> bool {
        let on_disk = marks.iter().filter(|mark| !mark.is_in_memory());
        let added = Vec::from_iter(on_disk.filter(|mark| !self.users.contains(&mark.0)));
        while self.len() + added.len() > MISSED_MAX {
            if !self.give_up_largest_domain(None) {
                return false;
            }
        }
        self.users.extend(added.iter().map(|mark| mark.0));
        true
    }

    fn add_domain(&mut self, domain: DomainTag) {
        self.blocks.remove(&Some(domain));
        self.domains.insert(domain);
    }

    /// Records the domain with the most blocks as a whole, and returns whether there is one. `adding` counts with those it has.
    fn give_up_largest_domain(&mut self, adding: Option<(DomainTag, usize)>) -> bool {
        let mut sizes = BTreeMap::from_iter(adding);
        for (domain, blocks) in &self.blocks {
            if let Some(domain) = domain {
                *sizes.entry(*domain).or_default() += blocks.len();
            }
        }
        let Some((largest, _)) = sizes.into_iter().max_by_key(|(_, size)| *size) else {
            return false;
        };
        self.overflowed.insert(largest);
        self.add_domain(largest);
        true
    }

    pub(crate) fn covers(&self, key: &BlockKey, domain: &DomainTag) -> bool {
        let prefix = key_prefix(key);
        self.blocks.values().any(|blocks| blocks.contains(&prefix))
            || self.users.contains(&UserMark::of(key).0)
            || self.domains.contains(domain)
    }

    pub(crate) fn is_within(&self, other: &Self) -> bool {
        let has_blocks = |(domain, blocks): (_, &Items)| {
            let theirs = other.blocks.get(domain);
            theirs.is_some_and(|theirs| blocks.is_subset(theirs))
        };
        self.blocks.iter().all(has_blocks)
            && self.users.is_subset(&other.users)
            && self.domains.is_subset(&other.domains)
            && (!self.has_remains || other.needs_scrub())
    }

    /// Appends a byte for the remains, the users, the whole domains, and each domain with its blocks. Every list begins with its length, as a `u32`.
    pub(crate) fn encode(&self, bytes: &mut Vec<u8>) {
        bytes.put_u8(self.has_remains.into());
        put_list(bytes, self.users.iter().copied());
        put_list(bytes, self.domains.iter().map(|domain| domain.0));
        let domains = self.blocks.keys();
        put_list(bytes, domains.map(|it| it.map_or(NO_DOMAIN, |tag| tag.0)));
        for blocks in self.blocks.values() {
            put_list(bytes, blocks.iter().copied());
        }
    }

    pub(crate) fn decode(bytes: &mut &[u8]) -> Option<Self> {
        let mut missed = Self {
            has_remains: bytes.try_get_u8().ok()? != 0,
            users: take_list(bytes)?.into_iter().collect(),
            domains: take_list(bytes)?.into_iter().map(DomainTag).collect(),
            ..Self::default()
        };
        for tag in take_list(bytes)? {
            let domain = (tag != NO_DOMAIN).then_some(DomainTag(tag));
            let blocks = take_list(bytes)?.into_iter().collect();
            missed.blocks.insert(domain, blocks);
        }
        Some(missed)
    }

    /// Version 1 has a list of blocks, and one of users.
    pub(crate) fn decode_v1(bytes: &mut &[u8]) -> Option<Self> {
        let mut missed = Self::default();
        let blocks = take_list(bytes)?;
        if !blocks.is_empty() {
            missed.blocks.insert(None, blocks.into_iter().collect());
        }
        missed.users.extend(take_list::<8>(bytes)?);
        Some(missed)
    }
}

fn put_list<const N: usize>(bytes: &mut Vec<u8>, items: impl ExactSizeIterator<Item = [u8; N]>) {
    bytes.put_u32_le(u32::try_from(items.len()).debug_unwrap_or(u32::MAX));
    bytes.extend(items.flatten());
}

fn take_list<const N: usize>(bytes: &mut &[u8]) -> Option<Vec<[u8; N]>> {
    let count = usize::try_from(bytes.try_get_u32_le().ok()?).ok()?;
    let items = bytes.split_off(..count.checked_mul(N)?)?;
    Some(items.as_chunks().0.to_vec())
}
