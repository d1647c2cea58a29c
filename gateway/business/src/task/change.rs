//! Operations on a task: create, read, pause, cancel and delete.

use bytes::Bytes;
use serde_json::Value;
use ultrakv_actors::clock::Deadline;

use super::commit::record_name;
use super::error::TaskError;
use super::id::TaskId;
use super::index::{Row, TaskIndex};
use super::records::{Decision, RecordRef};
use super::task_record::{Status, TaskRecord};
use super::work::TaskOutput;
use super::{Tasks, index};

/// A task to be made.
#[derive(Clone, Debug)]
pub struct NewTask {
    /// The task's kind of work, such as `document` or `export`.
    pub kind: &'static str,
    /// The input for the task's work.
    pub input: Bytes,
    /// The metadata that task listings show.
    pub about: Value,
    /// The business area that the task is for; may be empty.
    pub area: String,
    /// The task's priority: 1 goes first, 5 last.
    pub priority: u8,
    /// Whether the task must not be started a second time, and so fails when its node dies.
    pub is_once: bool,
}

impl Tasks {
    /// Creates a task, which a node starts as soon as it has capacity.
    ///
    /// # Errors
    /// [`TaskError::Full`], [`TaskError::TooLarge`], or if the entry store is unavailable.
    pub async fn create(
        &self,
        service: &str,
        new: NewTask,
        deadline: Deadline,
    ) -> Result<TaskRecord, TaskError> {
        let mut task = self.draft(&new);
        task.input = self.pack(service, &task, new.input, deadline).await?;
        let admit_and_open = async {
            // After the input is stored, so that concurrent orders count each other.
            if self.is_kept(new.kind) {
                self.admit(service, 0, deadline).await?;
            }
            self.open(service, &task, deadline).await
        };
        let opened = admit_and_open.await;
        if opened.is_err() {
            self.withdraw(service, &task, deadline).await;
        }
        opened.map(|()| task)
    }

    /// Creates a task with a given id. A repeated call creates no second task, even if the first has ended.
    pub(crate) async fn create_as(
        &self,
        service: &str,
        id: TaskId,
        new: NewTask,
        deadline: Deadline,
    ) -> Result<TaskRecord, TaskError> {
        let mut task = self.draft(&new);
        task.id = id;
        task.input = self.pack(service, &task, new.input, deadline).await?;
        let opened = self.open(service, &task, deadline).await;
        // After any other error, a runner may be working on the task that already had this id.
        if matches!(opened, Err(TaskError::Full)) {
            let stored = self.read_record(service, id, deadline).await?;
            // A task that has ended needs no room in the index, and its record must stay.
            if stored.status.has_ended() {
                self.inner
                    .records
                    .discard(service, &task.input, deadline)
                    .await;
                return Ok(stored);
            }
            self.withdraw(service, &task, deadline).await;
        }
        opened.map(|()| task)
    }

    /// Stores a task record, and adds it to the index.
    async fn open(
        &self,
        service: &str,
        task: &TaskRecord,
        deadline: Deadline,
    ) -> Result<(), TaskError> {
        self.put_new(service, task, deadline).await?;
        let row = Row {
            id: task.id,
            kind: task.kind.clone(),
            area: task.area.clone(),
            priority: task.priority,
            is_paused: false,
            claim: None,
            attempt: 0,
            pause_ms: 0,
        };
        let overflow_max = self.inner.overflow_max;
        let records = &self.inner.records;
        let added = records.change(index(service), deadline, |found: Option<TaskIndex>| {
            let mut index = found.unwrap_or_default();
            match index.add(row.clone(), overflow_max) {
                Ok(()) => Decision::Write(index, true),
                Err(_full) => Decision::Leave(false),
            }
        });
        if !added.await? {
            return Err(TaskError::Full);
        }
        self.changed(service);
        Ok(())
    }

