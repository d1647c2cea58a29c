//! Reads keys, resolving their locks, and assembles large values from their parts.

use axum::http::StatusCode;
use bytes::{Bytes, BytesMut};
use ultrakv_cache::EntryClass;
use ultrakv_cluster::{EntryCall, EntryError, EntryFound, EntryReply};
use ultrakv_gateway_core::problem::Problem;

use super::format::{Lock, Parts};
use super::{Name, Store};

/// The most entries that are read together, before their sizes are known.
pub(super) const READ_KEYS_MAX: usize = 16;

impl Store<'_> {
    /// Reads the raw entries without resolving locks.
    pub(super) async fn peek(&self, names: &[Name]) -> Result<Vec<Option<EntryFound>>, EntryError> {
        let calls = names.iter().map(|name| (name.clone(), EntryCall::Get));
        let results = self.each(calls.collect()).await;
        let found = |result| match result? {
            EntryReply::Found(found) => Ok(found),
            _ => Err(EntryError::Unavailable),
        };
        results.into_iter().map(found).collect()
    }

    /// Reads the entries, each at a moment when it was not locked. Their TTLs count from the start of the call.
    pub(crate) async fn read(&self, names: &[Name]) -> Result<Vec<Option<EntryFound>>, Problem> {
        let began_ms = self.now_ms();
        let mut all = self.peek(names).await?;
        for (name, found) in names.iter().zip(&mut all) {
            while let Some(entry) = found
                && let Some(lock) = Lock::of(&entry.value)
            {
                Box::pin(self.resolve(name, entry.version, lock)).await?;
                let waited_ms = self.now_ms() - began_ms;
                *found = self.peek(std::slice::from_ref(name)).await?.pop().flatten();
                if let Some(ttl_ms) = found.as_mut().and_then(|it| it.ttl_ms.as_mut()) {
                    *ttl_ms = ttl_ms.saturating_add_signed(waited_ms);
                }
            }
        }
        Ok(all)
    }

    pub(crate) async fn read_one(&self, name: &Name) -> Result<Option<EntryFound>, Problem> {
        Ok(self.read(std::slice::from_ref(name)).await?.pop().flatten())
    }

    /// Reads and joins the parts of the large value that `head` refers to. `None` if it was replaced since, or a part was evicted.
    pub(crate) async fn assemble(
        &self,
        name: &Name,
        head: &EntryFound,
        parts: Parts,
    ) -> Result<Option<Bytes>, Problem> {
        let mut value = BytesMut::with_capacity(parts.length);
        for names in Vec::from_iter(parts.names()).chunks(READ_KEYS_MAX) {
            for part in self.peek(names).await?.iter().flatten() {
                value.extend_from_slice(&part.value);
            }
        }
        if value.len() == parts.length {
            return Ok(Some(value.freeze()));
        }
        let now = self.read_one(name).await?;
        if head.class == EntryClass::Cached || now.is_none_or(|it| it.version != head.version) {
            return Ok(None);
        }
        let detail = "a part of this value is missing";
        Err(Problem::new(StatusCode::GONE, "value_incomplete", detail)
            .hint("write the key again, or delete it"))
    }
}
