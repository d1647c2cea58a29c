//! The task runner: polls the boards, claims as many tasks as it has capacity for, starts them, and stops those that it no longer
//! owns.
//!
//! The boards are authoritative. The next poll corrects the actor's state for anything that it lost or that another node changed.
//! If the actor dies, its tasks stop with it, and its next incarnation claims them again.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use futures::future::join_all;
use ractor::{Actor, ActorProcessingErr, ActorRef};
use tokio::sync::{oneshot, watch};
use tokio_util::task::AbortOnDropHandle;
use ultrakv_actors::clock::Deadline;
use ultrakv_cluster::Incarnation;

use super::attempt::Attempt;
use super::board::{Board, Row};
use super::card::{Card, Status};
use super::error::TaskError;
use super::id::TaskId;
use super::records::Decision;
use super::watch::Watch;
use super::{RUNNING_SERVICE_MAX, Tasks, board};

/// How long one look at one board may take. The boards are looked at side by side, so that one that does not answer holds up no other's
/// beats.
const LOOK_WITHIN: Duration = Duration::from_secs(2);

/// What the actor is told.
#[derive(Debug)]
pub(super) enum TaskMessage {
    /// A period went by.
    Tick,
    /// Boards have changed here.
    Changed,
    /// An attempt is over.
    Ended(TaskId, u64),
    /// The node is about to stop: give everything up until then, and say when it is done.
    Leave(Deadline, oneshot::Sender<()>),
}

impl ractor::Message for TaskMessage {}

/// The actor.
#[derive(Debug)]
pub(super) struct TaskActor;

/// The actor's state.
pub(super) struct RunnerState {
    tasks: Tasks,
    me: Incarnation,
    watches: BTreeMap<String, Watch>,
    running: BTreeMap<TaskId, Running>,
    /// Tells the attempts of this life apart.
    attempts: u64,
    has_left: bool,
}

/// An attempt that goes on; it stops when this is dropped.
struct Running {
    service: String,
    attempt: u64,
    paused: watch::Sender<bool>,
    _task: AbortOnDropHandle<()>,
}

/// Notifies the actor when an attempt ends, however it ends.
struct AttemptGuard(ActorRef<TaskMessage>, TaskId, u64);

impl Drop for AttemptGuard {
    fn drop(&mut self) {
        // A dead actor has no memory of it either.
        let _dead = self.0.cast(TaskMessage::Ended(self.1, self.2));
    }
}

impl Actor for TaskActor {
    type Msg = TaskMessage;
    type State = RunnerState;
    type Arguments = (Tasks, Incarnation);

    async fn pre_start(
        &self,
        myself: ActorRef<TaskMessage>,
        (tasks, me): Self::Arguments,
    ) -> Result<RunnerState, ActorProcessingErr> {
        tasks.inner.actor.store(Some(Arc::new(myself.clone())));
        myself.send_after(tasks.inner.look_every, || TaskMessage::Tick);
        Ok(RunnerState {
            tasks,
            me,
            watches: BTreeMap::new(),
            running: BTreeMap::new(),
            attempts: 0,
            has_left: false,
        })
    }

    async fn handle(
        &self,
        myself: ActorRef<TaskMessage>,
        message: TaskMessage,
        state: &mut RunnerState,
    ) -> Result<(), ActorProcessingErr> {
        match message {
            TaskMessage::Tick => {
                let services = state.tasks.inner.records.services();
                state.look(&myself, services, true).await;
                myself.send_after(state.tasks.inner.look_every, || TaskMessage::Tick);
            }
            TaskMessage::Changed => {
                let changed = std::mem::take(&mut *state.tasks.inner.changed.lock());
                state
                    .look(&myself, changed.into_iter().collect(), false)
                    .await;
            }
            TaskMessage::Ended(id, attempt) => {
                let is_it = |running: &Running| running.attempt == attempt;
                if state.running.get(&id).is_some_and(is_it)
                    && let Some(running) = state.running.remove(&id)
                {
                    // There is room for the next.
                    state.tasks.changed(&running.service);
                }
            }
            TaskMessage::Leave(deadline, reply) => {
                state.leave(deadline).await;
                let _nobody_waits = reply.send(());
            }
        }
        Ok(())
    }
}

impl RunnerState {
    /// Looks at boards, and follows them.
    async fn look(&mut self, myself: &ActorRef<TaskMessage>, services: Vec<String>, beats: bool) {
        if self.has_left {
            return;
        }
        let period_ms = u64::try_from(self.tasks.inner.look_every.as_millis()).unwrap_or(u64::MAX);
        if beats {
            // Services that are gone have no board to look at.
            self.watches.retain(|service, _| services.contains(service));
        }
        let room = self.tasks.inner.running_max;
        let room = AtomicUsize::new(room.saturating_sub(self.running.len()));
        let mut looks = Vec::with_capacity(services.len());
        for service in services {
            let watch = self.watches.remove(&service);
            let watch = watch.unwrap_or_else(|| Watch::new(period_ms));
            let busy = self
                .running
                .values()
                .filter(|running| running.service == service);
            let look = BoardPoll {
                tasks: &self.tasks,
                me: self.me,
                most: RUNNING_SERVICE_MAX.saturating_sub(busy.count()),
                room: &room,
                beats,
            };
            looks.push(look.at(service, watch));
        }
        for (service, watch, board) in join_all(looks).await {
            match board {
                Ok(board) => self.follow(myself, &service, &board),
                // What runs goes on: whoever takes it over meanwhile is told by the card.
                Err(error) => {
                    tracing::debug!(service, code = error.code(), "could not read a task board");
                }
            }
            self.watches.insert(service, watch);
        }
    }

