//! Updates that span several records of a task, ordered so that a node crash at any point leaves nothing behind.

use std::time::Duration;

use bytes::Bytes;
use ultrakv_actors::RequestError;
use ultrakv_actors::clock::{Clock, Deadline};
use ultrakv_cluster::{EntryError, Incarnation};

use super::board::Board;
use super::card::{Card, FileCard, Payload};
use super::ended::Ended;
use super::error::TaskError;
use super::id::TaskId;
use super::records::{Decision, RecordRef};
use super::work::Made;
use super::{Tasks, board, ended};

/// How long the end of an attempt, or its state, is offered to a store that does not answer.
const INSIST_FOR: Duration = Duration::from_secs(60);
/// How long one of these offers may take.
const OFFER_WITHIN: Duration = Duration::from_secs(5);
/// Between two of them.
const OFFER_EVERY: Duration = Duration::from_millis(500);

/// Counter: tasks that ended. Labels: `kind`, `status`.
const ENDED: &str = "ultrakv_tasks_ended_total";

impl Tasks {
    pub(super) async fn put_new(
        &self,
        service: &str,
        card: &Card,
        deadline: Deadline,
    ) -> Result<(), TaskError> {
        let name = card_name(card.id);
        let place = RecordRef::of(service, &name);
        let put = self
            .inner
            .records
            .change(place, deadline, |found: Option<Card>| match found {
                None => Decision::Write(card.clone(), ()),
                Some(_) => Decision::Leave(()),
            });
        put.await
    }

    /// Changes a card; `turn` says whether there is anything to write.
    pub(super) async fn change_card(
        &self,
        service: &str,
        id: TaskId,
        deadline: Deadline,
        mut turn: impl FnMut(&mut Card) -> Result<bool, TaskError>,
    ) -> Result<Card, TaskError> {
        let name = card_name(id);
        let place = RecordRef::of(service, &name);
        let changed = self
            .inner
            .records
            .change(place, deadline, |found: Option<Card>| {
                let Some(mut card) = found else {
                    return Decision::Leave(Err(TaskError::Missing));
                };
                match turn(&mut card) {
                    Ok(true) => Decision::Write(card.clone(), Ok(card)),
                    Ok(false) => Decision::Leave(Ok(card)),
                    Err(error) => Decision::Leave(Err(error)),
                }
            });
        changed.await?
    }

    /// Does what follows from a task's end: lists it, has it told, takes it off the board, deletes what only its work needed. Harmless
    /// when done before.
    pub(super) async fn settle(
        &self,
        service: &str,
        card: &Card,
        deadline: Deadline,
    ) -> Result<(), TaskError> {
        let name = card_name(card.id);
        let place = RecordRef::of(service, &name);
        let trimmed = self
            .inner
            .records
            .change(place, deadline, |found: Option<Card>| {
                let Some(mut card) = found else {
                    return Decision::Leave(None);
                };
                let input = std::mem::replace(&mut card.input, Payload::Text(String::new()));
                Decision::Write(card, Some(input))
            });
        if let Some(input) = trimmed.await? {
            self.inner.records.discard(service, &input, deadline).await;
        }
        self.list_ended(service, card, deadline).await?;
        if let Some(listener) = &self.inner.listener {
            listener.ended(service, card, deadline).await?;
        }
        self.take_off(service, card.id, deadline).await
    }

    /// Puts an ended task on its list, and deletes those that give way for it.
    pub(super) async fn list_ended(
        &self,
        service: &str,
        card: &Card,
        deadline: Deadline,
    ) -> Result<(), TaskError> {
        let bytes_max = self.inner.ended_bytes_max;
        let records = &self.inner.records;
        let mut added = None;
        let listed = records.change(ended(service), deadline, |found: Option<Ended>| {
            let mut ended = found.unwrap_or_default();
            match ended.add(card, bytes_max) {
                Some(gone) => {
                    added = Some(gone);
                    Decision::Write(ended, ())
                }
                None => Decision::Leave(()),
            }
        });
        listed.await?;
        let Some(gone) = added else {
            // It was listed before, and counted then.
            return Ok(());
        };
        let labels = [
            ("kind", card.kind.clone()),
            ("status", card.status.name().to_owned()),
        ];
        metrics::counter!(ENDED, &labels).increment(1);
        for id in gone {
            if let Ok(card) = self.card(service, id, deadline).await {
                self.erase(service, &card, deadline).await;
            }
        }
        Ok(())
    }

    /// Takes a task off the board.
    pub(super) async fn take_off(
        &self,
        service: &str,
        id: TaskId,
        deadline: Deadline,
    ) -> Result<(), TaskError> {
        let records = &self.inner.records;
        let removed = records.change(board(service), deadline, |found: Option<Board>| {
            let mut board = found.unwrap_or_default();
            if board.remove(id) {
                Decision::Write(board, ())
            } else {
                Decision::Leave(())
            }
        });
        removed.await
    }

    /// Takes tasks off the list of ended ones.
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

    /// Deletes a card and all beside it; what cannot be deleted now ends by its time.
    pub(super) async fn erase(&self, service: &str, card: &Card, deadline: Deadline) {
        let records = &self.inner.records;
        for parcel in card.parcels() {
            records.discard(service, parcel, deadline).await;
        }
        let name = card_name(card.id);
        if let Err(error) = records
            .delete(RecordRef::of(service, &name), deadline)
            .await
        {
            tracing::debug!(
                code = error.code(),
                "could not delete a task; it stays until it expires"
            );
        }
    }

