//! Gives stored tasks without a retention that of the store.

use std::time::Duration;

use ultrakv_actors::clock::Deadline;

use super::commit::RECORD_PREFIX;
use super::task_record::Payload;
use super::{RecordRef, TaskError, TaskId, Tasks};
use crate::names;

impl Tasks {
    /// The ids of all of a service's tasks.
    pub(crate) async fn ids(
        &self,
        service: &str,
        deadline: Deadline,
    ) -> Result<Vec<TaskId>, TaskError> {
        let records = self.records();
        let domain = records.domain(service)?;
        let select =
            |name: &[u8]| TaskId::parse(str::from_utf8(name).ok()?.strip_prefix(RECORD_PREFIX)?);
        Ok(names::scan(records.cluster(), &domain, select, deadline).await?)
    }

    /// Makes every entry of a task last for the store's retention from now on, unless the task has its own.
    pub(crate) async fn retain(
        &self,
        service: &str,
        id: TaskId,
        deadline: Deadline,
    ) -> Result<(), TaskError> {
        let mut task = match self.read_record(service, id, deadline).await {
            Ok(task) if task.retention_s.is_none() => task,
            Ok(_) | Err(TaskError::Missing) => return Ok(()),
            Err(error) => return Err(error),
        };
        let age = Duration::from_millis(self.now_ms().saturating_sub(task.changed_ms()));
        task.retention_s = self.inner.retention.map(|it| (age + it).as_secs());
        for name in Vec::from_iter(task.payloads().flat_map(Payload::piece_names)) {
            let piece = RecordRef {
                service,
                name: &name,
                ttl_ms: task.retention_ms(),
            };
            self.records().touch(piece, deadline).await?;
        }
        if self.is_archived(service, &task, deadline).await? {
            self.archive(service, &task, deadline).await?;
        }
        // The record comes last, so that a repeated call does what is left.
        let changed = self.change_record(service, id, deadline, |stored| {
            stored.retention_s = task.retention_s;
            Ok(true)
        });
        changed.await.map(drop)
    }
}