    /// Runs what is claimed on a board, and nothing else of that service.
    fn follow(&mut self, myself: &ActorRef<TaskMessage>, service: &str, board: &Board) {
        let me = self.me;
        let mine = |id: TaskId| board.row(id).filter(|row| row.claim == Some(me));
        self.running
            .retain(|id, running| running.service != service || mine(*id).is_some());
        for row in board.rows().iter().filter(|row| row.claim == Some(me)) {
            match self.running.get(&row.id) {
                Some(running) => {
                    running.paused.send_if_modified(|paused| {
                        std::mem::replace(paused, row.is_paused) != row.is_paused
                    });
                }
                None => self.begin(myself, service, row),
            }
        }
    }

    fn begin(&mut self, myself: &ActorRef<TaskMessage>, service: &str, row: &Row) {
        self.attempts += 1;
        let tell = AttemptGuard(myself.clone(), row.id, self.attempts);
        let (paused, is_paused) = watch::channel(row.is_paused);
        let attempt = Attempt {
            tasks: self.tasks.clone(),
            me: self.me,
            service: service.to_owned(),
            row: row.clone(),
            paused: is_paused,
        };
        let task = tokio::spawn(async move {
            let _tell = tell;
            attempt.make().await;
        });
        let running = Running {
            service: service.to_owned(),
            attempt: self.attempts,
            paused,
            _task: AbortOnDropHandle::new(task),
        };
        self.running.insert(row.id, running);
    }

    /// Stops everything and gives up every claim.
    async fn leave(&mut self, deadline: Deadline) {
        self.has_left = true;
        let mut services: BTreeMap<String, Vec<TaskId>> = BTreeMap::new();
        for (id, running) in std::mem::take(&mut self.running) {
            services
                .entry(running.service.clone())
                .or_default()
                .push(id);
        }
        let (tasks, me) = (&self.tasks, self.me);
        let given_up = services.iter().map(|(service, ids)| async move {
            for id in ids {
                let given_up = tasks.change_card(service, *id, deadline, |card: &mut Card| {
                    // One that must not begin again fails where it is taken up.
                    let is_ours = card.runner == Some(me) && card.status == Status::Running;
                    let waits = is_ours && !card.is_once;
                    if waits {
                        card.status = Status::Queued;
                    }
                    Ok(waits)
                });
                given_up.await?;
            }
            tasks.release(service, (me, None), deadline).await
        });
        for outcome in join_all(given_up).await {
            if let Err(error) = outcome {
                tracing::warn!(
                    code = error.code(),
                    "could not release a task; another node will claim it when this node's heartbeat stops"
                );
            }
        }
    }
}

/// One poll of one board.
struct BoardPoll<'a> {
    tasks: &'a Tasks,
    me: Incarnation,
    /// Tasks of this service that there is room for.
    most: usize,
    /// Tasks of any service that there is room for, shared with the looks at other boards.
    room: &'a AtomicUsize,
    /// Whether it is time to say that we are there.
    beats: bool,
}

impl BoardPoll<'_> {
    async fn at(
        self,
        service: String,
        mut watch: Watch,
    ) -> (String, Watch, Result<Board, TaskError>) {
        let clock = &self.tasks.inner.clock;
        let (now, deadline) = (clock.now(), clock.deadline(LOOK_WITHIN));
        // What this look has taken of the room, until it is known to be written.
        let mut taken = 0;
        let records = &self.tasks.inner.records;
        let seen = records.change(board(&service), deadline, |found: Option<Board>| {
            let Some(before) = found else {
                return Decision::Leave(Board::default());
            };
            watch.look(now, before.beats());
            watch.note(now, before.rows());
            let mut after = before.clone();
            if self.beats {
                after.beat(self.me);
            }
            let room = self.room.fetch_add(taken, Ordering::Relaxed) + taken;
            let claims = |board: &Board| {
                let rows = board.rows().iter();
                rows.filter(|row| row.claim == Some(self.me)).count()
            };
            after.claim(
                self.me,
                room.min(self.most),
                |life| watch.is_gone(life),
                |row| watch.turn(now, row),
            );
            taken = claims(&after).saturating_sub(claims(&before));
            self.room.fetch_sub(taken, Ordering::Relaxed);
            if after == before {
                Decision::Leave(before)
            } else {
                Decision::Write(after.clone(), after)
            }
        });
        let seen = seen.await;
        (service, watch, seen)
    }
}
