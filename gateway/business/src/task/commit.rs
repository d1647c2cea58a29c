//! Updates that span several records of a task, ordered so that a node crash at any point leaves nothing behind.

use std::time::Duration;

use bytes::Bytes;
use ultrakv_actors::RequestError;
use ultrakv_actors::clock::{Clock, Deadline};
use ultrakv_base::to_millis;
use ultrakv_cluster::{EntryError, Incarnation};

use super::ended::Ended;
use super::error::TaskError;
use super::id::TaskId;
use super::index::TaskIndex;
use super::records::{Decision, RecordRef};
use super::task_record::{FileRecord, Payload, TaskRecord};
use super::work::TaskOutput;
use super::{Tasks, ended, index, log};

/// How long the write of an attempt's outcome or state is retried while the store is unavailable.
const RETRY_FOR: Duration = Duration::from_secs(60);
/// The timeout of each try to write a task's outcome or state.
const TRY_TIMEOUT: Duration = Duration::from_secs(5);
/// The pause between tries to write a task's outcome or state.
const RETRY_PAUSE: Duration = Duration::from_millis(500);

/// Counter: tasks that ended. Labels: `kind` (the kind of work) and `status` (the final task status).
const ENDED: &str = "ultrakv_tasks_ended_total";

impl Tasks {
    pub(super) async fn put_new(
        &self,
        service: &str,
        record: &TaskRecord,
        deadline: Deadline,
    ) -> Result<(), TaskError> {
        let name = record_name(record.id);
        let key = RecordRef::of(service, &name);
        let put = self
            .inner
            .records
            .change_task(key, deadline, |found: Option<TaskRecord>| match found {
                None => Decision::Write(record.clone(), ()),
                Some(_) => Decision::Leave(()),
            });
        put.await
    }

    /// Updates a task record. `update` returns whether there is anything to write.
    pub(super) async fn change_record(
        &self,
        service: &str,
        id: TaskId,
        deadline: Deadline,
        mut update: impl FnMut(&mut TaskRecord) -> Result<bool, TaskError>,
    ) -> Result<TaskRecord, TaskError> {
        let name = record_name(id);
        let key = RecordRef::of(service, &name);
        let changed = self
            .inner
            .records
            .change_task(key, deadline, |found: Option<TaskRecord>| {
                let Some(mut record) = found else {
                    return Decision::Leave(Err(TaskError::Missing));
                };
                match update(&mut record) {
                    Ok(true) => Decision::Write(record.clone(), Ok(record)),
                    Ok(false) => Decision::Leave(Ok(record)),
                    Err(error) => Decision::Leave(Err(error)),
                }
            });
        changed.await?
    }

    /// Finalizes an ended task: deletes an input that is no longer needed, adds it to the ended list, notifies the listener, and removes
    /// it from the index. Idempotent.
    pub(super) async fn finalize(
        &self,
        service: &str,
        record: &TaskRecord,
        deadline: Deadline,
    ) -> Result<(), TaskError> {
        let name = record_name(record.id);
        let key = RecordRef::of(service, &name);
        let trimmed = self
            .inner
            .records
            .change_task(key, deadline, |found: Option<TaskRecord>| {
                let Some(mut record) = found.filter(|it| !it.needs_input()) else {
                    return Decision::Leave(None);
                };
                let input = std::mem::replace(&mut record.input, Payload::Text(String::new()));
                Decision::Write(record, Some(input))
            });
        if let Some(input) = trimmed.await? {
            self.inner.records.discard(service, &input, deadline).await;
        }
        self.list_ended(service, record, deadline).await?;
        if let Some(listener) = &self.inner.listener {
            listener.ended(service, record, deadline).await?;
        }
        self.remove_from_index(service, record.id, deadline).await
    }