    /// Records work that was done within a request as a completed task, so that it is listed with the others.
    pub async fn record(
        &self,
        service: &str,
        new: NewTask,
        (done, began_ms): (TaskOutput, u64),
        deadline: Deadline,
    ) -> Result<TaskRecord, TaskError> {
        let mut task = self.draft(&new);
        task.files = self.pack_files(service, &task, &done, deadline).await?;
        task.result = done.result;
        task.status = Status::Completed;
        task.progress = 1.0;
        task.created_ms = began_ms;
        task.began_ms = Some(began_ms);
        task.ended_ms = Some(self.now_ms());
        self.put_new(service, &task, deadline).await?;
        self.list_ended(service, &task, deadline).await?;
        Ok(task)
    }

    /// Replaces the output of a completed task, which is then kept as long as a new one.
    pub(crate) async fn edit(
        &self,
        service: &str,
        task: &TaskRecord,
        output: &TaskOutput,
        deadline: Deadline,
    ) -> Result<TaskRecord, TaskError> {
        let edited_ms = Some(self.now_ms());
        let files = self.pack_files(service, task, output, deadline).await?;
        let mut replaced = Vec::new();
        let edited = self.change_record(service, task.id, deadline, |task| {
            // On a retry after an unknown outcome, this call's own write may already be there.
            if task.files != files {
                replaced = std::mem::replace(&mut task.files, files.clone());
            }
            task.result.clone_from(&output.result);
            task.edited_ms = edited_ms;
            Ok(true)
        });
        let edited = edited.await?;
        for file in replaced {
            self.records()
                .discard(service, &file.payload, deadline)
                .await;
        }
        self.archive(service, &edited, deadline).await?;
        Ok(edited)
    }

    /// Reads a task's record.
    ///
    /// # Errors
    /// [`TaskError::Missing`], or if the entry store is unavailable.
    pub async fn read_record(
        &self,
        service: &str,
        id: TaskId,
        deadline: Deadline,
    ) -> Result<TaskRecord, TaskError> {
        let name = record_name(id);
        let found = self
            .inner
            .records
            .read(RecordRef::of(service, &name), deadline);
        found.await?.ok_or(TaskError::Missing)
    }

    /// Cancels a task. Its runner stops within one poll interval.
    ///
    /// # Errors
    /// [`TaskError::Missing`], [`TaskError::Over`], or if the entry store is unavailable.
    pub async fn cancel(
        &self,
        service: &str,
        id: TaskId,
        deadline: Deadline,
    ) -> Result<TaskRecord, TaskError> {
        let now_ms = self.now_ms();
        let mut has_tried = false;
        let cancelled = self.change_record(service, id, deadline, |task| {
            // On a retry after an unknown outcome, this call's own write may already be there.
            if has_tried && task.status == Status::Cancelled && task.ended_ms == Some(now_ms) {
                return Ok(false);
            }
            has_tried = true;
            if task.status.has_ended() {
                return Err(TaskError::Over);
            }
            task.status = Status::Cancelled;
            task.ended_ms = Some(now_ms);
            Ok(true)
        });
        let task = cancelled.await?;
        self.finalize(service, &task, deadline).await?;
        self.changed(service);
        Ok(task)
    }

    /// Deletes a task that has ended, and its files.
    ///
    /// # Errors
    /// [`TaskError::Missing`], or if the entry store is unavailable.
    pub async fn delete(
        &self,
        service: &str,
        id: TaskId,
        deadline: Deadline,
    ) -> Result<TaskRecord, TaskError> {
        let task = self.read_record(service, id, deadline).await?;
        self.forget(service, &[id], deadline).await?;
        self.unarchive(service, &task, deadline).await?;
        self.erase(service, &task, deadline).await?;
        Ok(task)
    }

