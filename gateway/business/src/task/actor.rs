//! The task runner: polls the task indexes, claims as many tasks as it has capacity for, starts them, and stops those that it no
//! longer owns.
//!
//! The indexes are authoritative. The next poll corrects the actor's state for anything that it lost or that another node changed.
//! If the actor dies, its tasks stop with it, and its next incarnation claims them again.

use std::collections::BTreeMap;
use std::mem::DropGuard;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use futures::future::join_all;
use ractor::{Actor, ActorProcessingErr, ActorRef};
use tokio::sync::{oneshot, watch};
use tokio_util::task::AbortOnDropHandle;
use ultrakv_actors::clock::Deadline;
use ultrakv_base::to_millis;
use ultrakv_cluster::Incarnation;

use super::attempt::Attempt;
use super::error::TaskError;
use super::id::TaskId;
use super::index::{Row, TaskIndex};
use super::records::Decision;
use super::task_record::{Status, TaskRecord};
use super::watch::Watch;
use super::{RUNNING_SERVICE_MAX, Tasks, index};

/// The timeout for polling one task index. Indexes are polled concurrently, so that an unresponsive one does not delay the
/// heartbeats on others.
const POLL_TIMEOUT: Duration = Duration::from_secs(2);

/// A message to the task runner.
#[derive(Debug)]
pub(super) enum TaskMessage {
    /// A poll interval has passed.
    Tick,
    /// This node has changed some task indexes.
    Changed,
    /// An attempt at a task has ended; carries the task's id and the attempt's number on this runner.
    Ended(TaskId, u64),
    /// The node is about to stop: release all tasks by the deadline, and reply when done.
    Leave(Deadline, oneshot::Sender<()>),
}

impl ractor::Message for TaskMessage {}

/// The task runner actor.
#[derive(Debug)]
pub(super) struct TaskActor;

/// The state of the task runner actor.
pub(super) struct RunnerState {
    tasks: Tasks,
    me: Incarnation,
    watches: BTreeMap<String, Watch>,
    running: BTreeMap<TaskId, Running>,
    /// The counter from which this runner numbers the task attempts that it starts.
    attempts: u64,
    has_left: bool,
}

/// A task attempt in progress; dropping the handle stops the attempt.
struct Running {
    service: String,
    attempt: u64,
    paused: watch::Sender<bool>,
    _task: AbortOnDropHandle<()>,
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
        myself.send_after(tasks.inner.poll_interval, || TaskMessage::Tick);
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
                state.poll(&myself, services, true).await;
                myself.send_after(state.tasks.inner.poll_interval, || TaskMessage::Tick);
            }
            TaskMessage::Changed => {
                let changed = std::mem::take(&mut *state.tasks.inner.changed.lock());
                state
                    .poll(&myself, changed.into_iter().collect(), false)
                    .await;
            }
            TaskMessage::Ended(id, attempt) => {
                let is_it = |running: &Running| running.attempt == attempt;
                if state.running.get(&id).is_some_and(is_it)
                    && let Some(running) = state.running.remove(&id)
                {
                    // There is capacity for another task.
                    state.tasks.changed(&running.service);
                }
            }
            TaskMessage::Leave(deadline, reply) => {
                state.leave(deadline).await;
                let _receiver_gone = reply.send(());
            }
        }
        Ok(())
    }
}

impl RunnerState {
    /// Polls the services' task indexes, and starts or stops attempts to match them.
    async fn poll(
        &mut self,
        myself: &ActorRef<TaskMessage>,
        services: Vec<String>,
        is_heartbeat_due: bool,
    ) {
        if self.has_left {
            return;
        }
        let period_ms = to_millis(self.tasks.inner.poll_interval);
        if is_heartbeat_due {
            // Forget the services that no longer exist.
            self.watches.retain(|service, _| services.contains(service));
        }
        let capacity = self.tasks.inner.running_max;
        let capacity = AtomicUsize::new(capacity.saturating_sub(self.running.len()));
        let mut polls = Vec::with_capacity(services.len());
        for service in services {
            let watch = self.watches.remove(&service);
            let watch = watch.unwrap_or_else(|| Watch::new(period_ms));
            let busy = self
                .running
                .values()
                .filter(|running| running.service == service);
            let poll = IndexPoll {
                tasks: &self.tasks,
                me: self.me,
                service_capacity: RUNNING_SERVICE_MAX.saturating_sub(busy.count()),
                capacity: &capacity,
                is_heartbeat_due,
            };
            polls.push(poll.run(service, watch));
        }
        for (service, watch, index) in join_all(polls).await {
            match index {
                Ok(index) => self.follow(myself, &service, &index),
                // Running attempts continue; if another node takes one over, the task record shows that.
                Err(error) => {
                    tracing::debug!(service, code = error.code(), "could not read a task board");
                }
            }
            self.watches.insert(service, watch);
        }
    }