    /// Adds an ended task to the ended list, and moves out the oldest if that is full.
    pub(super) async fn list_ended(
        &self,
        service: &str,
        record: &TaskRecord,
        deadline: Deadline,
    ) -> Result<(), TaskError> {
        let bytes_max = self.inner.ended_bytes_max;
        let records = &self.inner.records;
        let mut added = None;
        let listed = records.change(ended(service), deadline, |found: Option<Ended>| {
            let mut ended = found.unwrap_or_default();
            if !ended.add(record) {
                return Decision::Leave(());
            }
            added = Some(ended.overflow(bytes_max));
            Decision::Write(ended, ())
        });
        let listed = listed.await;
        // Even if the write's outcome is unknown, because a retry may find the task listed.
        if added.is_some() {
            log::ended(service, record);
        }
        listed?;
        let Some(overflow) = added else {
            // It was listed before, and counted then.
            return Ok(());
        };
        let labels = [
            ("kind", record.kind.clone()),
            ("status", record.status.name().to_owned()),
        ];
        metrics::counter!(ENDED, &labels).increment(1);
        if let Err(error) = self.move_out(service, &overflow, deadline).await {
            tracing::debug!(
                code = error.code(),
                "the ended list stays too long until the next task ends"
            );
        }
        Ok(())
    }

    /// Removes a task from the index.
    pub(super) async fn remove_from_index(
        &self,
        service: &str,
        id: TaskId,
        deadline: Deadline,
    ) -> Result<(), TaskError> {
        let records = &self.inner.records;
        let removed = records.change(index(service), deadline, |found: Option<TaskIndex>| {
            let mut index = found.unwrap_or_default();
            if index.remove(id) {
                Decision::Write(index, ())
            } else {
                Decision::Leave(())
            }
        });
        removed.await
    }

    /// Removes tasks from the service's list of ended tasks.
    pub(super) async fn forget(
        &self,
        service: &str,
        ids: &[TaskId],
        deadline: Deadline,
    ) -> Result<(), TaskError> {
        let records = &self.inner.records;
        let forgotten = records.change(ended(service), deadline, |found: Option<Ended>| {
            let mut ended = found.unwrap_or_default();
            if ended.forget(ids) {
                Decision::Write(ended, ())
            } else {
                Decision::Leave(())
            }
        });
        forgotten.await
    }

    /// Deletes a task's payloads, and then its record, so that a repeated call finds what is left.
    pub(super) async fn erase(
        &self,
        service: &str,
        record: &TaskRecord,
        deadline: Deadline,
    ) -> Result<(), TaskError> {
        let records = &self.inner.records;
        let pieces = record.payloads().flat_map(Payload::piece_names);
        let names = Vec::from_iter(pieces.chain([record_name(record.id)]));
        for name in &names {
            let entry = RecordRef::of(service, name);
            records.delete(entry, deadline).await?;
        }
        Ok(())
    }

    /// Erases a task that could not be opened.
    pub(super) async fn withdraw(&self, service: &str, record: &TaskRecord, deadline: Deadline) {
        if let Err(error) = self.erase(service, record, deadline).await {
            tracing::debug!(code = error.code(), "could not delete a refused task");
        }
    }

    /// Stores bytes as a payload of a task, under a unique key prefix.
    pub(super) async fn pack(
        &self,
        service: &str,
        record: &TaskRecord,
        bytes: Bytes,
        deadline: Deadline,
    ) -> Result<Payload, TaskError> {
        let stem = format!("{}/{}", record.id, TaskId::draw());
        let key = RecordRef::of(service, &stem);
        self.inner.records.pack(key, record, bytes, deadline).await
    }

    pub(super) async fn pack_files(
        &self,
        service: &str,
        record: &TaskRecord,
        output: &TaskOutput,
        deadline: Deadline,
    ) -> Result<Vec<FileRecord>, TaskError> {
        let mut packed = Vec::with_capacity(output.files.len());
        for (index, file) in output.files.iter().enumerate() {
            let payload = if Self::is_renderable(record, output, index) {
                let bytes = file
                    .bytes
                    .len()
                    .try_into()
                    .map_err(|_| TaskError::TooLarge)?;
                Payload::Rendered {
                    task: record.id,
                    bytes,
                }
            } else {
                self.pack(service, record, file.bytes.clone(), deadline)
                    .await?
            };
            packed.push(FileRecord {
                name: file.name.clone(),
                media_type: file.media_type.clone(),
                payload,
            });
        }
        Ok(packed)
    }

    /// Saves a checkpoint, and returns whether this attempt still owns the task.
    pub(super) async fn save(
        &self,
        service: &str,
        owned: &TaskRecord,
        state: Bytes,
        progress: f64,
        deadline: Deadline,
    ) -> Result<bool, TaskError> {
        let payload = self.pack(service, owned, state, deadline).await?;
        let saved = self.change_owned(service, owned, deadline, |record| {
            record.progress = record.progress.max(progress);
            record.saved.replace(payload.clone())
        });
        let former = saved.await?;
        if let Some(Some(former)) = &former
            && *former != payload
        {
            self.inner.records.discard(service, former, deadline).await;
        }
        Ok(former.is_some())
    }

