//! Single reads and writes for the HTTP API, whose clients are unaware of locks and parts.

use ultrakv_actors::Domain;
use ultrakv_cluster::entry::RECORD_BYTES_MAX;
use ultrakv_cluster::{EntryError, EntryFound, EntryRefusal, EntryRouter, OnlyIf};
use ultrakv_gateway_core::problem::Problem;

use super::{
    Change, Content, DATABASES, Name, Old, Parts, Step, Store, VALUE_BYTES_MAX, is_guarded,
};

/// Whether a write's condition holds for a key with this version, or for an absent one.
pub(crate) fn is_met(only_if: OnlyIf, version: Option<u64>) -> bool {
    match only_if {
        OnlyIf::Always => true,
        OnlyIf::Absent => version.is_none(),
        OnlyIf::Present => version.is_some(),
        OnlyIf::Version(wanted) => version == Some(wanted),
    }
}

impl Store<'_> {
    /// Returns the key's name if the domain is a Redis database. No other domain has locked values or values in parts.
    fn name(&self, domain: &Domain, key: &[u8]) -> Option<Name> {
        let is_domain = |it: &u8| {
            self.domain(*it)
                .is_ok_and(|it| it.effective == domain.effective)
        };
        Some(((0..DATABASES).find(is_domain)?, key.to_vec().into()))
    }

    /// Returns the entry, and whether its version can be used in a conditional write.
    pub(crate) async fn get(
        &self,
        domain: &Domain,
        key: &[u8],
    ) -> Result<Option<(EntryFound, bool)>, Problem> {
        let found = self.entries.get(domain, key, self.deadline).await?;
        let guarded = found.as_ref().filter(|it| is_guarded(&it.value));
        let Some(name) = guarded.and_then(|_| self.name(domain, key)) else {
            return Ok(found.map(|found| (found, true)));
        };
        let Some(mut found) = Box::pin(self.read_one(&name)).await? else {
            return Ok(None);
        };
        let Some(parts) = Parts::of(&found.value) else {
            return Ok(Some((found, true)));
        };
        if parts.length > RECORD_BYTES_MAX {
            return Err(Problem::from(EntryError::from(EntryRefusal::TooLarge))
                .hint("read it with a Redis client"));
        }
        let head = Old::of(found.clone(), self.began);
        let Some((value, _)) = Box::pin(self.assemble(&name, &head, parts)).await? else {
            let is_evicted = Box::pin(self.read_one(&name))
                .await?
                .is_none_or(|it| it.version == found.version);
            return if is_evicted {
                Ok(None)
            } else {
                Err(EntryError::Unavailable.into())
            };
        };
        found.value = value;
        Ok(Some((found, false)))
    }

    /// Writes a value of any size to a Redis database, in parts if it needs them.
    pub(crate) async fn put_large(
        &self,
        domain: &Domain,
        key: &[u8],
        only_if: OnlyIf,
        content: Content,
    ) -> Result<(), Problem> {
        let name = self
            .name(domain, key)
            .filter(|_| content.bytes.len() <= VALUE_BYTES_MAX);
        let name = name.ok_or_else(|| {
            Problem::from(EntryError::from(EntryRefusal::TooLarge))
                .hint("only a Redis database holds values in parts, of up to 64 MiB")
        })?;
        while !self.is_late() {
            let old = self.read_one(&name).await?;
            if !is_met(only_if, old.as_ref().map(|old| old.version)) {
                return Err(EntryError::Conflict { version: None }.into());
            }
            let old = old.map(|old| Old::of(old, self.began));
            let step = Step::new(name.clone(), old, Change::Put(content.clone()));
            if self.commit(step).await? {
                return Ok(());
            }
        }
        Err(Problem::deadline())
    }

    /// Runs a conditional write, also on a key that is locked or has parts.
    pub(crate) async fn write_one<T, F: Future<Output = Result<T, EntryError>>>(
        &self,
        domain: &Domain,
        key: &[u8],
        only_if: OnlyIf,
        write: impl Fn(EntryRouter, OnlyIf) -> F,
    ) -> Result<T, Problem> {
        let mut condition = only_if;
        let mut replaced = None;
        loop {
            // Parts may be deleted only when the write that replaces them is on disk.
            let entries = replaced.map_or_else(|| self.entries.clone(), |_| self.durable_entries());
            let conflict = match write(entries, condition).await {
                Ok(done) => {
                    if let Some(parts) = replaced
                        && let Err(error) = Box::pin(self.discard(parts)).await
                    {
                        tracing::warn!(code = "parts_not_deleted", %error, "the parts of a replaced value were not deleted");
                    }
                    return Ok(done);
                }
                Err(conflict @ EntryError::Conflict { .. }) => conflict,
                Err(error) => return Err(error.into()),
            };
            let name = self.name(domain, key).ok_or(conflict)?;
            let found = Box::pin(self.read_one(&name)).await?;
            let version = found.as_ref().map(|found| found.version);
            replaced = found.and_then(|found| Parts::of(&found.value));
            condition = match (only_if, version.filter(|_| replaced.is_some())) {
                (OnlyIf::Always | OnlyIf::Present, Some(version)) => OnlyIf::Version(version),
                (_, Some(_)) => return Err(EntryError::Conflict { version: None }.into()),
                (OnlyIf::Always, None) => only_if,
                (OnlyIf::Present, None) if version.is_some() => only_if,
                (OnlyIf::Absent, None) if version.is_none() => only_if,
                _ => return Err(EntryError::Conflict { version }.into()),
            };
            if self.is_late() {
                return Err(Problem::deadline());
            }
        }
    }
}
