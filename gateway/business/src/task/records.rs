//! The storage layer of tasks: non-evictable cluster entries, updated by compare-and-set, with large values split into chunks.
//!
//! Each service's records use a salt that no caller can send, so the entry API cannot reach them. Purging a service
//! invalidates them along with the service's other data.

use std::time::Duration;

use bytes::{Bytes, BytesMut};
use futures::future::try_join_all;
use serde::Serialize;
use serde::de::DeserializeOwned;
use tokio::sync::Mutex;
use ultrakv_actors::clock::{Clock, Deadline};
use ultrakv_actors::{Domain, RequestError};
use ultrakv_base::to_u64;
use ultrakv_cluster::{ClusterHandle, EntryAck, EntryError, EntryOptions, OnlyIf};
use xxhash_rust::xxh3::xxh3_64;

use super::error::TaskError;
use super::task_record::{Payload, TaskRecord};

/// The maximum size of one payload: the longest document of 1 MiB in any format, with a margin.
pub const PAYLOAD_BYTES_MAX: usize = 8 << 20;
/// The size of the chunks into which a large payload is split; two chunks fit in one message between replicas.
const PIECE_BYTES_MAX: usize = 512 << 10;
/// Text up to this size is stored inline in the task record.
const TEXT_BYTES_MAX: usize = 16 << 10;
/// The maximum number of tries of an update that conflicts with others.
const CONFLICTS_MAX: u32 = 64;
/// The longest wait between two tries of a conflicting update.
const CONFLICT_WAIT_MS_MAX: u64 = 32;
/// The number of striped locks, which serialize this node's updates of a record so that they do not conflict.
const LOCKS: usize = 32;

/// What an update decides after reading the current value.
pub(crate) enum Decision<T, R> {
    /// Write the value, and then return the result.
    Write(T, R),
    /// Leave the value unchanged, and return the result.
    Leave(R),
}

/// Identifies one record of a service.
#[derive(Clone, Copy, Debug)]
pub(crate) struct RecordRef<'a> {
    pub(crate) service: &'a str,
    pub(crate) name: &'a str,
    /// The record's TTL in milliseconds, counted from each write; `None` if it never expires.
    pub(crate) ttl_ms: Option<u64>,
}

impl<'a> RecordRef<'a> {
    /// Refers to a record of one task. Its TTL is that task's retention, which [`Records::change_task`] and [`Records::pack`] apply.
    pub(crate) fn of(service: &'a str, name: &'a str) -> Self {
        Self {
            service,
            name,
            ttl_ms: None,
        }
    }
}

/// The storage layer for the task records of all services.
pub(crate) struct Records {
    cluster: ClusterHandle,
    /// The store's name, which separates its records from those of other stores.
    store: &'static str,
    clock: Clock,
    locks: Vec<Mutex<()>>,
}

impl Records {
    pub(crate) fn new(cluster: ClusterHandle, store: &'static str, clock: Clock) -> Self {
        let locks = (0..LOCKS).map(|_| Mutex::new(())).collect();
        Self {
            cluster,
            store,
            clock,
            locks,
        }
    }

    pub(crate) const fn cluster(&self) -> &ClusterHandle {
        &self.cluster
    }

    /// Every service that the cluster knows.
    pub(crate) fn services(&self) -> Vec<String> {
        self.cluster.services().names()
    }

    pub(super) fn domain(&self, service: &str) -> Result<Domain, TaskError> {
        // Headers cannot carry the first character, and the second part keeps services of one share group apart.
        let salt = format!("\u{0}{}/{service}", self.store);
        Ok(self.cluster.services().domain(service, Some(&salt))?)
    }

    /// Reads a record.
    pub(crate) async fn read<T: DeserializeOwned>(
        &self,
        record: RecordRef<'_>,
        deadline: Deadline,
    ) -> Result<Option<T>, TaskError> {
        let domain = self.domain(record.service)?;
        let found = self
            .cluster
            .entries()
            .get(&domain, record.name.as_bytes(), deadline);
        found.await?.map(|found| parse(&found.value)).transpose()
    }

    /// Updates a record by compare-and-set. `decide` receives the current value. It is called again after a conflict or a write of
    /// unknown outcome, so it must give the same result when it finds its own write.
    pub(crate) async fn change<T: DeserializeOwned + Serialize, R>(
        &self,
        record: RecordRef<'_>,
        deadline: Deadline,
        decide: impl FnMut(Option<T>) -> Decision<T, R>,
    ) -> Result<R, TaskError> {
        self.change_with_ttl(record, |_| record.ttl_ms, deadline, decide)
            .await
    }

