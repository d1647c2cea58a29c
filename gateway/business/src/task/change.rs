//! Operations on a task: create, read, pause, cancel and delete.

use bytes::Bytes;
use serde_json::Value;
use ultrakv_actors::clock::Deadline;

use super::board::{Board, Row};
use super::card::{Card, FileCard, Status};
use super::commit::card_name;
use super::error::TaskError;
use super::id::TaskId;
use super::records::{Decision, RecordRef};
use super::work::Done;
use super::{Tasks, board};

/// A task to be made.
#[derive(Clone, Debug)]
pub struct NewTask {
    /// The kind of work.
    pub kind: &'static str,
    /// What is to be done, for whoever does it.
    pub input: Bytes,
    /// What lists show of it.
    pub about: Value,
    /// The area of business it is for; may be empty.
    pub area: String,
    /// 1 goes first, 5 last.
    pub priority: u8,
    /// Whether it must not be begun a second time: it fails when its node dies.
    pub is_once: bool,
}

impl Tasks {
    /// Makes a task; some node begins it as soon as it has room.
    ///
    /// # Errors
    /// [`TaskError::Full`], [`TaskError::TooLarge`], or when the cluster does not answer for its entries.
    pub async fn create(
        &self,
        service: &str,
        new: NewTask,
        deadline: Deadline,
    ) -> Result<Card, TaskError> {
        let mut card = self.draft(&new);
        card.input = self.pack(service, &card, new.input, deadline).await?;
        let opened = self.open(service, &card, deadline).await;
        if opened.is_err() {
            self.erase(service, &card, deadline).await;
        }
        opened.map(|()| card)
    }

    /// The same under a name that its maker knows: made twice, there is one, also when it has ended meanwhile.
    ///
    /// # Errors
    /// As [`Tasks::create`].
    pub async fn create_as(
        &self,
        service: &str,
        id: TaskId,
        new: NewTask,
        deadline: Deadline,
    ) -> Result<Card, TaskError> {
        let mut card = self.draft(&new);
        card.id = id;
        card.input = self.pack(service, &card, new.input, deadline).await?;
        let opened = self.open(service, &card, deadline).await;
        // After any other error somebody may be at work on what was there under this name.
        if matches!(opened, Err(TaskError::Full)) {
            self.erase(service, &card, deadline).await;
        }
        opened.map(|()| card)
    }

    /// Keeps a card, and puts it on the board.
    async fn open(&self, service: &str, card: &Card, deadline: Deadline) -> Result<(), TaskError> {
        self.put_new(service, card, deadline).await?;
        let row = Row {
            id: card.id,
            kind: card.kind.clone(),
            area: card.area.clone(),
            priority: card.priority,
            is_paused: false,
            claim: None,
            attempt: 0,
            pause_ms: 0,
        };
        let further_max = self.inner.further_max;
        let records = &self.inner.records;
        let added = records.change(board(service), deadline, |found: Option<Board>| {
            let mut board = found.unwrap_or_default();
            match board.add(row.clone(), further_max) {
                Ok(()) => Decision::Write(board, true),
                Err(_full) => Decision::Leave(false),
            }
        });
        if !added.await? {
            return Err(TaskError::Full);
        }
        self.changed(service);
        Ok(())
    }

    /// Keeps what was done within a request as a task that has ended, so that it is found with the others.
    ///
    /// # Errors
    /// As [`Tasks::create`].
    pub async fn record(
        &self,
        service: &str,
        new: NewTask,
        (done, began_ms): (Done, u64),
        deadline: Deadline,
    ) -> Result<Card, TaskError> {
        let mut card = self.draft(&new);
        card.files = self
            .pack_files(service, &card, done.files, deadline)
            .await?;
        card.result = done.result;
        card.status = Status::Completed;
        card.progress = 1.0;
        (card.created_ms, card.began_ms) = (began_ms, Some(began_ms));
        card.ended_ms = Some(self.now_ms());
        self.put_new(service, &card, deadline).await?;
        self.list_ended(service, &card, deadline).await?;
        Ok(card)
    }

    /// A task.
    ///
    /// # Errors
    /// [`TaskError::Missing`], or when the cluster does not answer for its entries.
    pub async fn card(
        &self,
        service: &str,
        id: TaskId,
        deadline: Deadline,
    ) -> Result<Card, TaskError> {
        let name = card_name(id);
        let found = self
            .inner
            .records
            .read(RecordRef::of(service, &name), deadline);
        found.await?.ok_or(TaskError::Missing)
    }

    /// The bytes of a file that a task made.
    ///
    /// # Errors
    /// When the cluster does not answer for its entries.
    pub async fn file(
        &self,
        service: &str,
        file: &FileCard,
        deadline: Deadline,
    ) -> Result<Bytes, TaskError> {
        self.inner
            .records
            .unpack(service, &file.parcel, deadline)
            .await
    }

    /// What is to be done, as its maker wrote it.
    pub(super) async fn input(
        &self,
        service: &str,
        card: &Card,
        deadline: Deadline,
    ) -> Result<Bytes, TaskError> {
        self.inner
            .records
            .unpack(service, &card.input, deadline)
            .await
    }

    /// What the last attempt at a task saved, if it did.
    ///
    /// # Errors
    /// When the cluster does not answer for its entries.
    pub async fn saved(
        &self,
        service: &str,
        card: &Card,
        deadline: Deadline,
    ) -> Result<Option<Bytes>, TaskError> {
        match &card.saved {
            None => Ok(None),
            Some(parcel) => {
                let saved = self.inner.records.unpack(service, parcel, deadline);
                saved.await.map(Some)
            }
        }
    }

