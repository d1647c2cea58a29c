//! The log's records of erased users.
//!
//! A user's blocks and entries have other names after each purge, and a backup may be of any generation. So a record has the salt from
//! which all those names derive, encrypted with the secret of its service.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::RangeInclusive;
use std::sync::Arc;

use serde::{Deserialize, Serialize};
use ultrakv_cache::UserId;
use ultrakv_wire::DomainTag;

use crate::metadata::{ErasedName, Erasure, KeySource, Keyring, Secret, Services, packed};

/// Ends a salt whose blocks are never written to a disk or a backup. They belong to the user of the salt without it.
pub const IN_MEMORY_SUFFIX: &str = "-ultrakv-in-memory";

/// The generations of a service whose unnamed salts are erased.
pub(super) const GENERATIONS_MAX: usize = 100;
/// The memory of all records: 300 000 users with salts of 36 bytes. Beyond it, the service with the most loses its oldest.
const BYTES_MAX: usize = 32 << 20;
/// The memory of a record without its salt.
const RECORD_BYTES: usize = 72;
/// Each record copies the last chunk of its service.
const CHUNK_USERS_MAX: usize = 256;
/// The last records of a service that a backup notes. One is enough, but a user's next erasure replaces the record.
const MARKS_MAX: usize = 16;
const CONTEXT_SEAL: &str = "UltraKV 2027-01 erased salt v1";

/// The user whose blocks are stored under a `cache_salt`.
#[must_use]
pub fn user_of(cache_salt: &str) -> UserId {
    let stem = cache_salt.strip_suffix(IN_MEMORY_SUFFIX);
    UserId::of(stem.unwrap_or(cache_salt))
}

/// Names a service's secret, whatever its generation.
fn owner(secret: Secret) -> DomainTag {
    secret.tag(0)
}

/// Encrypts salts with BLAKE3's output as the key stream. The nonce is a keyed digest of the salt, so equal salts give equal records.
struct Cipher([u8; 32]);

impl Cipher {
    fn new(secret: Secret) -> Self {
        Self(secret.derive(CONTEXT_SEAL))
    }

    fn stream(&self, purpose: u8, input: &[u8], output: &mut [u8]) {
        let mut hash = blake3::Hasher::new_keyed(&self.0);
        hash.update(&[purpose]).update(input);
        hash.finalize_xof().fill(output);
    }

    fn nonce(&self, salt: &str) -> [u8; 16] {
        let mut nonce = [0; 16];
        self.stream(0, salt.as_bytes(), &mut nonce);
        nonce
    }

    /// Encrypts or decrypts.
    fn apply(&self, nonce: &[u8; 16], bytes: &[u8]) -> Vec<u8> {
        let mut stream = vec![0; bytes.len()];
        self.stream(1, nonce, &mut stream);
        stream.iter().zip(bytes).map(|(a, b)| a ^ b).collect()
    }
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(in crate::metadata) struct ErasedUser {
    owner: DomainTag,
    nonce: [u8; 16],
    #[serde(with = "packed")]
    salt: Vec<u8>,
    at_unix_ms: u64,
}

impl ErasedUser {
    pub(super) fn new(secret: Secret, cache_salt: &str, at_unix_ms: u64) -> Self {
        let cipher = Cipher::new(secret);
        let nonce = cipher.nonce(cache_salt);
        Self {
            owner: owner(secret),
            nonce,
            salt: cipher.apply(&nonce, cache_salt.as_bytes()),
            at_unix_ms,
        }
    }
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
struct Record {
    position: u64,
    at_unix_ms: u64,
    nonce: [u8; 16],
    #[serde(with = "packed")]
    salt: Vec<u8>,
}

impl Record {
    const fn bytes(&self) -> usize {
        RECORD_BYTES + self.salt.len()
    }

    const fn mark(&self) -> ErasureMark {
        ErasureMark(self.nonce, self.position, self.at_unix_ms)
    }

