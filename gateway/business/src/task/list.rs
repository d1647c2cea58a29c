//! Paginated listing of a service's open and ended tasks, newest first.

use futures::future::join_all;
use ultrakv_actors::clock::Deadline;

use super::archive::Summary;
use super::ended::{Ended, Totals};
use super::error::TaskError;
use super::id::TaskId;
use super::index::TaskIndex;
use super::task_record::{Status, TaskRecord};
use super::{Tasks, ended, index};

/// Most tasks of one page.
const PAGE_MAX: usize = 100;
/// The number of newest tasks that a search reads.
const SEARCHED_MAX: usize = 10_000;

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

impl TaskFilter {
    fn matches(&self, task: &Summary) -> bool {
        self.kind.is_none_or(|kind| kind == task.kind)
            && self.area.as_deref().is_none_or(|area| area == task.area)
            && (!self.is_completed || task.status == Status::Completed)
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
        let ids = self.matching(service, filter, deadline).await?;
        let page = ids
            .iter()
            .skip(filter.skip)
            .take(filter.limit.min(PAGE_MAX));
        let page = Vec::from_iter(page.copied());
        let cards = self.read_page(service, &page, deadline).await?;
        let total = ids.len() - (page.len() - cards.len());
        Ok(TaskPage { cards, total })
    }

    /// The newest tasks that the filter and `is_match` select, up to the filter's limit.
    pub(crate) async fn search(
        &self,
        service: &str,
        filter: &TaskFilter,
        is_match: impl Fn(&TaskRecord) -> bool,
        deadline: Deadline,
    ) -> Result<Vec<TaskRecord>, TaskError> {
        let mut ids = self.matching(service, filter, deadline).await?;
        ids.truncate(SEARCHED_MAX);
        let mut found = Vec::new();
        for page in ids.chunks(PAGE_MAX) {
            let tasks = self.read_page(service, page, deadline).await?;
            found.extend(tasks.into_iter().filter(&is_match));
            if found.len() >= filter.limit {
                break;
            }
        }
        found.truncate(filter.limit);
        Ok(found)
    }

    /// The tasks on all pages of a listing, newest first.
    async fn matching(
        &self,
        service: &str,
        filter: &TaskFilter,
        deadline: Deadline,
    ) -> Result<Vec<TaskId>, TaskError> {
        let (open, over) = self.lists(service, deadline).await?;
        let mut ids = if over.is_complete() {
            Vec::new()
        } else {
            self.archived(service, |task| filter.matches(task), deadline)
                .await?
        };
        let open = open
            .open()
            .map(|row| Summary::new(row.id, &row.kind, &row.area, Status::Queued));
        let over = over
            .rows()
            .iter()
            .map(|row| Summary::new(row.id, &row.kind, &row.area, row.status));
        ids.extend(
            open.chain(over)
                .filter(|task| filter.matches(task))
                .map(|task| task.id),
        );
        // Ids sort by creation time. A task may be on two lists.
        ids.sort_unstable_by(|one, other| other.cmp(one));
        ids.dedup();
        Ok(ids)
    }

    async fn read_page(
        &self,
        service: &str,
        page: &[TaskId],
        deadline: Deadline,
    ) -> Result<Vec<TaskRecord>, TaskError> {
        let read = page
            .iter()
            .map(|id| self.read_record(service, *id, deadline));
        let mut tasks = Vec::with_capacity(page.len());
        let mut lost = Vec::new();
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
        Ok(tasks)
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

    /// Whether a task is in the index, on the ended list or in the archive.
    pub(super) async fn is_listed(
        &self,
        service: &str,
        task: &TaskRecord,
        deadline: Deadline,
    ) -> Result<bool, TaskError> {
        // A task joins the next list before it leaves one, so reads in this order cannot miss it.
        let open = self.records().read::<TaskIndex>(index(service), deadline);
        let open = open.await?.unwrap_or_default();
        if open.open().any(|row| row.id == task.id) {
            return Ok(true);
        }
        let over = self.records().read::<Ended>(ended(service), deadline);
        let over = over.await?.unwrap_or_default();
        if over.rows().iter().any(|row| row.id == task.id) {
            return Ok(true);
        }
        self.is_archived(service, task, deadline).await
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