    /// Runs the tasks that this runner has claimed in an index, and stops the service's other tasks.
    fn follow(&mut self, myself: &ActorRef<TaskMessage>, service: &str, index: &TaskIndex) {
        let me = self.me;
        let mine = |id: TaskId| index.row(id).filter(|row| row.claim == Some(me));
        self.running
            .retain(|id, running| running.service != service || mine(*id).is_some());
        for row in index.rows().iter().filter(|row| row.claim == Some(me)) {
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
        // The actor learns of an attempt's end, however it ends. A dead actor no longer tracks the attempt.
        let ended = TaskMessage::Ended(row.id, self.attempts);
        let guard = DropGuard::new(myself.clone(), |actor| {
            let _dead = actor.cast(ended);
        });
        let (paused, is_paused) = watch::channel(row.is_paused);
        let attempt = Attempt {
            tasks: self.tasks.clone(),
            me: self.me,
            service: service.to_owned(),
            row: row.clone(),
            paused: is_paused,
        };
        let task = tokio::spawn(async move {
            let _guard = guard;
            attempt.run().await;
        });
        let running = Running {
            service: service.to_owned(),
            attempt: self.attempts,
            paused,
            _task: AbortOnDropHandle::new(task),
        };
        self.running.insert(row.id, running);
    }

    /// Stops all running tasks, and gives up this runner's claims on them.
    async fn leave(&mut self, deadline: Deadline) {
        self.has_left = true;
        let mut services: BTreeMap<String, Vec<TaskId>> = BTreeMap::new();
        for (id, running) in std::mem::take(&mut self.running) {
            services
                .entry(running.service.clone())
                .or_default()
                .push(id);
        }
        let tasks = &self.tasks;
        let me = self.me;
        let released = services.iter().map(|(service, ids)| async move {
            for id in ids {
                let released =
                    tasks.change_record(service, *id, deadline, |record: &mut TaskRecord| {
                        // A task that must not restart stays running here, and fails on the node that claims it.
                        let is_ours = record.runner == Some(me) && record.status == Status::Running;
                        let waits = is_ours && !record.is_once;
                        if waits {
                            record.status = Status::Queued;
                        }
                        Ok(waits)
                    });
                released.await?;
            }
            tasks.release(service, me, None, deadline).await
        });
        for outcome in join_all(released).await {
            if let Err(error) = outcome {
                tracing::warn!(
                    code = error.code(),
                    "could not release a task; another node will claim it when this node's heartbeat stops"
                );
            }
        }
    }
}

/// One poll of one task index.
struct IndexPoll<'a> {
    tasks: &'a Tasks,
    me: Incarnation,
    /// The number of tasks of the polled service that can still start.
    service_capacity: usize,
    /// The number of tasks of any service that can still start, shared with the concurrent polls.
    capacity: &'a AtomicUsize,
    /// Whether the runner must write a heartbeat to the task index in this poll.
    is_heartbeat_due: bool,
}

impl IndexPoll<'_> {
    async fn run(
        self,
        service: String,
        mut watch: Watch,
    ) -> (String, Watch, Result<TaskIndex, TaskError>) {
        let clock = &self.tasks.inner.clock;
        let now = clock.now();
        let deadline = clock.deadline(POLL_TIMEOUT);
        // The capacity that this poll has taken. It is returned if the update is retried.
        let mut taken = 0;
        let records = &self.tasks.inner.records;
        let seen = records.change(index(&service), deadline, |found: Option<TaskIndex>| {
            let Some(before) = found else {
                return Decision::Leave(TaskIndex::default());
            };
            watch.observe_heartbeats(now, before.beats());
            watch.observe_waiting(now, before.rows());
            let mut after = before.clone();
            if self.is_heartbeat_due {
                after.beat(self.me);
            }
            let capacity = self.capacity.fetch_add(taken, Ordering::Relaxed) + taken;
            let claims = |index: &TaskIndex| {
                let rows = index.rows().iter();
                rows.filter(|row| row.claim == Some(self.me)).count()
            };
            after.claim(
                self.me,
                capacity.min(self.service_capacity),
                |incarnation| watch.is_gone(incarnation),
                |row| watch.ready_at(now, row),
            );
            taken = claims(&after).saturating_sub(claims(&before));
            self.capacity.fetch_sub(taken, Ordering::Relaxed);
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
