//! Paginated listing of a service's open and ended tasks, newest first.

use futures::future::join_all;
use ultrakv_actors::clock::Deadline;

use super::board::Board;
use super::card::{Card, Status};
use super::ended::{Ended, Totals};
use super::error::TaskError;
use super::id::TaskId;
use super::{Tasks, board, ended};

/// Most tasks of one page.
const PAGE_MAX: usize = 100;

/// Which tasks are wanted.
#[derive(Clone, Debug, Default)]
pub struct Wanted {
    /// Of this kind only.
    pub kind: Option<&'static str>,
    /// For this area of business only.
    pub area: Option<String>,
    /// Only those that ended well.
    pub is_completed: bool,
    /// So many of the newest are left out.
    pub skip: usize,
    /// So many at most; never more than 100.
    pub limit: usize,
}

/// What was found.
#[derive(Clone, Debug)]
pub struct Found {
    /// The tasks of the page, the newest first.
    pub cards: Vec<Card>,
    /// How many there are on all pages.
    pub total: usize,
}

/// A task in the form that the open and the ended list have in common.
struct ListItem<'a> {
    id: TaskId,
    kind: &'a str,
    area: &'a str,
    status: Option<Status>,
}

impl Wanted {
    fn wants(&self, line: &ListItem<'_>) -> bool {
        self.kind.is_none_or(|kind| kind == line.kind)
            && self.area.as_deref().is_none_or(|area| area == line.area)
            && (!self.is_completed || line.status == Some(Status::Completed))
    }
}

impl Tasks {
    /// Tasks of a service.
    ///
    /// # Errors
    /// When the cluster does not answer for its entries.
    pub async fn list(
        &self,
        service: &str,
        wanted: &Wanted,
        deadline: Deadline,
    ) -> Result<Found, TaskError> {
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
        let wanted_lines = over.chain(open).filter(|line| wanted.wants(line));
        let mut ids: Vec<TaskId> = wanted_lines.map(|line| line.id).collect();
        // Names are in the order of making; one that ends just now may be on both lists.
        ids.sort_unstable();
        ids.dedup();
        let total = ids.len();
        let page = ids.iter().rev().skip(wanted.skip);
        let page: Vec<TaskId> = page.take(wanted.limit.min(PAGE_MAX)).copied().collect();
        let read = page.iter().map(|id| self.card(service, *id, deadline));
        let (mut cards, mut lost) = (Vec::with_capacity(page.len()), Vec::new());
        for (id, card) in page.iter().zip(join_all(read).await) {
            match card {
                Ok(card) => cards.push(card),
                Err(TaskError::Missing) => lost.push(*id),
                Err(error) => return Err(error),
            }
        }
        if !lost.is_empty() {
            // Their time was over.
            self.forget(service, &lost, deadline).await?;
        }
        Ok(Found { cards, total })
    }

    /// The tasks of a service and a kind that have not ended.
    ///
    /// # Errors
    /// When the cluster does not answer for its entries.
    pub async fn unfinished(
        &self,
        service: &str,
        kind: &str,
        deadline: Deadline,
    ) -> Result<Vec<Card>, TaskError> {
        let open = self.inner.records.read::<Board>(board(service), deadline);
        let open = open.await?.unwrap_or_default();
        let rows = open.open().filter(|row| row.kind == kind);
        let read: Vec<_> = rows
            .map(|row| self.card(service, row.id, deadline))
            .collect();
        let cards = join_all(read).await.into_iter();
        // One may have been deleted at this moment.
        let cards = cards.filter(|card| !matches!(card, Err(TaskError::Missing)));
        cards.collect()
    }

    /// How many tasks of a service are open, and what the ended ones came to.
    ///
    /// # Errors
    /// When the cluster does not answer for its entries.
    pub async fn totals(
        &self,
        service: &str,
        deadline: Deadline,
    ) -> Result<(usize, Totals), TaskError> {
        let (open, over) = self.lists(service, deadline).await?;
        Ok((open.open().count(), over.totals().clone()))
    }

    async fn lists(&self, service: &str, deadline: Deadline) -> Result<(Board, Ended), TaskError> {
        let records = &self.inner.records;
        let open = records.read::<Board>(board(service), deadline);
        let over = records.read::<Ended>(ended(service), deadline);
        let (open, over) = futures::try_join!(open, over)?;
        Ok((open.unwrap_or_default(), over.unwrap_or_default()))
    }
}
