//! Reads a task's payloads: its input, its checkpoint and its files.

use bytes::Bytes;
use ultrakv_actors::clock::Deadline;

use super::Tasks;
use super::error::TaskError;
use super::task_record::{FileRecord, Payload, TaskRecord};

/// The maximum number of tries to read a payload that is being replaced.
const READ_TRIES_MAX: u32 = 16;

impl Tasks {
    /// Reads a file that a task produced.
    ///
    /// # Errors
    /// [`TaskError::Unreadable`] if an edit or a deletion has removed the file since its record was read, or if the entry store is
    /// unavailable.
    pub async fn file(
        &self,
        service: &str,
        file: &FileRecord,
        deadline: Deadline,
    ) -> Result<Bytes, TaskError> {
        match &file.payload {
            Payload::Rendered { task, .. } => {
                let task = self.read_record(service, *task, deadline).await?;
                self.render(service, &task, deadline).await
            }
            stored => self.records().unpack(service, stored, deadline).await,
        }
    }

    /// Reads the file that `choose` takes from a task's files, and returns it with the record that describes it.
    ///
    /// If an edit has replaced the file, both are newer than `task`.
    pub(crate) async fn current_file(
        &self,
        service: &str,
        task: &TaskRecord,
        choose: fn(&[FileRecord]) -> Option<&FileRecord>,
        deadline: Deadline,
    ) -> Result<(TaskRecord, Bytes), TaskError> {
        let read = |task: TaskRecord| async move {
            let file = choose(&task.files).ok_or(TaskError::FileMissing)?;
            let bytes = match &file.payload {
                Payload::Rendered { .. } => self.render(service, &task, deadline).await?,
                stored => self.records().unpack(service, stored, deadline).await?,
            };
            Ok((task, bytes))
        };
        self.read_current(service, task, deadline, read).await
    }

    /// Reads a task's input.
    pub(super) async fn input(
        &self,
        service: &str,
        task: &TaskRecord,
        deadline: Deadline,
    ) -> Result<Bytes, TaskError> {
        self.inner
            .records
            .unpack(service, &task.input, deadline)
            .await
    }

    /// Reads the checkpoint of the task's last attempt, if any. It may be newer than `task`.
    ///
    /// # Errors
    /// [`TaskError::Missing`], [`TaskError::Unreadable`], [`TaskError::Contended`], or if the entry store is unavailable.
    pub async fn saved(
        &self,
        service: &str,
        task: &TaskRecord,
        deadline: Deadline,
    ) -> Result<Option<Bytes>, TaskError> {
        let (_record, saved) = self.current_checkpoint(service, task, deadline).await?;
        Ok(saved)
    }

    /// As [`Self::saved`], and also returns the record that names the checkpoint.
    pub(crate) async fn current_checkpoint(
        &self,
        service: &str,
        task: &TaskRecord,
        deadline: Deadline,
    ) -> Result<(TaskRecord, Option<Bytes>), TaskError> {
        let read = |task: TaskRecord| async move {
            let Some(payload) = &task.saved else {
                return Ok((task, None));
            };
            let saved = self.records().unpack(service, payload, deadline).await?;
            Ok((task, Some(saved)))
        };
        self.read_current(service, task, deadline, read).await
    }

    /// Reads a payload of a task with `read`, and repeats that on the current record if the payloads have changed.
    ///
    /// A checkpoint or an edit deletes the chunks that it replaces, so a record that was read just before can name missing ones.
    async fn read_current<T, F: Future<Output = Result<T, TaskError>>>(
        &self,
        service: &str,
        task: &TaskRecord,
        deadline: Deadline,
        read: impl Fn(TaskRecord) -> F,
    ) -> Result<T, TaskError> {
        let mut task = task.clone();
        for _ in 0..READ_TRIES_MAX {
            match read(task.clone()).await {
                Err(TaskError::Unreadable) => {}
                outcome => return outcome,
            }
            let current = self.read_record(service, task.id, deadline).await?;
            let is_replaced = current.payloads().ne(task.payloads());
            if is_replaced {
                task = current;
            } else if self
                .is_expired_or_deleted(service, &current, deadline)
                .await?
            {
                return Err(TaskError::Missing);
            } else {
                return Err(TaskError::Unreadable);
            }
        }
        Err(TaskError::Contended)
    }

    /// Whether a task is gone although its record is still there.
    ///
    /// Chunks expire before the record, which was written after them. A deletion takes the task off the lists, then removes its
    /// chunks, and its record last, so that repeating it after a crash finds the remaining chunks.
    async fn is_expired_or_deleted(
        &self,
        service: &str,
        task: &TaskRecord,
        deadline: Deadline,
    ) -> Result<bool, TaskError> {
        if !task.status.has_ended() {
            return Ok(false);
        }
        if task.expires_ms().is_some_and(|it| it <= self.now_ms()) {
            return Ok(true);
        }
        Ok(!self.is_listed(service, task, deadline).await?)
    }
}