    /// As [`Self::change`], for the record of a task, which lasts for the retention that it names.
    pub(crate) async fn change_task<R>(
        &self,
        record: RecordRef<'_>,
        deadline: Deadline,
        decide: impl FnMut(Option<TaskRecord>) -> Decision<TaskRecord, R>,
    ) -> Result<R, TaskError> {
        self.change_with_ttl(record, TaskRecord::retention_ms, deadline, decide)
            .await
    }

    async fn change_with_ttl<T: DeserializeOwned + Serialize, R>(
        &self,
        record: RecordRef<'_>,
        ttl_ms: impl Fn(&T) -> Option<u64>,
        deadline: Deadline,
        mut decide: impl FnMut(Option<T>) -> Decision<T, R>,
    ) -> Result<R, TaskError> {
        let _guard = match self.lock(record) {
            Some(lock) => {
                let left = self.clock.remaining(deadline);
                let decide = tokio::time::timeout(left, lock.lock()).await;
                Some(decide.map_err(|_| EntryError::Request(RequestError::Deadline))?)
            }
            None => None,
        };
        let entries = self.cluster.entries().with_ack(EntryAck::DiskIfWorking);
        let mut is_in_doubt = false;
        for conflict in 0..CONFLICTS_MAX {
            let domain = self.domain(record.service)?;
            let name = record.name.as_bytes();
            let found = self.cluster.entries().get(&domain, name, deadline).await?;
            let (before, only_if) = match &found {
                Some(found) => (Some(parse(&found.value)?), OnlyIf::Version(found.version)),
                None => (None, OnlyIf::Absent),
            };
            let (after, result) = match decide(before) {
                Decision::Write(after, result) => (after, result),
                Decision::Leave(result) => {
                    // The value found may be our write of unknown outcome, which may not be on disk yet.
                    if is_in_doubt && let Some(found) = found {
                        let touch = entries.touch(&domain, name, found.ttl_ms, only_if, deadline);
                        match touch.await {
                            Err(EntryError::Conflict { .. }) => continue,
                            touched => touched?,
                        };
                    }
                    return Ok(result);
                }
            };
            let value = serde_json::to_vec(&after).map_err(|_| TaskError::Unreadable)?;
            let options = EntryOptions {
                only_if,
                ..EntryOptions::kept(ttl_ms(&after))
            };
            let put = entries.put(&domain, name, value.into(), options, deadline);
            let put = put.await;
            is_in_doubt |= matches!(put, Err(EntryError::OutcomeUnknown(_)));
            match put {
                Ok(_version) => return Ok(result),
                // The write conflicted or may have been applied; read the record again to find out.
                Err(
                    EntryError::Conflict { .. }
                    | EntryError::OutcomeUnknown(_)
                    | EntryError::DomainPurged,
                ) => self.back_off(record, conflict).await,
                Err(error) => return Err(error.into()),
            }
        }
        Err(TaskError::Contended)
    }

    /// Deletes a record, whatever is there.
    pub(crate) async fn delete(
        &self,
        record: RecordRef<'_>,
        deadline: Deadline,
    ) -> Result<(), TaskError> {
        let domain = self.domain(record.service)?;
        let name = record.name.as_bytes();
        let delete = self
            .cluster
            .entries()
            .delete(&domain, name, OnlyIf::Always, deadline);
        delete.await?;
        Ok(())
    }

