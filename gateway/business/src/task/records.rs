//! The storage layer of tasks: non-evictable cluster entries, updated by compare-and-set, with large values split into chunks.
//!
//! Each service's records use a salt that no caller can send, so the entry API cannot reach them. Clearing a service's cache
//! invalidates them along with the service's other data.

use std::time::Duration;

use bytes::{Bytes, BytesMut};
use futures::future::try_join_all;
use serde::Serialize;
use serde::de::DeserializeOwned;
use tokio::sync::Mutex;
use ultrakv_actors::clock::{Clock, Deadline};
use ultrakv_actors::{Domain, RequestError};
use ultrakv_cluster::{ClusterHandle, EntryAck, EntryError, EntryOptions, OnlyIf};
use xxhash_rust::xxh3::xxh3_64;

use super::KEPT_FOR;
use super::card::Payload;
use super::error::TaskError;

/// Most bytes of one parcel: the longest document of 1 MiB as any format, with room.
pub const PARCEL_BYTES_MAX: usize = 8 << 20;
/// Bytes of one piece: two of them fit one message between replicas.
const PIECE_BYTES_MAX: usize = 512 << 10;
/// Text up to this size stays within its card.
const TEXT_BYTES_MAX: usize = 16 << 10;
/// How often a change is tried anew because somebody else was faster.
const CONFLICTS_MAX: u32 = 64;
/// The longest wait between two of these tries.
const CONFLICT_WAIT_MS_MAX: u64 = 32;
/// Changes of one record that this node makes one after the other instead of against each other; records share these locks.
const LOCKS: usize = 32;

/// What an update decides after reading the current value.
pub(crate) enum Decision<T, R> {
    /// Write this, and answer that once it is written.
    Write(T, R),
    /// Leave it as it is.
    Leave(R),
}

/// Identifies one record of a service.
#[derive(Clone, Copy, Debug)]
pub(crate) struct RecordRef<'a> {
    pub(crate) service: &'a str,
    pub(crate) name: &'a str,
    /// How long it is kept after each write; none for ever.
    pub(crate) ttl_ms: Option<u64>,
}

impl<'a> RecordRef<'a> {
    /// Where something of one task lies, kept for as long as tasks are.
    pub(crate) fn of(service: &'a str, name: &'a str) -> Self {
        Self {
            service,
            name,
            ttl_ms: u64::try_from(KEPT_FOR.as_millis()).ok(),
        }
    }
}

/// The records of all services.
pub(crate) struct Records {
    cluster: ClusterHandle,
    /// Tells the records of one store from those of another.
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

    #[cfg(test)]
    pub(crate) const fn cluster(&self) -> &ClusterHandle {
        &self.cluster
    }

    /// Every service that the cluster knows.
    pub(crate) fn services(&self) -> Vec<String> {
        self.cluster.services()
    }

    fn domain(&self, service: &str) -> Result<Domain, TaskError> {
        // Headers cannot carry the first character, and the second part keeps services of one share group apart.
        let salt = format!("\u{0}{}/{service}", self.store);
        Ok(self.cluster.domain(service, Some(&salt))?)
    }

    /// A record.
    pub(crate) async fn read<T: DeserializeOwned>(
        &self,
        place: RecordRef<'_>,
        deadline: Deadline,
    ) -> Result<Option<T>, TaskError> {
        let domain = self.domain(place.service)?;
        let found = self
            .cluster
            .entry_get(&domain, place.name.as_bytes(), deadline);
        found.await?.map(|found| parse(&found.value)).transpose()
    }

    /// Changes a record. `turn` sees what is there and may be asked again when somebody else was faster, or when nobody knows whether
    /// its change was written: it must come to the same when it finds its own work done.
    pub(crate) async fn change<T: DeserializeOwned + Serialize, R>(
        &self,
        place: RecordRef<'_>,
        deadline: Deadline,
        mut turn: impl FnMut(Option<T>) -> Decision<T, R>,
    ) -> Result<R, TaskError> {
        let _alone = match self.lock(place) {
            Some(lock) => {
                let left = self.clock.remaining(deadline);
                let turn = tokio::time::timeout(left, lock.lock()).await;
                Some(turn.map_err(|_| EntryError::Request(RequestError::Deadline))?)
            }
            None => None,
        };
        let ack = self.cluster.strongest_entry_ack();
        let (entries, mut is_in_doubt) = (self.cluster.entries(ack), false);
        for conflict in 0..CONFLICTS_MAX {
            let domain = self.domain(place.service)?;
            let name = place.name.as_bytes();
            let found = self.cluster.entry_get(&domain, name, deadline).await?;
            let (before, only_if) = match &found {
                Some(found) => (Some(parse(&found.value)?), OnlyIf::Version(found.version)),
                None => (None, OnlyIf::Absent),
            };
            let (after, answer) = match turn(before) {
                Decision::Write(after, answer) => (after, answer),
                Decision::Leave(answer) => {
                    // The change that was in doubt may be what was found, and not be on disk yet.
                    if let Some(found) = found.filter(|_| is_in_doubt && ack == EntryAck::Disk) {
                        let touch = entries.touch(&domain, name, found.ttl_ms, only_if, deadline);
                        match touch.await {
                            Err(EntryError::Conflict { .. }) => continue,
                            touched => touched?,
                        };
                    }
                    return Ok(answer);
                }
            };
            let value = serde_json::to_vec(&after).map_err(|_| TaskError::Unreadable)?;
            let options = EntryOptions {
                only_if,
                ..EntryOptions::kept(place.ttl_ms)
            };
            let put = entries.put(&domain, name, value.into(), options, deadline);
            let put = put.await;
            is_in_doubt |= matches!(put, Err(EntryError::OutcomeUnknown(_)));
            match put {
                Ok(_version) => return Ok(answer),
                // Somebody was faster, or it may be written: what is there now tells.
                Err(
                    EntryError::Conflict { .. }
                    | EntryError::OutcomeUnknown(_)
                    | EntryError::DomainPurged,
                ) => self.step_back(place, conflict).await,
                Err(error) => return Err(error.into()),
            }
        }
        Err(TaskError::Contended)
    }

