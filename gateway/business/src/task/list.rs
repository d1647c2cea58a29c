//! Paginated listing of a service's open and ended tasks, newest first.

use futures::future::join_all;
use ultrakv_actors::clock::Deadline;

use super::ended::{Ended, Totals};
use super::error::TaskError;
use super::id::TaskId;
use super::index::TaskIndex;
use super::task_record::{Status, TaskRecord};
use super::{Tasks, ended, index};

/// Most tasks of one page.
const PAGE_MAX: usize = 100;

/// The filter and pagination of a task listing.
#[derive(Clone, Debug, Default)]
pub struct TaskFilter {
    /// Lists only tasks of this kind.
    pub kind: Option<&'static str>,
    /// Lists only tasks of this business area.
    pub area: Option<String>,
    /// Whether to list only tasks that succeeded.
    pub is_completed: bool,
    /// The number of newest tasks to skip.
    pub skip: usize,
    /// The page size; capped at 100.
    pub limit: usize,
}

/// A page of a task listing.
#[derive(Clone, Debug)]
pub struct TaskPage {
    /// The tasks of the page, the newest first.
    pub cards: Vec<TaskRecord>,
    /// The number of matching tasks on all pages.
    pub total: usize,
}

/// A task in the form that the open and the ended list have in common.
struct ListItem<'a> {
    id: TaskId,
    kind: &'a str,
    area: &'a str,
    status: Option<Status>,
}

impl TaskFilter {
    fn matches(&self, line: &ListItem<'_>) -> bool {
        self.kind.is_none_or(|kind| kind == line.kind)
            && self.area.as_deref().is_none_or(|area| area == line.area)
            && (!self.is_completed || line.status == Some(Status::Completed))
    }
}

impl Tasks {
    /// Lists a page of a service's tasks.
    ///
    /// # Errors
    /// If the entry store is unavailable.
    pub async fn list(
        &self,
        service: &str,
        filter: &TaskFilter,
        deadline: Deadline,
    ) -> Result<TaskPage, TaskError> {
        let (open, over) = self.lists(service, deadline).await?;
        let open = open.open().map(|row| ListItem {
            id: row.id,
            kind: &row.kind,
            area: &row.area,
            status: None,
        });
        let over = over.rows().iter().map(|row| ListItem {
            id: row.id,
            kind: &row.kind,
            area: &row.area,
            status: Some(row.status),
        });
        let wanted_lines = over.chain(open).filter(|line| filter.matches(line));
        let mut ids: Vec<TaskId> = wanted_lines.map(|line| line.id).collect();
        // Ids sort by creation time. A task that is just ending may be on both lists.
        ids.sort_unstable();
        ids.dedup();
        let total = ids.len();
        let page = ids.iter().rev().skip(filter.skip);
        let page: Vec<TaskId> = page.take(filter.limit.min(PAGE_MAX)).copied().collect();
        let read = page
            .iter()
            .map(|id| self.read_record(service, *id, deadline));
        let (mut tasks, mut lost) = (Vec::with_capacity(page.len()), Vec::new());
        for (id, task) in page.iter().zip(join_all(read).await) {
            match task {
                Ok(task) => tasks.push(task),
                Err(TaskError::Missing) => lost.push(*id),
                Err(error) => return Err(error),
            }
        }
        if !lost.is_empty() {
            // Their records have expired.
            self.forget(service, &lost, deadline).await?;
        }
        Ok(TaskPage {
            cards: tasks,
            total,
        })
    }

    /// The tasks of a service and a kind that have not ended.
    ///
    /// # Errors
    /// If the entry store is unavailable.
    pub async fn unfinished(
        &self,
        service: &str,
        kind: &str,
        deadline: Deadline,
    ) -> Result<Vec<TaskRecord>, TaskError> {
        let open = self
            .inner
            .records
            .read::<TaskIndex>(index(service), deadline);
        let open = open.await?.unwrap_or_default();
        let rows = open.open().filter(|row| row.kind == kind);
        let read: Vec<_> = rows
            .map(|row| self.read_record(service, row.id, deadline))
            .collect();
        let tasks = join_all(read).await.into_iter();
        // One may have been deleted at this moment.
        let tasks = tasks.filter(|task| !matches!(task, Err(TaskError::Missing)));
        tasks.collect()
    }

    /// Returns the number of a service's open tasks, and the totals of its ended ones.
    ///
    /// # Errors
    /// If the entry store is unavailable.
    pub async fn totals(
        &self,
        service: &str,
        deadline: Deadline,
    ) -> Result<(usize, Totals), TaskError> {
        let (open, over) = self.lists(service, deadline).await?;
        Ok((open.open().count(), over.totals().clone()))
    }

    async fn lists(
        &self,
        service: &str,
        deadline: Deadline,
    ) -> Result<(TaskIndex, Ended), TaskError> {
        let records = &self.inner.records;
        let open = records.read::<TaskIndex>(index(service), deadline);
        let over = records.read::<Ended>(ended(service), deadline);
        let (open, over) = futures::try_join!(open, over)?;
        Ok((open.unwrap_or_default(), over.unwrap_or_default()))
    }
}
