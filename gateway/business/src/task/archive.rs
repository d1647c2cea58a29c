//! The tasks that have left a service's ended list, which is one entry and so cannot hold them all.
//!
//! # Format, version 1
//! Each has an entry that expires with it. Its name is `archived-1/` and a [`Summary`] as JSON, so a scan of the names lists and filters
//! the tasks without reading any.

use futures::future::try_join_all;
use serde::{Deserialize, Serialize};
use ultrakv_actors::clock::Deadline;

use super::{Decision, RecordRef, Status, TaskError, TaskId, TaskRecord, Tasks};
use crate::names;

const PREFIX: &str = "archived-1/";
/// The most tasks that are moved at once.
const MOVED_MAX: usize = 16;

/// What listings select a task by.
#[derive(Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct Summary {
    pub(super) id: TaskId,
    pub(super) kind: String,
    pub(super) area: String,
    pub(super) status: Status,
}

impl Summary {
    pub(super) fn new(id: TaskId, kind: &str, area: &str, status: Status) -> Self {
        Self {
            id,
            kind: kind.to_owned(),
            area: area.to_owned(),
            status,
        }
    }

    fn parse(name: &[u8]) -> Option<Self> {
        serde_json::from_slice(name.strip_prefix(PREFIX.as_bytes())?).ok()
    }
}

fn entry_name(task: &TaskRecord) -> Result<String, TaskError> {
    let summary = Summary::new(task.id, &task.kind, &task.area, task.status);
    let json = serde_json::to_string(&summary).map_err(|_| TaskError::Unreadable)?;
    Ok(format!("{PREFIX}{json}"))
}

impl Tasks {
    /// Takes tasks off the ended list. Users' work is archived first, and other tasks are deleted.
    pub(super) async fn move_out(
        &self,
        service: &str,
        ids: &[TaskId],
        deadline: Deadline,
    ) -> Result<(), TaskError> {
        for ids in ids.chunks(MOVED_MAX) {
            let moves = Vec::from_iter(
                ids.iter()
                    .map(|id| self.archive_or_erase(service, *id, deadline)),
            );
            try_join_all(moves).await?;
            self.forget(service, ids, deadline).await?;
        }
        Ok(())
    }

    async fn archive_or_erase(
        &self,
        service: &str,
        id: TaskId,
        deadline: Deadline,
    ) -> Result<(), TaskError> {
        match self.read_record(service, id, deadline).await {
            Ok(task) if self.is_kept(&task.kind) => self.archive(service, &task, deadline).await?,
            Ok(task) => self.erase(service, &task, deadline).await?,
            Err(TaskError::Missing) => {}
            Err(error) => return Err(error),
        }
        Ok(())
    }

    /// Lists a task until it expires.
    pub(super) async fn archive(
        &self,
        service: &str,
        task: &TaskRecord,
        deadline: Deadline,
    ) -> Result<(), TaskError> {
        let name = entry_name(task)?;
        let left_ms = |expires_ms: u64| expires_ms.saturating_sub(self.now_ms()).max(1);
        let ttl_ms = task.expires_ms().map(left_ms);
        let expires_ms = task.expires_ms().unwrap_or(u64::MAX);
        let extend = |found: Option<u64>| match found {
            Some(until_ms) if until_ms >= expires_ms => Decision::Leave(()),
            _ => Decision::Write(expires_ms, ()),
        };
        self.records()
            .change(
                RecordRef {
                    service,
                    name: &name,
                    ttl_ms,
                },
                deadline,
                extend,
            )
            .await
    }

    pub(super) async fn unarchive(
        &self,
        service: &str,
        task: &TaskRecord,
        deadline: Deadline,
    ) -> Result<(), TaskError> {
        let name = entry_name(task)?;
        self.records()
            .delete(RecordRef::of(service, &name), deadline)
            .await
    }

    pub(super) async fn is_archived(
        &self,
        service: &str,
        task: &TaskRecord,
        deadline: Deadline,
    ) -> Result<bool, TaskError> {
        let name = entry_name(task)?;
        let entry = RecordRef::of(service, &name);
        let expires_ms: Option<u64> = self.records().read(entry, deadline).await?;
        Ok(expires_ms.is_some())
    }

    pub(super) async fn archived(
        &self,
        service: &str,
        is_wanted: impl Fn(&Summary) -> bool,
        deadline: Deadline,
    ) -> Result<Vec<TaskId>, TaskError> {
        let records = self.records();
        let domain = records.domain(service)?;
        let select = |name: &[u8]| Some(Summary::parse(name).filter(&is_wanted)?.id);
        Ok(names::scan(records.cluster(), &domain, select, deadline).await?)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn names_of_version_1_stay_the_same() {
        let task: TaskRecord =
            serde_json::from_str(include_str!("golden/rendered-v1.json")).unwrap();
        let golden = include_str!("golden/archived-v1.txt").trim_end();
        assert_eq!(entry_name(&task).unwrap(), golden);
        assert_eq!(Summary::parse(golden.as_bytes()).unwrap().id, task.id);
    }
}