    fn open(&self, cipher: &Cipher) -> Option<String> {
        String::from_utf8(cipher.apply(&self.nonce, &self.salt)).ok()
    }
}

/// One service's erased users, in the order of their positions.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
struct Users {
    chunks: Vec<Arc<Vec<Record>>>,
    bytes: usize,
    /// The time of the latest erasure that was dropped for lack of space.
    dropped_unix_ms: Option<u64>,
}

impl Users {
    fn records(&self) -> impl DoubleEndedIterator<Item = &Record> {
        self.chunks.iter().flat_map(|chunk| chunk.iter())
    }

    /// The later records, the newest first.
    fn records_after(&self, after: After) -> impl Iterator<Item = &Record> {
        let newest_first = self.records().rev();
        let by_position = newest_first.take_while(move |it| Some(it.position) > after.position);
        by_position.filter(move |it| after.position.is_some() || it.at_unix_ms >= after.unix_ms)
    }

    /// Removes a user's record, and returns its time.
    fn remove(&mut self, nonce: &[u8; 16]) -> Option<u64> {
        let removed = self.chunks.iter_mut().rev().find_map(|chunk| {
            let index = chunk.iter().position(|record| record.nonce == *nonce)?;
            Some(Arc::make_mut(chunk).remove(index))
        })?;
        self.chunks.retain(|chunk| !chunk.is_empty());
        self.bytes = self.bytes.saturating_sub(removed.bytes());
        Some(removed.at_unix_ms)
    }

    fn push(&mut self, record: Record) {
        self.bytes += record.bytes();
        match self.chunks.last_mut() {
            Some(last) if last.len() < CHUNK_USERS_MAX => Arc::make_mut(last).push(record),
            _ => self.chunks.push(Arc::new(vec![record])),
        }
    }
}

/// Records that were dropped for lack of space.
pub(super) struct Dropped {
    owner: DomainTag,
    /// The position of the last.
    pub(super) position: u64,
}

impl Dropped {
    /// The domain that has these users' blocks; `None` if any may have some.
    pub(super) fn domain(&self, services: &Services) -> Option<DomainTag> {
        let mut keyrings = services.iter().map(|(.., keyring)| keyring);
        let keyring = keyrings.find(|keyring| owner(keyring.secret()) == self.owner)?;
        // Engines' blocks under a named salt are among the service's own.
        let is_named = unnamed_keys(keyring).next().is_none();
        is_named.then(|| keyring.tag(keyring.generation))
    }
}

/// The erased users of all services.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct UserErasures(BTreeMap<DomainTag, Arc<Users>>);

impl UserErasures {
    /// The number of users.
    #[must_use]
    pub fn len(&self) -> usize {
        let chunks = self.0.values().flat_map(|users| &users.chunks);
        chunks.map(|chunk| chunk.len()).sum()
    }

    /// Whether no erasure was recorded.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    pub(super) fn add(&mut self, position: u64, user: ErasedUser) {
        let users = Arc::make_mut(self.0.entry(user.owner).or_default());
        let earlier_unix_ms = users.remove(&user.nonce);
        users.push(Record {
            position,
            at_unix_ms: user.at_unix_ms.max(earlier_unix_ms.unwrap_or(0)),
            nonce: user.nonce,
            salt: user.salt,
        });
    }

    /// Drops the oldest records of the service with the most, if all together are too many.
    pub(super) fn make_room(&mut self) -> Option<Dropped> {
        if self.0.values().map(|users| users.bytes).sum::<usize>() <= BYTES_MAX {
            return None;
        }
        let (owner, users) = self.0.iter_mut().max_by_key(|(_, users)| users.bytes)?;
        let users = Arc::make_mut(users);
        let oldest = Arc::clone(users.chunks.first()?);
        users.chunks.remove(0);
        for record in oldest.iter() {
            users.bytes = users.bytes.saturating_sub(record.bytes());
            users.dropped_unix_ms = users.dropped_unix_ms.max(Some(record.at_unix_ms));
        }
        Some(Dropped {
            owner: *owner,
            position: oldest.last()?.position,
        })
    }