    /// Stores bytes as a payload of a task, under a key prefix that has not been used before.
    pub(crate) async fn pack(
        &self,
        record: RecordRef<'_>,
        task: &TaskRecord,
        bytes: Bytes,
        deadline: Deadline,
    ) -> Result<Payload, TaskError> {
        if bytes.len() > PAYLOAD_BYTES_MAX {
            return Err(TaskError::TooLarge);
        }
        if bytes.len() <= TEXT_BYTES_MAX
            && let Ok(text) = std::str::from_utf8(&bytes)
        {
            return Ok(Payload::Text(text.to_owned()));
        }
        let domain = self.domain(record.service)?;
        let pieces = (0..bytes.len()).step_by(PIECE_BYTES_MAX);
        let pieces: Vec<Bytes> = pieces
            .map(|from| bytes.slice(from..bytes.len().min(from + PIECE_BYTES_MAX)))
            .collect();
        let payload = Payload::Pieces {
            stem: record.name.to_owned(),
            count: u32::try_from(pieces.len()).unwrap_or(u32::MAX),
            bytes: to_u64(bytes.len()),
        };
        let entries = self.cluster.entries().with_ack(EntryAck::DiskIfWorking);
        for (name, piece) in payload.piece_names().iter().zip(&pieces) {
            let options = EntryOptions::kept(task.retention_ms());
            loop {
                let put = entries.put(&domain, name.as_bytes(), piece.clone(), options, deadline);
                match put.await {
                    Ok(_version) => break,
                    // Nothing else writes under this name, so writing the same bytes again is safe.
                    Err(EntryError::OutcomeUnknown(_))
                        if !self.clock.remaining(deadline).is_zero() =>
                    {
                        self.back_off(record, 0).await;
                    }
                    Err(error) => {
                        self.discard(record.service, &payload, deadline).await;
                        return Err(error.into());
                    }
                }
            }
        }
        Ok(payload)
    }

    /// Reads the bytes of a payload.
    pub(crate) async fn unpack(
        &self,
        service: &str,
        payload: &Payload,
        deadline: Deadline,
    ) -> Result<Bytes, TaskError> {
        let bytes = match payload {
            Payload::Text(text) => return Ok(Bytes::copy_from_slice(text.as_bytes())),
            Payload::Pieces { bytes, .. } => *bytes,
            Payload::Rendered { .. } => return Err(TaskError::Unreadable),
        };
        let domain = self.domain(service)?;
        let pieces = payload.piece_names().into_iter().map(|name| async move {
            self.cluster
                .entries()
                .get(&domain, name.as_bytes(), deadline)
                .await
        });
        let mut whole = BytesMut::new();
        for piece in try_join_all(pieces).await? {
            whole.extend_from_slice(&piece.ok_or(TaskError::Unreadable)?.value);
        }
        if u64::try_from(whole.len()).ok() != Some(bytes) {
            return Err(TaskError::Unreadable);
        }
        Ok(whole.freeze())
    }

    /// Deletes the chunks of a payload that no record names, as far as the store is available.
    pub(crate) async fn discard(&self, service: &str, payload: &Payload, deadline: Deadline) {
        for name in payload.piece_names() {
            if let Err(error) = self.delete(RecordRef::of(service, &name), deadline).await {
                tracing::debug!(
                    code = error.code(),
                    "could not delete a chunk of a task's data"
                );
                return;
            }
        }
    }

    /// Gives a record its TTL anew, if it exists.
    pub(super) async fn touch(
        &self,
        record: RecordRef<'_>,
        deadline: Deadline,
    ) -> Result<(), TaskError> {
        let domain = self.domain(record.service)?;
        let name = record.name.as_bytes();
        let entries = self.cluster.entries().with_ack(EntryAck::DiskIfWorking);
        let touch = entries.touch(&domain, name, record.ttl_ms, OnlyIf::Always, deadline);
        match touch.await {
            Ok(_) | Err(EntryError::Conflict { .. }) => Ok(()),
            Err(error) => Err(error.into()),
        }
    }

    fn lock(&self, record: RecordRef<'_>) -> Option<&Mutex<()>> {
        let hash = xxh3_64(record.name.as_bytes()) ^ xxh3_64(record.service.as_bytes());
        let locks = u64::try_from(self.locks.len()).ok()?;
        self.locks.get(usize::try_from(hash % locks).ok()?)
    }

    /// Sleeps for a short random backoff, so that conflicting nodes do not collide again.
    async fn back_off(&self, record: RecordRef<'_>, conflict: u32) {
        let most = (1_u64 << conflict.min(5)).min(CONFLICT_WAIT_MS_MAX);
        let instant = self.clock.boot_us().to_le_bytes();
        let jitter = xxh3_64(&instant) ^ xxh3_64(record.name.as_bytes());
        tokio::time::sleep(Duration::from_millis(jitter % (most + 1))).await;
    }
}

fn parse<T: DeserializeOwned>(value: &[u8]) -> Result<T, TaskError> {
    serde_json::from_slice(value).map_err(|error| {
        tracing::error!(code = "task_unreadable", %error, "a record of the task store cannot be read");
        TaskError::Unreadable
    })
}