    /// Keeps bytes beside a card, under a stem that is used once.
    pub(super) async fn pack(
        &self,
        service: &str,
        card: &Card,
        bytes: Bytes,
        deadline: Deadline,
    ) -> Result<Payload, TaskError> {
        let stem = format!("{}/{}", card.id, TaskId::draw());
        let place = RecordRef::of(service, &stem);
        self.inner.records.pack(place, bytes, deadline).await
    }

    pub(super) async fn pack_files(
        &self,
        service: &str,
        card: &Card,
        files: Vec<Made>,
        deadline: Deadline,
    ) -> Result<Vec<FileCard>, TaskError> {
        let mut packed = Vec::with_capacity(files.len());
        for file in files {
            let parcel = self.pack(service, card, file.bytes, deadline).await?;
            packed.push(FileCard {
                name: file.name,
                media_type: file.media_type,
                parcel,
            });
        }
        Ok(packed)
    }

    /// Keeps what another attempt would need; whether the task is still this attempt's.
    pub(super) async fn save(
        &self,
        service: &str,
        mine: &Card,
        (state, progress): (Bytes, f64),
        deadline: Deadline,
    ) -> Result<bool, TaskError> {
        let parcel = self.pack(service, mine, state, deadline).await?;
        let saved = self.change_mine(service, mine, deadline, |card| {
            card.progress = card.progress.max(progress);
            card.saved.replace(parcel.clone())
        });
        let former = saved.await?;
        if let Some(Some(former)) = &former
            && *former != parcel
        {
            self.inner.records.discard(service, former, deadline).await;
        }
        Ok(former.is_some())
    }

    /// Changes a card that this attempt holds; `None` when it does not hold it any more.
    pub(super) async fn change_mine<R>(
        &self,
        service: &str,
        mine: &Card,
        deadline: Deadline,
        mut turn: impl FnMut(&mut Card) -> R,
    ) -> Result<Option<R>, TaskError> {
        let mut answer = None;
        let changed = self.change_card(service, mine.id, deadline, |card| {
            let is_mine = (card.attempt, card.runner) == (mine.attempt, mine.runner);
            answer = (is_mine && !card.status.has_ended()).then(|| turn(card));
            Ok(answer.is_some())
        });
        match changed.await {
            Ok(_) => Ok(answer),
            Err(TaskError::Missing) => Ok(None),
            Err(error) => Err(error),
        }
    }

    /// Gives up claims of a life: one, or all.
    pub(super) async fn release(
        &self,
        service: &str,
        (me, only): (Incarnation, Option<TaskId>),
        deadline: Deadline,
    ) -> Result<(), TaskError> {
        let records = &self.inner.records;
        let released = records.change(board(service), deadline, |found: Option<Board>| {
            let Some(mut board) = found else {
                return Decision::Leave(());
            };
            board.release(me, only);
            Decision::Write(board, ())
        });
        released.await
    }

    /// Gives up the claim on a task, and has it rest for so long.
    pub(super) async fn put_off(
        &self,
        service: &str,
        (me, id): (Incarnation, TaskId),
        pause: Duration,
        deadline: Deadline,
    ) -> Result<(), TaskError> {
        let pause_ms = u64::try_from(pause.as_millis()).unwrap_or(u64::MAX);
        let records = &self.inner.records;
        let put_off = records.change(board(service), deadline, |found: Option<Board>| {
            let Some(mut board) = found else {
                return Decision::Leave(());
            };
            board.put_off(me, id, pause_ms);
            Decision::Write(board, ())
        });
        put_off.await
    }

    /// The patience of work that nobody waits for.
    pub(super) fn patience(&self) -> RetryBudget<'_> {
        let clock = &self.inner.clock;
        RetryBudget {
            clock,
            give_up: clock.deadline(INSIST_FOR),
        }
    }
}

/// Limits how long a write is retried while the store is unavailable.
pub(super) struct RetryBudget<'a> {
    clock: &'a Clock,
    give_up: Deadline,
}

impl RetryBudget<'_> {
    /// How long the next offer may take.
    pub(super) fn deadline(&self) -> Deadline {
        self.clock.deadline(OFFER_WITHIN)
    }

    /// Gives an outcome back that stands; after one that may pass it waits a little instead.
    pub(super) async fn settled<T: Send>(
        &self,
        outcome: Result<T, TaskError>,
    ) -> Option<Result<T, TaskError>> {
        if outcome.as_ref().is_err_and(passes) && !self.give_up.passed(self.clock.now()) {
            tokio::time::sleep(OFFER_EVERY).await;
            return None;
        }
        Some(outcome)
    }
}

/// Does something again while the store does not answer, for a minute at most.
macro_rules! insist {
    ($tasks:expr, $deadline:ident => $offer:expr) => {{
        let patience = $tasks.patience();
        loop {
            let $deadline = patience.deadline();
            if let Some(outcome) = patience.settled($offer.await).await {
                break outcome;
            }
        }
    }};
}
pub(super) use insist;

/// Whether the same may succeed a little later.
const fn passes(error: &TaskError) -> bool {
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

pub(super) fn card_name(id: TaskId) -> String {
    format!("card/{id}")
}