    /// Updates a task record that this attempt owns; `None` if it no longer does.
    pub(super) async fn change_owned<R>(
        &self,
        service: &str,
        owned: &TaskRecord,
        deadline: Deadline,
        mut update: impl FnMut(&mut TaskRecord) -> R,
    ) -> Result<Option<R>, TaskError> {
        let mut result = None;
        let changed = self.change_record(service, owned.id, deadline, |record| {
            let is_owned = (record.attempt, record.runner) == (owned.attempt, owned.runner);
            result = (is_owned && !record.status.has_ended()).then(|| update(record));
            Ok(result.is_some())
        });
        match changed.await {
            Ok(_) => Ok(result),
            Err(TaskError::Missing) => Ok(None),
            Err(error) => Err(error),
        }
    }

    /// Releases a runner's claim on one task, or on all of its tasks.
    pub(super) async fn release(
        &self,
        service: &str,
        me: Incarnation,
        only: Option<TaskId>,
        deadline: Deadline,
    ) -> Result<(), TaskError> {
        let records = &self.inner.records;
        let released = records.change(index(service), deadline, |found: Option<TaskIndex>| {
            let Some(mut index) = found else {
                return Decision::Leave(());
            };
            index.release(me, only);
            Decision::Write(index, ())
        });
        released.await
    }

    /// Releases the claim on a task, and defers it by `pause`.
    pub(super) async fn defer(
        &self,
        service: &str,
        me: Incarnation,
        id: TaskId,
        pause: Duration,
        deadline: Deadline,
    ) -> Result<(), TaskError> {
        let pause_ms = to_millis(pause);
        let records = &self.inner.records;
        let defer = records.change(index(service), deadline, |found: Option<TaskIndex>| {
            let Some(mut index) = found else {
                return Decision::Leave(());
            };
            index.defer(me, id, pause_ms);
            Decision::Write(index, ())
        });
        defer.await
    }

    /// Returns a new retry budget for a background write.
    pub(super) fn retry_budget(&self) -> RetryBudget<'_> {
        let clock = &self.inner.clock;
        RetryBudget {
            clock,
            give_up: clock.deadline(RETRY_FOR),
        }
    }
}

/// Limits how long a write is retried while the store is unavailable.
pub(super) struct RetryBudget<'a> {
    clock: &'a Clock,
    give_up: Deadline,
}

impl RetryBudget<'_> {
    /// Returns the deadline of the next try.
    pub(super) fn deadline(&self) -> Deadline {
        self.clock.deadline(TRY_TIMEOUT)
    }

    /// Returns the outcome if it is final. After a transient error within the budget, pauses and returns `None`.
    pub(super) async fn final_outcome<T: Send>(
        &self,
        outcome: Result<T, TaskError>,
    ) -> Option<Result<T, TaskError>> {
        if outcome.as_ref().is_err_and(is_transient) && !self.give_up.passed(self.clock.now()) {
            tokio::time::sleep(RETRY_PAUSE).await;
            return None;
        }
        Some(outcome)
    }
}

/// Retries an operation while the store is unavailable, for a minute at most.
macro_rules! insist {
    ($tasks:expr, $deadline:ident => $offer:expr) => {{
        let retry_budget = $tasks.retry_budget();
        loop {
            let $deadline = retry_budget.deadline();
            if let Some(outcome) = retry_budget.final_outcome($offer.await).await {
                break outcome;
            }
        }
    }};
}
pub(super) use insist;

/// Whether an error is transient.
const fn is_transient(error: &TaskError) -> bool {
    matches!(
        error,
        TaskError::Contended
            | TaskError::Entry(
                EntryError::Unavailable
                    | EntryError::OutcomeUnknown(_)
                    | EntryError::DomainPurged
                    | EntryError::Request(RequestError::Busy | RequestError::Deadline)
            )
    )
}

/// The name of a task's record is this and its id.
pub(super) const RECORD_PREFIX: &str = "card/";

pub(super) fn record_name(id: TaskId) -> String {
    format!("{RECORD_PREFIX}{id}")
}