    /// Joins the records of a standalone node's runs, the earliest first. The result's positions mean nothing.
    #[must_use]
    pub fn joined(parts: &[Self]) -> Self {
        let mut all = Self::default();
        for owner in BTreeSet::from_iter(parts.iter().flat_map(|part| part.0.keys())) {
            let parts = parts.iter().filter_map(|part| part.0.get(owner));
            let mut users = Users {
                dropped_unix_ms: parts.clone().filter_map(|it| it.dropped_unix_ms).max(),
                ..Users::default()
            };
            let mut seen = BTreeSet::new();
            let newest_first = parts.flat_map(|it| it.records()).rev();
            let latest = Vec::from_iter(newest_first.filter(|record| seen.insert(record.nonce)));
            for record in latest.into_iter().rev() {
                users.push(record.clone());
            }
            all.0.insert(*owner, Arc::new(users));
        }
        while all.make_room().is_some() {}
        all
    }

    /// The records after a position.
    #[must_use]
    pub fn after(&self, position: u64) -> Self {
        let mut later = Self::default();
        for (owner, users) in &self.0 {
            let newest_first = users.records().rev();
            let records = Vec::from_iter(newest_first.take_while(|it| it.position > position));
            for record in records.into_iter().rev() {
                Arc::make_mut(later.0.entry(*owner).or_default()).push(record.clone());
            }
        }
        later
    }

    /// The number of a service's users.
    #[must_use]
    pub fn count(&self, secret: Secret) -> usize {
        let chunks = self
            .0
            .get(&owner(secret))
            .into_iter()
            .flat_map(|it| &it.chunks);
        chunks.map(|chunk| chunk.len()).sum()
    }

    /// What a backup must note about a service's erasures, if it follows all but the `pending` last ones.
    #[must_use]
    pub fn marks(&self, secret: Secret, pending: usize) -> Vec<ErasureMark> {
        let users = self.0.get(&owner(secret)).into_iter();
        let newest_first = users.flat_map(|users| users.records().rev());
        newest_first
            .skip(pending)
            .take(MARKS_MAX)
            .map(Record::mark)
            .collect()
    }

    /// Whether a record after this position is of a service that is gone, so that nobody can open it.
    pub(super) fn has_orphan_after(&self, services: &Services, position: u64) -> bool {
        let owners = Vec::from_iter(services.iter().map(|(.., it)| owner(it.secret())));
        let mut orphans = self.0.iter().filter(|(owner, _)| !owners.contains(owner));
        orphans.any(|(_, users)| {
            users
                .records()
                .next_back()
                .is_some_and(|it| it.position > position)
        })
    }

    /// The salts of a service's users whose records are at these positions, each with its position.
    pub(super) fn salts_at(
        &self,
        secret: Secret,
        positions: &RangeInclusive<u64>,
    ) -> Vec<(u64, String)> {
        let Some(users) = self.0.get(&owner(secret)) else {
            return Vec::new();
        };
        let cipher = Cipher::new(secret);
        let newest_first = users.records().rev();
        let records = newest_first
            .take_while(|record| record.position >= *positions.start())
            .filter(|record| record.position <= *positions.end());
        let salts = records.filter_map(|record| Some((record.position, record.open(&cipher)?)));
        salts.collect()
    }

    /// The salts of a service's later records, the newest first.
    pub(super) fn salts_after(&self, secret: Secret, after: After) -> impl Iterator<Item = String> {
        let cipher = Cipher::new(secret);
        let users = self.0.get(&owner(secret)).into_iter();
        let records = users.flat_map(move |users| users.records_after(after));
        records.filter_map(move |record| record.open(&cipher))
    }