    /// Deletes a record, whatever is there.
    pub(crate) async fn delete(
        &self,
        place: RecordRef<'_>,
        deadline: Deadline,
    ) -> Result<(), TaskError> {
        let domain = self.domain(place.service)?;
        let name = place.name.as_bytes();
        let delete = self
            .cluster
            .entry_delete(&domain, name, OnlyIf::Always, deadline);
        delete.await?;
        Ok(())
    }

    /// Keeps bytes under a stem that nobody used before.
    pub(crate) async fn pack(
        &self,
        place: RecordRef<'_>,
        bytes: Bytes,
        deadline: Deadline,
    ) -> Result<Payload, TaskError> {
        if bytes.len() > PARCEL_BYTES_MAX {
            return Err(TaskError::TooLarge);
        }
        if bytes.len() <= TEXT_BYTES_MAX
            && let Ok(text) = std::str::from_utf8(&bytes)
        {
            return Ok(Payload::Text(text.to_owned()));
        }
        let domain = self.domain(place.service)?;
        let pieces = (0..bytes.len()).step_by(PIECE_BYTES_MAX);
        let pieces: Vec<Bytes> = pieces
            .map(|from| bytes.slice(from..bytes.len().min(from + PIECE_BYTES_MAX)))
            .collect();
        let entries = self.cluster.entries(self.cluster.strongest_entry_ack());
        for (index, piece) in pieces.iter().enumerate() {
            let name = piece_name(place.name, index);
            let options = EntryOptions::kept(place.ttl_ms);
            loop {
                let put = entries.put(&domain, name.as_bytes(), piece.clone(), options, deadline);
                match put.await {
                    Ok(_version) => break,
                    // Nobody else writes under this name, and the same bytes may be written twice.
                    Err(EntryError::OutcomeUnknown(_))
                        if !self.clock.remaining(deadline).is_zero() =>
                    {
                        self.step_back(place, 0).await;
                    }
                    Err(error) => return Err(error.into()),
                }
            }
        }
        Ok(Payload::Pieces {
            stem: place.name.to_owned(),
            count: u32::try_from(pieces.len()).unwrap_or(u32::MAX),
            bytes: u64::try_from(bytes.len()).unwrap_or(u64::MAX),
        })
    }

    /// The bytes of a parcel.
    pub(crate) async fn unpack(
        &self,
        service: &str,
        parcel: &Payload,
        deadline: Deadline,
    ) -> Result<Bytes, TaskError> {
        let (stem, count, bytes) = match parcel {
            Payload::Text(text) => return Ok(Bytes::copy_from_slice(text.as_bytes())),
            Payload::Pieces { stem, count, bytes } => (stem, *count, *bytes),
        };
        let domain = self.domain(service)?;
        let pieces = (0..usize::try_from(count).unwrap_or(0)).map(|index| {
            let name = piece_name(stem, index);
            async move {
                self.cluster
                    .entry_get(&domain, name.as_bytes(), deadline)
                    .await
            }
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

    /// Deletes the pieces of a parcel; what cannot be deleted now ends by its time.
    pub(crate) async fn discard(&self, service: &str, parcel: &Payload, deadline: Deadline) {
        let Payload::Pieces { stem, count, .. } = parcel else {
            return;
        };
        for index in 0..usize::try_from(*count).unwrap_or(0) {
            let name = piece_name(stem, index);
            if let Err(error) = self.delete(RecordRef::of(service, &name), deadline).await {
                tracing::debug!(
                    code = error.code(),
                    "could not delete a chunk of a task's data; it stays until it expires"
                );
                return;
            }
        }
    }

    fn lock(&self, place: RecordRef<'_>) -> Option<&Mutex<()>> {
        let hash = xxh3_64(place.name.as_bytes()) ^ xxh3_64(place.service.as_bytes());
        let locks = u64::try_from(self.locks.len()).ok()?;
        self.locks.get(usize::try_from(hash % locks).ok()?)
    }

    /// Waits a little, each node for another time, so that the same ones do not meet again.
    async fn step_back(&self, place: RecordRef<'_>, conflict: u32) {
        let most = (1_u64 << conflict.min(5)).min(CONFLICT_WAIT_MS_MAX);
        let instant = self.clock.boot_us().to_le_bytes();
        let chance = xxh3_64(&instant) ^ xxh3_64(place.name.as_bytes());
        tokio::time::sleep(Duration::from_millis(chance % (most + 1))).await;
    }
}

fn piece_name(stem: &str, index: usize) -> String {
    format!("{stem}/{index}")
}

fn parse<T: DeserializeOwned>(value: &[u8]) -> Result<T, TaskError> {
    serde_json::from_slice(value).map_err(|error| {
        tracing::error!(%error, "a record of the task store cannot be read");
        TaskError::Unreadable
    })
}
