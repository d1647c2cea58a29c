//! Tasks: background work that outlives its request and survives the loss of the node that runs it.
//!
//! ```text
//!  route ── create ──▶ record + row in index ────▶ first node to poll claims it ──▶ work ──▶ result in the record
//!                         (kept entries)                │  dies                       ▲
//!                                                       ▼                             │
//!                                       its heartbeat stalls: another node claims it ─┘  from the saved state
//! ```
//!
//! All task state is in `kept` cluster entries, which are linearizable and replicated. Each task has a **record**. A
//! service's **index** lists its queued and running tasks and their claims, and its **ended** list holds the latest finished ones. On
//! each node, one actor polls the indexes every [`POLL_INTERVAL`], and immediately after a local change.
//!
//! # Invariants
//! 1. Only the attempt named in a record writes to it; an older attempt detects this and stops.
//! 2. A record is written before its row is added, and is marked as ended before its row is removed. So every row has a record, and
//!    any node that finds the row of an ended task removes it. Listeners are notified between those last two steps.
//! 3. Everything is bounded: open tasks by [`OPEN_MAX`] and [`TasksPlan::further_max`], running tasks by
//!    [`RUNNING_SERVICE_MAX`] and [`TasksPlan::running_max`], and ended tasks by the entry budget.
//! 4. Only running tasks use runner capacity. A deferred task waits in its index, and the first node to poll after its pause
//!    resumes it.
//!
//! | Module | Responsibility |
//! |---|---|
//! | `index`, `watch`, `ended`, `task_record` | task state and its rules, without I/O or clocks |
//! | `records` | storage in `kept` entries, with compare-and-set |
//! | `admission` | refusing new work when the store is full |
//! | `archive` | the tasks that have left the ended list |
//! | `retention` | giving stored tasks a retention |
//! | `payload` | reading inputs, checkpoints and files |
//! | `render` | files that are made when they are read |
//! | `actor`, `attempt` | claiming and running tasks |
//! | `work` | the interface that each kind of task implements |
//! | `document`, `export` | two kinds of task |

mod actor;
mod admission;
mod archive;
mod attempt;
mod change;
mod commit;
pub mod document;
mod ended;
mod error;
pub mod export;
mod id;
mod index;
mod list;
mod log;
mod payload;
mod records;
pub(crate) mod render;
mod retention;
pub(crate) mod stored_cache;
mod task_record;
mod watch;
mod work;

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use arc_swap::ArcSwapOption;
use parking_lot::Mutex;
use ractor::ActorRef;
use tokio::sync::{Semaphore, oneshot};
use ultrakv_actors::clock::{Clock, Deadline};
use ultrakv_actors::{ChildSpec, Node, StartError};
use ultrakv_cluster::{ClusterHandle, Incarnation, NodeId};

use self::actor::{TaskActor, TaskMessage};
pub use self::change::NewTask;
pub use self::ended::Totals;
pub use self::error::TaskError;
pub use self::id::TaskId;
pub use self::list::{TaskFilter, TaskPage};
pub use self::records::PAYLOAD_BYTES_MAX;
pub(crate) use self::records::{Decision, RecordRef, Records};
pub use self::task_record::{Fault, FileRecord, Status, TaskRecord};
pub use self::work::{Job, Listener, OutputFile, Stop, TaskOutput, Work};

/// The interval at which a node polls the task indexes. An idle node costs one small read per service and poll.
pub const POLL_INTERVAL: Duration = Duration::from_secs(2);
/// Tasks of one service that one node runs at the same time.
pub(crate) const RUNNING_SERVICE_MAX: usize = 4;
/// Tasks that one node runs at the same time. Their generations use the same generation slots as all other requests.
pub const RUNNING_NODE_MAX: usize = 16;
/// The tasks in a service's ended list may use a node's entry capacity divided by this.
const ENDED_PART: u64 = 8;

/// The task store and its workers on this node. Cheap to clone; clones share.
#[derive(Clone)]
pub struct Tasks {
    inner: Arc<Inner>,
}

struct Inner {
    records: Records,
    clock: Clock,
    works: Vec<Arc<dyn Work>>,
    listener: Option<Arc<dyn Listener>>,
    /// Bytes that the tasks in a service's ended list may take.
    ended_bytes_max: u64,
    running_max: usize,
    overflow_max: usize,
    poll_interval: Duration,
    /// The retention of new tasks.
    retention: Option<Duration>,
    admissions: Semaphore,
    /// The services whose index this node has changed since the actor's last poll.
    changed: Mutex<BTreeSet<String>>,
    /// The current incarnation of the task runner actor.
    actor: ArcSwapOption<ActorRef<TaskMessage>>,
}