    /// Pauses a task as soon as possible, until [`Tasks::resume`].
    ///
    /// # Errors
    /// [`TaskError::Missing`], [`TaskError::Over`], [`TaskError::Unpausable`], or if the entry store is unavailable.
    pub async fn pause(
        &self,
        service: &str,
        id: TaskId,
        deadline: Deadline,
    ) -> Result<TaskRecord, TaskError> {
        let task = self.read_record(service, id, deadline).await?;
        if !self.work(&task.kind).is_some_and(|work| work.can_rest()) {
            return Err(TaskError::Unpausable);
        }
        self.set_paused(service, id, true, deadline).await?;
        let paused = self.change_record(service, id, deadline, |task| {
            let is_open = !task.status.has_ended();
            if is_open {
                task.status = Status::Paused;
            }
            Ok(is_open)
        });
        let task = paused.await?;
        self.changed(service);
        Ok(task)
    }

    /// Resumes a paused task, on any node that has capacity.
    ///
    /// # Errors
    /// [`TaskError::Missing`], [`TaskError::Over`], [`TaskError::NotPaused`], or if the entry store is unavailable.
    pub async fn resume(
        &self,
        service: &str,
        id: TaskId,
        deadline: Deadline,
    ) -> Result<TaskRecord, TaskError> {
        let task = self.read_record(service, id, deadline).await?;
        match task.status {
            Status::Paused => {}
            status if status.has_ended() => return Err(TaskError::Over),
            _ => return Err(TaskError::NotPaused),
        }
        let has_claim = self.set_paused(service, id, false, deadline).await?;
        let resumed = self.change_record(service, id, deadline, |task| {
            let is_paused = task.status == Status::Paused;
            if is_paused {
                task.status = if has_claim {
                    Status::Running
                } else {
                    Status::Queued
                };
            }
            Ok(is_paused)
        });
        let task = resumed.await?;
        self.changed(service);
        Ok(task)
    }

    /// Suspends or resumes the starting of a service's tasks; running tasks continue.
    ///
    /// # Errors
    /// If the entry store is unavailable.
    pub(crate) async fn set_halted(
        &self,
        service: &str,
        is_halted: bool,
        deadline: Deadline,
    ) -> Result<(), TaskError> {
        let records = &self.inner.records;
        let set = records.change(index(service), deadline, |found: Option<TaskIndex>| {
            let mut index = found.unwrap_or_default();
            index.set_halted(is_halted);
            Decision::Write(index, ())
        });
        set.await?;
        self.changed(service);
        Ok(())
    }

    /// Whether no further task of a service may begin.
    ///
    /// # Errors
    /// If the entry store is unavailable.
    pub(crate) async fn is_halted(
        &self,
        service: &str,
        deadline: Deadline,
    ) -> Result<bool, TaskError> {
        let found = self
            .inner
            .records
            .read::<TaskIndex>(index(service), deadline);
        Ok(found.await?.is_some_and(|index| index.is_halted()))
    }

    /// Sets a task's paused flag in the index, and returns whether a runner has claimed it.
    async fn set_paused(
        &self,
        service: &str,
        id: TaskId,
        is_paused: bool,
        deadline: Deadline,
    ) -> Result<bool, TaskError> {
        let records = &self.inner.records;
        let marked = records.change(index(service), deadline, |found: Option<TaskIndex>| {
            let mut index = found.unwrap_or_default();
            let has_claim = index.row(id).map(|row| row.claim.is_some());
            if index.set_paused(id, is_paused) {
                Decision::Write(index, has_claim)
            } else {
                Decision::Leave(None)
            }
        });
        marked.await?.ok_or(TaskError::Over)
    }

    fn draft(&self, new: &NewTask) -> TaskRecord {
        let mut task = TaskRecord::new(new.kind, String::new());
        task.about = new.about.clone();
        task.area.clone_from(&new.area);
        task.priority = new.priority.clamp(1, 5);
        task.is_once = new.is_once;
        task.created_ms = self.now_ms();
        task.retention_s = self.inner.retention.map(|it| it.as_secs());
        task
    }
}
