//! Reads guarded values for a backup. A lock stands for the value that its transaction's record decides, and a large value needs its parts.

use bytes::Bytes;
use futures::future::BoxFuture;
use ultrakv_cluster::backup::{BackupError, Cut, GuardedValues};
use ultrakv_cluster::entry::{CopyEntry, Key};
use ultrakv_cluster::{Deadline, EntryAck};

use super::format::{Lock, Record, State};
use super::{PARTS, Parts, RECORDS, Store, ttl_ms};
use crate::KvState;

impl GuardedValues for KvState {
    fn internal_domains(&self, service: &str) -> Vec<[u8; 32]> {
        let entries = self.cluster.entries().with_ack(EntryAck::All);
        let store = Store::new(self, &entries, service, Deadline::NEVER);
        let domains = [RECORDS, PARTS]
            .into_iter()
            .flat_map(|space| store.domain(space));
        domains.map(|domain| Key::of(&domain, &[]).domain).collect()
    }

    fn read<'a>(
        &'a self,
        service: &'a str,
        entry: CopyEntry,
        cut: &'a Cut,
    ) -> BoxFuture<'a, Result<Vec<CopyEntry>, BackupError>> {
        Box::pin(async move {
            let entries = self.cluster.entries().with_ack(EntryAck::All);
            let store = Store::new(self, &entries, service, Deadline::NEVER);
            match store.unlocked(entry, cut).await? {
                Some(head) => store.with_parts(head, cut).await,
                None => Ok(Vec::new()),
            }
        })
    }
}

fn value_of(entry: &CopyEntry) -> Bytes {
    Bytes::from_owner(std::sync::Arc::clone(&entry.value))
}

impl Store<'_> {
    async fn in_cut(
        &self,
        space: u8,
        name: &[u8],
        cut: &Cut,
    ) -> Result<Option<CopyEntry>, BackupError> {
        let domain = self.domain(space);
        let domain = domain.map_err(|error| BackupError::Unavailable(error.to_string()))?;
        cut.get(Key::of(&domain, name)).await
    }

    /// Replaces a lock with the new content if its transaction had committed at the cut, and otherwise with the old.
    async fn unlocked(
        &self,
        entry: CopyEntry,
        cut: &Cut,
    ) -> Result<Option<CopyEntry>, BackupError> {
        let Some(lock) = Lock::of(&value_of(&entry)) else {
            return Ok(Some(entry));
        };
        let record = self.in_cut(RECORDS, &lock.id, cut).await?;
        let record = record.and_then(|it| Record::decode(&value_of(&it)));
        let content = lock.into_content(record.map_or(State::Aborted, |it| it.state));
        Ok(content.map(|content| CopyEntry {
            value: (*content.bytes).into(),
            class: content.class,
            ttl_ms: ttl_ms(content.expires, self.now_ms()),
            ..entry
        }))
    }

    /// Returns the parts of an entry's value, and then the entry. A value that has lost a part is left out.
    async fn with_parts(&self, head: CopyEntry, cut: &Cut) -> Result<Vec<CopyEntry>, BackupError> {
        let mut entries = Vec::new();
        for (space, name) in Parts::of(&value_of(&head))
            .into_iter()
            .flat_map(Parts::names)
        {
            let Some(part) = self.in_cut(space, &name, cut).await? else {
                return Ok(Vec::new());
            };
            entries.push(part);
        }
        entries.push(head);
        Ok(entries)
    }
}
