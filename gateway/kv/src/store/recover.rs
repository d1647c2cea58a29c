//! Ends transactions: releases their locks and deletes what they left. Every step names a version or is idempotent, so any node
//! may do it at any time.

use std::time::Duration;

use bytes::Bytes;
use ultrakv_cluster::entry::EntrySlots;
use ultrakv_cluster::{EntryAck, EntryCall, EntryError, EntryOptions, EntryReply, OnlyIf};
use ultrakv_gateway_core::problem::Problem;

use super::format::{Id, Lock, Parts, Record, State, list_name};
use super::read::READ_KEYS_MAX;
use super::{Content, Name, Old, RECORDS, Store, Written, is_present};
use crate::KvState;

/// How long a reader waits for a lock before it aborts the lock's transaction; `LOCK_TIMEOUT_PER_KEY` is added for each of its keys.
const LOCK_TIMEOUT: Duration = Duration::from_secs(1);
const LOCK_TIMEOUT_PER_KEY: Duration = Duration::from_millis(1);
/// Shorter than the time that a forwarded command has.
const LOCK_TIMEOUT_MAX: Duration = Duration::from_secs(20);
/// The shortest interval between two polls of a pending transaction record.
const POLL_MIN: Duration = Duration::from_millis(1);
const POLL_MAX: Duration = Duration::from_millis(32);
/// A transaction of this age is considered abandoned by its node. One with lists gets four times as long.
const ABANDONED_MS: i64 = 30_000;
const SWEEP_RECORDS_MAX: usize = 256;

/// A locked key, the version of its lock, and the content that replaces it.
type Release = (Name, u64, Option<Content>);

impl Lock {
    pub(super) fn into_content(self, state: State) -> Option<Content> {
        match state {
            State::Committed => self.new,
            _ => self.old,
        }
    }
}