/// The configuration of a task store.
pub struct TasksPlan {
    /// The cluster that keeps the tasks.
    pub cluster: ClusterHandle,
    /// The store's name, which namespaces its records: nodes that use the same name share their tasks, and different stores never do.
    pub store: &'static str,
    /// The supported kinds of work.
    pub works: Vec<Arc<dyn Work>>,
    /// The listener that is notified when a task ends.
    pub listener: Option<Arc<dyn Listener>>,
    /// A node's capacity for entries, in bytes.
    pub entry_bytes_max: u64,
    /// The most tasks that this node runs concurrently, over all services; [`RUNNING_NODE_MAX`] for compute-heavy tasks.
    pub running_max: usize,
    /// The length of a service's overflow queue beyond [`OPEN_MAX`]; 0 if the creator of a task can be refused instead.
    pub further_max: usize,
    /// The interval between polls of the indexes; [`POLL_INTERVAL`] except in tests.
    pub look_every: Duration,
    /// The node that makes the claims.
    pub node_id: NodeId,
    /// How long a new task is kept after its last change; `None` keeps it until it is deleted.
    pub retention: Option<Duration>,
}

impl Tasks {
    /// Starts the task store on a node: its actor joins the node's tree under this name.
    ///
    /// # Errors
    /// When the actor does not start.
    pub async fn start(node: &Node, name: &str, plan: TasksPlan) -> Result<Self, StartError> {
        let clock = node.clock().clone();
        let tasks = Self {
            inner: Arc::new(Inner {
                records: Records::new(plan.cluster, plan.store, clock.clone()),
                clock,
                works: plan.works,
                listener: plan.listener,
                ended_bytes_max: plan.entry_bytes_max / ENDED_PART,
                running_max: plan.running_max,
                overflow_max: plan.further_max,
                poll_interval: plan.look_every,
                retention: plan.retention,
                admissions: Semaphore::new(admission::ADMISSIONS_MAX),
                changed: Mutex::default(),
                actor: ArcSwapOption::empty(),
            }),
        };
        let handle = tasks.clone();
        let node_id = plan.node_id;
        let branch = ChildSpec::actor(name, "TaskActor", move |boot| {
            let me = Incarnation {
                node: node_id,
                boot,
            };
            (TaskActor, (handle.clone(), me))
        });
        node.attach(branch).await?;
        Ok(tasks)
    }

    /// Releases this node's tasks, so that other nodes continue them at once, and stops claiming. For a node that is about to stop.
    pub async fn leave(&self, deadline: Deadline) {
        let (reply, left) = oneshot::channel();
        if self.send_to_actor(TaskMessage::Leave(deadline, reply)) {
            let within = self.inner.clock.remaining(deadline);
            if tokio::time::timeout(within, left).await.is_err() {
                tracing::warn!(
                    code = "tasks_not_released",
                    "tasks were not released in time; other nodes will claim them when this node's heartbeat stops"
                );
            }
        }
    }

    /// Makes the actor poll a service's index now.
    fn changed(&self, service: &str) {
        let is_first = {
            let mut changed = self.inner.changed.lock();
            let is_first = changed.is_empty();
            changed.insert(service.to_owned());
            is_first
        };
        if is_first {
            // If there is no actor, its next incarnation polls all indexes.
            self.send_to_actor(TaskMessage::Changed);
        }
    }

    fn send_to_actor(&self, message: TaskMessage) -> bool {
        let actor = self.inner.actor.load();
        actor
            .as_ref()
            .is_some_and(|actor| actor.cast(message).is_ok())
    }

    fn work(&self, kind: &str) -> Option<&Arc<dyn Work>> {
        self.inner.works.iter().find(|work| work.kind() == kind)
    }

    fn is_kept(&self, kind: &str) -> bool {
        self.work(kind).is_some_and(|work| work.is_kept())
    }

    /// Returns the storage layer of tasks.
    pub(crate) fn records(&self) -> &Records {
        &self.inner.records
    }

    /// The current time in Unix milliseconds, for task reports.
    pub(crate) fn now_ms(&self) -> u64 {
        self.inner.clock.unix().0
    }
}

const fn index(service: &str) -> RecordRef<'_> {
    RecordRef {
        service,
        name: "board",
        ttl_ms: None,
    }
}

const fn ended(service: &str) -> RecordRef<'_> {
    RecordRef {
        service,
        name: "ended",
        ttl_ms: None,
    }
}

#[cfg(test)]
mod tests;
