//! Reads keys, resolving their locks, and assembles large values from their parts.

use axum::http::StatusCode;
use bytes::{Bytes, BytesMut};
use ultrakv_cache::EntryClass;
use ultrakv_cluster::entry::Version;
use ultrakv_cluster::{EntryCall, EntryError, EntryFound, EntryReply};
use ultrakv_gateway_core::problem::Problem;

use super::format::{Lock, Parts};
use super::{BATCH_CALLS_MAX, Name, Old, Store, ttl_ms};

/// The most entries that are read together, before their sizes are known.
pub(crate) const READ_KEYS_MAX: usize = 64;

/// Whether a result of [`Store::versions`] is that of an entry.
pub(crate) fn is_present(version: Option<u64>) -> bool {
    version.is_some_and(|it| !Version(it).is_absent())
}

impl Store<'_> {
    /// Reads the raw entries without resolving locks.
    pub(super) async fn peek(&self, names: &[Name]) -> Result<Vec<Option<EntryFound>>, EntryError> {
        if let [(space, key)] = names {
            let entries = self.timed_entries();
            let domain = self.domain(*space)?;
            return Ok(vec![entries.get(&domain, key, self.deadline).await?]);
        }
        let calls = names.iter().map(|name| (name.clone(), EntryCall::Get));
        let results = Box::pin(self.each(calls.collect())).await;
        let found = |result| match result? {
            EntryReply::Found(found) => Ok(found),
            _ => Err(EntryError::Unavailable),
        };
        results.into_iter().map(found).collect()
    }

    /// Reads the versions of the raw entries. An absent key has one too.
    pub(crate) async fn versions(&self, names: &[Name]) -> Result<Vec<Option<u64>>, EntryError> {
        if let [(space, key)] = names {
            let domain = self.domain(*space)?;
            let keys = std::slice::from_ref(key);
            return self.entries.versions(&domain, keys, self.deadline).await;
        }
        let mut versions = Vec::with_capacity(names.len());
        let by_space = names.chunk_by(|one, other| one.0 == other.0);
        for names in by_space
            .flat_map(|it| it.chunks(BATCH_CALLS_MAX))
            .collect::<Vec<_>>()
        {
            let domain = self.domain(names.first().map_or(0, |it| it.0))?;
            let keys = Vec::from_iter(names.iter().map(|it| it.1.clone()));
            versions.extend(self.entries.versions(&domain, &keys, self.deadline).await?);
        }
        Ok(versions)
    }

    /// Reads the entries, each at a moment when it was not locked. Their TTLs count from [`Self::began`].
    pub(crate) async fn read(&self, names: &[Name]) -> Result<Vec<Option<EntryFound>>, Problem> {
        let mut all = self.peek(names).await?;
        for (name, found) in names.iter().zip(&mut all) {
            while let Some(entry) = found
                && let Some(lock) = Lock::of(&entry.value)
            {
                if self.holder == Some(lock.id) {
                    *found = lock.old.map(|old| EntryFound {
                        value: old.bytes,
                        version: entry.version,
                        class: old.class,
                        ttl_ms: ttl_ms(old.expires, self.began.unix_ms),
                    });
                    break;
                }
                // A holder of locks must not wait.
                if self.holder.is_some() {
                    return Err(EntryError::Unavailable.into());
                }
                Box::pin(self.resolve(name, entry.version, lock)).await?;
                *found = self.peek(std::slice::from_ref(name)).await?.pop().flatten();
            }
        }
        Ok(all)
    }

    pub(crate) async fn read_one(&self, name: &Name) -> Result<Option<EntryFound>, Problem> {
        Ok(self.read(std::slice::from_ref(name)).await?.pop().flatten())
    }

    /// Reads and joins the parts of the large value that `head` refers to, and returns it with their expiry time. `None` if
    /// it was replaced since, or a part was evicted.
    pub(crate) async fn assemble(
        &self,
        name: &Name,
        head: &Old,
        parts: Parts,
    ) -> Result<Option<(Bytes, Option<i64>)>, Problem> {
        let appended = Parts::appended(&head.content.bytes).unwrap_or_default();
        let mut value = BytesMut::with_capacity(parts.length + appended.len());
        let mut expires = None;
        for names in Vec::from_iter(parts.names()).chunks(READ_KEYS_MAX) {
            for part in self.peek(names).await?.iter().flatten() {
                value.extend_from_slice(&part.value);
                expires = part
                    .ttl_ms
                    .map(|ms| self.began.unix_ms.saturating_add_unsigned(ms));
            }
        }
        if value.len() == parts.length {
            value.extend_from_slice(&appended);
            return Ok(Some((value.freeze(), expires)));
        }
        let now = self.read_one(name).await?;
        if head.content.class == EntryClass::Cached
            || now.is_none_or(|it| it.version != head.version)
        {
            return Ok(None);
        }
        let detail = "a part of this value is missing";
        Err(Problem::new(StatusCode::GONE, "value_incomplete", detail))
    }
}