impl Store<'_> {
    /// Waits until a lock's transaction is decided, and releases the lock.
    pub(super) async fn resolve(
        &self,
        name: &Name,
        version: u64,
        lock: Lock,
    ) -> Result<(), Problem> {
        let watch = self.state.clock.stopwatch();
        let mut poll = POLL_MIN;
        let state = loop {
            // A record outlives its locks, unless the transaction aborted.
            let Some((version, record)) = self.record(&lock.id).await? else {
                break State::Aborted;
            };
            if record.state != State::Pending {
                self.await_disks(&lock.id, version).await?;
                break record.state;
            }
            let keys = record.listed_keys().unwrap_or(record.keys.len());
            let timeout =
                LOCK_TIMEOUT + LOCK_TIMEOUT_PER_KEY * u32::try_from(keys).unwrap_or(u32::MAX);
            if watch.elapsed() > timeout.min(LOCK_TIMEOUT_MAX) {
                self.decide(&lock.id, version, record, State::Aborted)
                    .await?;
            } else if self.is_late() {
                return Err(Problem::deadline());
            } else {
                tokio::time::sleep(poll).await;
                poll = POLL_MAX.min(poll * 2);
            }
        };
        let release = (name.clone(), version, lock.into_content(state));
        match self.release(vec![release], &mut Written::new()).await {
            // The caller reads the key again.
            Ok(_) | Err(EntryError::OutcomeUnknown(_)) => Ok(()),
            Err(error) => Err(error.into()),
        }
    }

    /// Waits until a transaction's record is on disk. A decision can be read before it is synced,
    /// and a lock's release must not reach the disks first.
    async fn await_disks(&self, id: &Id, version: u64) -> Result<(), EntryError> {
        if !self.is_durable() {
            return Ok(());
        }
        let entries = self.durable_entries();
        let domain = self.domain(RECORDS)?;
        match entries
            .touch(&domain, id, None, OnlyIf::Version(version), self.deadline)
            .await
        {
            Ok(_) | Err(EntryError::Conflict { .. }) => Ok(()),
            // The caller has written nothing of its own.
            Err(EntryError::OutcomeUnknown(_)) => Err(EntryError::Unavailable),
            Err(error) => Err(error),
        }
    }

    async fn record(&self, id: &[u8]) -> Result<Option<(u64, Record)>, EntryError> {
        let domain = self.domain(RECORDS)?;
        let Some(found) = self.entries.get(&domain, id, self.deadline).await? else {
            return Ok(None);
        };
        // An unreadable record was written by a newer node, which will finish it.
        let record = Record::decode(&found.value).ok_or(EntryError::Unavailable)?;
        Ok(Some((found.version, record)))
    }

    /// Changes a pending transaction record that still has the expected version. Returns its new version,
    /// or `None` if another decision came first.
    pub(super) async fn decide(
        &self,
        id: &Id,
        version: u64,
        record: Record,
        state: State,
    ) -> Result<Option<u64>, EntryError> {
        let domain = self.domain(RECORDS)?;
        let mut options = EntryOptions::kept(None);
        options.only_if = OnlyIf::Version(version);
        let value = Record { state, ..record }.encode();
        let put = self.entries.put(&domain, id, value, options, self.deadline);
        match put.await {
            Ok(version) => Ok(Some(version)),
            Err(EntryError::Conflict { .. }) => Ok(None),
            // The reader that aborts has not written anything of its own.
            Err(EntryError::OutcomeUnknown(_)) if state == State::Aborted => Ok(None),
            Err(error) => Err(error),
        }
    }

    /// Releases locks, and adds the new entries to `written`. Returns false if another caller had already released one of them.
    pub(super) async fn release(
        &self,
        locks: Vec<Release>,
        written: &mut Written,
    ) -> Result<bool, EntryError> {
        let call = |(name, version, content): Release| {
            (name, self.write(content, OnlyIf::Version(version)))
        };
        let results = self.each(locks.iter().cloned().map(call).collect()).await;
        let mut is_first = true;
        for ((name, _, content), result) in locks.into_iter().zip(results) {
            match result {
                Ok(EntryReply::Written(version)) => written.extend(content.map(|content| {
                    let length = content.bytes.len();
                    (
                        name,
                        Old {
                            version,
                            content,
                            length,
                        },
                    )
                })),
                Ok(_) => {}
                Err(EntryError::Conflict { .. }) => is_first = false,
                Err(error) => return Err(error),
            }
        }
        Ok(is_first)
    }

    /// Reads keys, and releases a transaction's locks on them. Returns whether it released one on each.
    pub(super) async fn release_found(
        &self,
        id: &Id,
        names: &[Name],
        state: State,
    ) -> Result<bool, EntryError> {
        let mut is_first = true;
        for names in names.chunks(READ_KEYS_MAX) {
            let mut locks = Vec::new();
            for (name, found) in names.iter().zip(self.peek(names).await?) {
                let lock = found.and_then(|it| Some((it.version, Lock::of(&it.value)?)));
                let lock = lock.filter(|it| it.1.id == *id);
                locks.extend(
                    lock.map(|(version, lock)| (name.clone(), version, lock.into_content(state))),
                );
            }
            is_first &= locks.len() == names.len();
            is_first &= self.release(locks, &mut Written::new()).await?;
        }
        Ok(is_first)
    }

    /// Deletes the parts that lost in a decided transaction: those of the old values, or of the new ones.
    pub(super) async fn discard_unused(&self, record: &Record) -> Result<(), EntryError> {
        for (_, [old, new]) in &record.keys {
            if let Some(unused) = if record.state == State::Committed {
                old
            } else {
                new
            } {
                self.discard(*unused).await?;
            }
        }
        Ok(())
    }

    /// Removes the record of a transaction that holds no lock any more, and then its lists.
    pub(super) async fn remove_record(
        &self,
        id: &Id,
        version: u64,
        record: &Record,
    ) -> Result<(), EntryError> {
        // If a reader has aborted the transaction meanwhile, the sweep needs the lists.
        if self.expire(id, version).await? && record.listed_keys().is_some() {
            let mut index = 0;
            while self.remove_list(list_name(id, index)).await? {
                index += 1;
            }
        }
        Ok(())
    }

    async fn remove_list(&self, name: Name) -> Result<bool, EntryError> {
        match *self.versions(std::slice::from_ref(&name)).await? {
            [Some(version)] if is_present(Some(version)) => self.expire(&name.1, version).await,
            _ => Ok(false),
        }
    }

    /// Lets a record of this version expire, since a deletion would wait for the disks. Returns whether it had the version.
    async fn expire(&self, name: &[u8], version: u64) -> Result<bool, EntryError> {
        let entries = self.entries.with_ack(EntryAck::All);
        let domain = self.domain(RECORDS)?;
        match entries
            .touch(
                &domain,
                name,
                Some(1),
                OnlyIf::Version(version),
                self.deadline,
            )
            .await
        {
            Ok(_) => Ok(true),
            Err(EntryError::Conflict { .. }) => Ok(false),
            Err(error) => Err(error),
        }
    }

    /// Deletes the parts of a value that no key has any more.
    pub(crate) async fn discard(&self, parts: Parts) -> Result<(), EntryError> {
        let delete = |name, only_if| (name, EntryCall::Delete { only_if });
        let calls = parts.names().map(|it| delete(it, OnlyIf::Always)).collect();
        let mut guarded = Vec::new();
        for (name, result) in parts.names().zip(self.each(calls).await) {
            match result {
                // A part can begin with the guard mark.
                Err(EntryError::Conflict { version: Some(it) }) => {
                    guarded.push(delete(name, OnlyIf::Version(it)))
                }
                other => drop(other?),
            }
        }
        self.each(guarded)
            .await
            .into_iter()
            .try_for_each(|it| it.map(drop))
    }

    async fn sweep(&self) -> Result<(), EntryError> {
        let domain = self.domain(RECORDS)?;
        let mut cursor = 0;
        loop {
            let scope = (&domain, EntrySlots::All);
            let page = self
                .entries
                .scan(scope, cursor, SWEEP_RECORDS_MAX, self.deadline);
            let (next, ids): (u64, Vec<Bytes>) = page.await?;
            for id in ids {
                match id.split_first_chunk::<{ size_of::<Id>() }>() {
                    Some((id, [])) => self.end_if_abandoned(id).await?,
                    Some((own, _)) if self.record(own).await?.is_none() => {
                        _ = self.remove_list((RECORDS, id.clone())).await?
                    }
                    _ => {}
                }
            }
            cursor = next;
            if cursor == 0 {
                return Ok(());
            }
        }
    }

    async fn end_if_abandoned(&self, id: &Id) -> Result<(), EntryError> {
        let Some((mut version, mut record)) = self.record(id).await? else {
            return Ok(());
        };
        let has_lists = record.listed_keys().is_some();
        if self.now_ms().saturating_sub(record.began) < ABANDONED_MS * if has_lists { 4 } else { 1 }
        {
            return Ok(());
        }
        if record.state == State::Pending {
            record.state = State::Aborted;
            match self
                .decide(id, version, record.clone(), record.state)
                .await?
            {
                Some(decided) => version = decided,
                None => return Ok(()),
            }
        }
        self.end(id, &record).await?;
        let mut index = 0;
        while has_lists && let Some((_, list)) = self.record(&list_name(id, index).1).await? {
            self.end(
                id,
                &Record {
                    state: record.state,
                    ..list
                },
            )
            .await?;
            index += 1;
        }
        self.remove_record(id, version, &record).await
    }

    /// Releases the keys of a decided transaction's record or list.
    async fn end(&self, id: &Id, record: &Record) -> Result<(), EntryError> {
        let names = Vec::from_iter(record.keys.iter().map(|key| key.0.clone()));
        self.release_found(id, &names, record.state).await?;
        self.discard_unused(record).await
    }
}

/// Ends the transactions that stopped nodes abandoned, for all services. Failures are left for the next call.
pub(crate) async fn sweep(state: &KvState) {
    for service in state.cluster.services().names() {
        let entries = state
            .cluster
            .entries()
            .with_ack(state.durable_ack(&service));
        let deadline = state.clock.deadline(state.settings.limits.request_timeout);
        let store = Store::new(state, &entries, &service, deadline);
        if let Err(error) = store.sweep().await {
            tracing::debug!(%error, service, "abandoned transactions were not ended");
        }
    }
}