    /// Whether a later record was dropped, or is of a service that is gone.
    pub(super) fn has_lost(&self, services: &Services, after: After) -> bool {
        let owners = Vec::from_iter(services.iter().map(|(.., it)| owner(it.secret())));
        self.0.iter().any(|(owner, users)| {
            let is_orphan = !owners.contains(owner) && users.records_after(after).next().is_some();
            is_orphan || users.dropped_unix_ms >= Some(after.unix_ms)
        })
    }

    /// The names that an archive with these keys has for a service's users who may have been erased after it was begun, and whether
    /// those are all.
    #[must_use]
    pub fn names_since(
        &self,
        secret: Secret,
        keys: KeySource,
        since: Since<'_>,
    ) -> (Vec<ErasedName>, bool) {
        let Some(users) = self.0.get(&owner(secret)) else {
            return (Vec::new(), true);
        };
        let mut later = Vec::new();
        let mut is_complete = users.dropped_unix_ms.is_none();
        match since {
            Since::Marks(marks) => {
                let newest_first = users.records().rev();
                later.extend(newest_first.take_while(|it| !marks.contains(&it.mark())));
                is_complete |= later.len() < users.records().count();
            }
            Since::UnixMs(unix_ms) => {
                later.extend(users.records().filter(|it| it.at_unix_ms >= unix_ms));
                is_complete |= users.dropped_unix_ms < Some(unix_ms);
            }
        }
        let cipher = Cipher::new(secret);
        let salts = later.into_iter().filter_map(|record| record.open(&cipher));
        let names = salts.flat_map(|salt| names(keys, &salt));
        (names.collect(), is_complete)
    }
}

/// How far an engine has read the erasures.
#[derive(Clone, Copy, Debug)]
pub struct After {
    /// Its position, if that is one of this log.
    pub position: Option<u64>,
    /// It has read all records from before this time.
    pub unix_ms: u64,
}

/// Identifies one record of an erasure.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ErasureMark([u8; 16], u64, u64);

/// How an archive tells the erasures that followed it from earlier ones.
#[derive(Clone, Copy, Debug)]
pub enum Since<'a> {
    /// By the last records before it. Every erasure counts as later, unless one of those follows it.
    Marks(&'a [ErasureMark]),
    /// By its time, which is all that an archive of version 1 has.
    UnixMs(u64),
}

/// What identifies a user's data in an archive with these keys.
pub(super) fn names(keys: KeySource, cache_salt: &str) -> [ErasedName; 4] {
    [
        ErasedName::Salt(UserId::of(&keys.unnamed_salt(cache_salt)).0),
        ErasedName::Salt(UserId::of(&keys.server_salt(cache_salt)).0),
        ErasedName::Mark(user_of(cache_salt).mark(&keys.effective(b"")).0),
        ErasedName::Entries(keys.effective(cache_salt.as_bytes()).entry_name()),
    ]
}

/// The keys from which a service may have derived salts that do not name it. No purge reaches engines' blocks under those.
fn unnamed_keys(keyring: &Keyring) -> impl Iterator<Item = KeySource> {
    let all = keyring.all_key_sources().take(GENERATIONS_MAX);
    all.filter(|keys| !keys.secret.has_named_salts())
}

/// The salts that stand for a service's user on model servers.
pub(super) fn server_salts(keyring: &Keyring, cache_salt: &str) -> impl Iterator<Item = String> {
    let named = keyring.key_source().server_salt(cache_salt);
    let unnamed = unnamed_keys(keyring).map(|keys| keys.unnamed_salt(cache_salt));
    std::iter::once(named).chain(unnamed)
}

/// The blocks of a service's user: the service's own, and those in any domain under the salts that stand for it on model servers.
pub(super) fn erasures(keyring: &Keyring, cache_salt: &str) -> Vec<Erasure> {
    let own = Erasure::new(user_of(cache_salt), Some(keyring.tag(keyring.generation)));
    let salts = server_salts(keyring, cache_salt);
    let on_servers = salts.map(|salt| Erasure::new(UserId::of(&salt), None));
    std::iter::once(own).chain(on_servers).collect()
}
