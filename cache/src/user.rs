//! Marks in block keys, by which all blocks of one user are found without an index.
//!
//! Each `cache_salt` stands for one *user*. Bytes 16 to 23 of the keys of that user's blocks are a mark; the other 192 bits remain a
//! digest. No table hashes or orders keys by those bytes.

use crate::key::{BlockKey, EffectiveDomain};

/// The longest salt of any request, and of an erasure.
pub const SALT_BYTES_MAX: usize = 1_024;

const CONTEXT_USER: &str = "UltraKV 2026-12 user v1";
const CONTEXT_MARK: &str = "UltraKV 2026-12 user mark v1";
const MARK_OFFSET: usize = 16;
/// The first half of the mark of a block that must stay in memory. As part of the key, it holds wherever the block is copied to.
const IN_MEMORY: [u8; 4] = *b"\x9cMEM";

/// The digest of a `cache_salt`, which is the same in every domain.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct UserId(pub [u8; 16]);

impl UserId {
    /// The user who sends this salt.
    pub fn of(cache_salt: &str) -> Self {
        Self(prefix(&blake3::derive_key(
            CONTEXT_USER,
            cache_salt.as_bytes(),
        )))
    }

    /// The user's mark in a service's domain without a salt.
    pub fn mark(&self, domain: &EffectiveDomain) -> UserMark {
        let mut hash = blake3::Hasher::new_derive_key(CONTEXT_MARK);
        hash.update(domain.as_bytes()).update(&self.0);
        UserMark(prefix(hash.finalize().as_bytes()))
    }
}

/// The bytes that all block keys of one user in one domain share.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct UserMark(pub [u8; 8]);

impl UserMark {
    /// The mark of a key; random bytes if the block has no user.
    pub fn of(key: &BlockKey) -> Self {
        Self(prefix(&key.as_bytes()[MARK_OFFSET..]))
    }

    /// The mark of those of the user's blocks that are never written to a disk or a backup.
    #[must_use]
    pub fn in_memory(mut self) -> Self {
        self.0[..IN_MEMORY.len()].copy_from_slice(&IN_MEMORY);
        self
    }

    /// Whether this was made by [`Self::in_memory`].
    pub fn is_in_memory(&self) -> bool {
        self.0.starts_with(&IN_MEMORY)
    }
}

/// How one user's block keys are derived.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct UserKeys {
    mark: UserMark,
    epoch: u64,
}

impl UserKeys {
    /// Keys with this mark. Each `epoch` has other keys: it is 0, except while the user's blocks are being erased.
    pub const fn new(mark: UserMark, epoch: u64) -> Self {
        Self { mark, epoch }
    }

    /// The keys of those of the user's blocks that must stay in memory. They still depend on the whole mark.
    #[must_use]
    pub fn in_memory(self) -> Self {
        Self::new(
            self.mark.in_memory(),
            self.epoch ^ u64::from_le_bytes(self.mark.0),
        )
    }

    /// The user's mark.
    pub const fn mark(&self) -> UserMark {
        self.mark
    }

    /// Derives the user's own hash key from that of a key space.
    pub(crate) fn derive(&self, key: &[u8; 32]) -> [u8; 32] {
        let input = [self.mark.0, self.epoch.to_le_bytes()];
        *blake3::keyed_hash(key, input.as_flattened()).as_bytes()
    }
}

/// The block key with this digest, and with the user's mark if there is a user.
pub(crate) fn marked(user: Option<UserKeys>, mut digest: [u8; 32]) -> BlockKey {
    let field = digest[MARK_OFFSET..].first_chunk_mut();
    if let Some((user, field)) = user.zip(field) {
        *field = user.mark.0;
    }
    BlockKey::from_bytes(digest)
}

fn prefix<const N: usize>(bytes: &[u8]) -> [u8; N] {
    bytes.first_chunk().copied().unwrap_or([0; N])
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::key::Namespace;

    #[test]
    fn blocks_and_attachments_carry_the_mark_and_differ_by_user_and_epoch() {
        let domain = EffectiveDomain::from_bytes([1; 32]);
        let keys = |salt, epoch| {
            let user = UserKeys::new(UserId::of(salt).mark(&domain), epoch);
            let namespace = Namespace::new(&domain, "model", &[]).for_user(Some(user));
            let mut chain = namespace.chain([&b"a"[..], b"b"].into_iter());
            chain.extend(namespace.attached(&chain, "state"));
            assert!(chain.iter().all(|it| UserMark::of(&it.key) == user.mark()));
            chain[2].key
        };
        let [ann, erasing, bob] = [keys("ann", 0), keys("ann", 1), keys("bob", 0)];
        assert_ne!(ann.as_bytes()[..16], erasing.as_bytes()[..16]);
        assert_ne!(ann.as_bytes()[..16], bob.as_bytes()[..16]);
        // Disks and backups have such keys.
        assert_eq!(
            ann.to_string(),
            "55e15bed5c9174b85a4379c444c136c59ea23f9f1d8584663889b87ab02780f5"
        );
    }
}