    /// Ends a task before its time. Whoever runs it stops within a look.
    ///
    /// # Errors
    /// [`TaskError::Missing`], [`TaskError::Over`], or when the cluster does not answer for its entries.
    pub async fn cancel(
        &self,
        service: &str,
        id: TaskId,
        deadline: Deadline,
    ) -> Result<Card, TaskError> {
        let now_ms = self.now_ms();
        let mut has_tried = false;
        let cancelled = self.change_card(service, id, deadline, |card| {
            // Asked again: nobody heard whether this very call had changed it.
            if has_tried && card.status == Status::Cancelled && card.ended_ms == Some(now_ms) {
                return Ok(false);
            }
            has_tried = true;
            if card.status.has_ended() {
                return Err(TaskError::Over);
            }
            card.status = Status::Cancelled;
            card.ended_ms = Some(now_ms);
            Ok(true)
        });
        let card = cancelled.await?;
        self.settle(service, &card, deadline).await?;
        self.changed(service);
        Ok(card)
    }

    /// Deletes a task that has ended, and its files.
    ///
    /// # Errors
    /// [`TaskError::Missing`], or when the cluster does not answer for its entries.
    pub async fn delete(
        &self,
        service: &str,
        id: TaskId,
        deadline: Deadline,
    ) -> Result<Card, TaskError> {
        let card = self.card(service, id, deadline).await?;
        self.forget(service, &[id], deadline).await?;
        self.erase(service, &card, deadline).await;
        Ok(card)
    }

    /// Has a task rest as soon as it can, until [`Tasks::resume`].
    ///
    /// # Errors
    /// [`TaskError::Missing`], [`TaskError::Over`], [`TaskError::Unpausable`], or when the cluster does not answer for its entries.
    pub async fn pause(
        &self,
        service: &str,
        id: TaskId,
        deadline: Deadline,
    ) -> Result<Card, TaskError> {
        let card = self.card(service, id, deadline).await?;
        if !self.work(&card.kind).is_some_and(|work| work.can_rest()) {
            return Err(TaskError::Unpausable);
        }
        self.set_paused(service, id, true, deadline).await?;
        let paused = self.change_card(service, id, deadline, |card| {
            let is_open = !card.status.has_ended();
            if is_open {
                card.status = Status::Paused;
            }
            Ok(is_open)
        });
        let card = paused.await?;
        self.changed(service);
        Ok(card)
    }

    /// Has a paused task go on, on whichever node has room.
    ///
    /// # Errors
    /// [`TaskError::Missing`], [`TaskError::Over`], [`TaskError::NotPaused`], or when the cluster does not answer for its entries.
    pub async fn resume(
        &self,
        service: &str,
        id: TaskId,
        deadline: Deadline,
    ) -> Result<Card, TaskError> {
        let card = self.card(service, id, deadline).await?;
        match card.status {
            Status::Paused => {}
            status if status.has_ended() => return Err(TaskError::Over),
            _ => return Err(TaskError::NotPaused),
        }
        let has_claim = self.set_paused(service, id, false, deadline).await?;
        let resumed = self.change_card(service, id, deadline, |card| {
            let is_paused = card.status == Status::Paused;
            if is_paused {
                card.status = if has_claim {
                    Status::Running
                } else {
                    Status::Queued
                };
            }
            Ok(is_paused)
        });
        let card = resumed.await?;
        self.changed(service);
        Ok(card)
    }

    /// Says whether further tasks of a service may begin; those that run go on.
    ///
    /// # Errors
    /// When the cluster does not answer for its entries.
    pub async fn set_halted(
        &self,
        service: &str,
        is_halted: bool,
        deadline: Deadline,
    ) -> Result<(), TaskError> {
        let records = &self.inner.records;
        let set = records.change(board(service), deadline, |found: Option<Board>| {
            let mut board = found.unwrap_or_default();
            board.set_halted(is_halted);
            Decision::Write(board, ())
        });
        set.await?;
        self.changed(service);
        Ok(())
    }

    /// Whether no further task of a service may begin.
    ///
    /// # Errors
    /// When the cluster does not answer for its entries.
    pub async fn is_halted(&self, service: &str, deadline: Deadline) -> Result<bool, TaskError> {
        let found = self.inner.records.read::<Board>(board(service), deadline);
        Ok(found.await?.is_some_and(|board| board.is_halted()))
    }

    /// Marks a task on the board; whether somebody has a claim on it.
    async fn set_paused(
        &self,
        service: &str,
        id: TaskId,
        is_paused: bool,
        deadline: Deadline,
    ) -> Result<bool, TaskError> {
        let records = &self.inner.records;
        let marked = records.change(board(service), deadline, |found: Option<Board>| {
            let mut board = found.unwrap_or_default();
            let has_claim = board.row(id).map(|row| row.claim.is_some());
            if board.set_paused(id, is_paused) {
                Decision::Write(board, has_claim)
            } else {
                Decision::Leave(None)
            }
        });
        marked.await?.ok_or(TaskError::Over)
    }

    fn draft(&self, new: &NewTask) -> Card {
        let mut card = Card::new(new.kind, String::new());
        card.about = new.about.clone();
        card.area.clone_from(&new.area);
        card.priority = new.priority.clamp(1, 5);
        card.is_once = new.is_once;
        card.created_ms = self.now_ms();
        card
    }
}
