//! Tasks: background work that outlives its request and survives the loss of the node that runs it.
//!
//! ```text
//!  route ── create ──▶ card + row on the board ──▶ first node to poll claims it ──▶ work ──▶ result in the card
//!                         (kept entries)                │  dies                       ▲
//!                                                       ▼                             │
//!                                       its heartbeat stalls: another node claims it ─┘  from the saved state
//! ```
//!
//! All task state is in `kept` cluster entries, which are linearizable and replicated. A **card** is the record of one task. A
//! service's **board** lists its queued and running tasks and their claims, and its **ended** list holds the finished ones. On
//! each node, one actor polls the boards every [`LOOK_EVERY`], and immediately after a local change.
//!
//! # Invariants
//! 1. Only the attempt named in a card writes to it; an older attempt detects this and stops.
//! 2. A card is written before its row is added, and is marked as ended before its row is removed. So every row has a card, and
//!    any node that finds the row of an ended task removes it. Listeners are notified between those last two steps.
//! 3. Everything is bounded: open tasks by [`OPEN_MAX`] and [`TasksPlan::further_max`], ended tasks by [`ENDED_MAX`] and a byte
//!    limit, running tasks by [`RUNNING_SERVICE_MAX`] and [`TasksPlan::running_max`], and retention by [`KEPT_FOR`].
//! 4. Only running tasks use runner capacity. A deferred task waits on its board, and the first node to poll after its pause
//!    resumes it.
//!
//! | Module | Responsibility |
//! |---|---|
//! | `board`, `watch`, `ended`, `card` | task state and its rules, without I/O or clocks |
//! | `records` | storage in `kept` entries, with compare-and-set |
//! | `actor`, `attempt` | claiming and running tasks |
//! | `work` | the interface that each kind of task implements |
//! | `document`, `export` | two kinds of task |

mod actor;
mod attempt;
mod board;
mod card;
mod change;
mod commit;
pub mod document;
mod ended;
mod error;
pub mod export;
mod id;
mod list;
mod records;
mod watch;
mod work;

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use arc_swap::ArcSwapOption;
use parking_lot::Mutex;
use ractor::ActorRef;
use tokio::sync::oneshot;
use ultrakv_actors::clock::{Clock, Deadline};
use ultrakv_actors::{ChildSpec, Node, StartError};
use ultrakv_cluster::{ClusterHandle, Incarnation, NodeId};

use self::actor::{TaskActor, TaskMessage};
pub use self::board::OPEN_MAX;
pub use self::card::{Card, Fault, FileCard, Status};
pub use self::change::NewTask;
pub use self::ended::{ENDED_MAX, Totals};
pub use self::error::TaskError;
pub use self::id::TaskId;
pub use self::list::{Found, Wanted};
pub use self::records::PARCEL_BYTES_MAX;
pub(crate) use self::records::{Decision, RecordRef, Records};
pub use self::work::{Done, Job, Listener, Made, Stop, Work};

/// How often a node looks at the boards when nothing tells it to: the price of an idle node is one small read a service.
pub const LOOK_EVERY: Duration = Duration::from_secs(2);
/// Tasks of one service that one node runs at the same time.
pub const RUNNING_SERVICE_MAX: usize = 4;
/// Tasks that one node runs at the same time. Their generations wait for the same slots as everybody's.
pub const RUNNING_NODE_MAX: usize = 16;
/// How long a task is kept after its last change, whether it has ended or rests.
pub const KEPT_FOR: Duration = Duration::from_secs(7 * 24 * 3600);
/// The part of a node's room for entries that the ended tasks of one service may take, as a divisor.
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
    /// Bytes that the ended tasks of a service may take.
    ended_bytes_max: u64,
    running_max: usize,
    further_max: usize,
    look_every: Duration,
    /// Services whose board has changed here since the actor last looked.
    changed: Mutex<BTreeSet<String>>,
    /// The actor's present life.
    actor: ArcSwapOption<ActorRef<TaskMessage>>,
}

/// What the store is started with.
pub struct TasksPlan {
    /// The cluster that keeps the tasks.
    pub cluster: ClusterHandle,
    /// What its records are kept under: nodes with the same word share their tasks, and two stores never do.
    pub store: &'static str,
    /// What can be done.
    pub works: Vec<Arc<dyn Work>>,
    /// Who is told when a task ends.
    pub listener: Option<Arc<dyn Listener>>,
    /// A node's room for entries.
    pub entry_bytes_max: u64,
    /// Tasks that this node runs at the same time, over all services; [`RUNNING_NODE_MAX`] where they compute.
    pub running_max: usize,
    /// Tasks of a service that may wait past [`OPEN_MAX`]; 0 where their maker can be refused.
    pub further_max: usize,
    /// How often boards are looked at; [`LOOK_EVERY`] but in tests.
    pub look_every: Duration,
    /// Whose claims these are.
    pub node_id: NodeId,
}

impl Tasks {
    /// Starts the store on a node: its actor joins the node's tree under this name.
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
                further_max: plan.further_max,
                look_every: plan.look_every,
                changed: Mutex::default(),
                actor: ArcSwapOption::empty(),
            }),
        };
        let (handle, node_id) = (tasks.clone(), plan.node_id);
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

    /// Gives up what this node runs, so that others go on with it at once, and takes nothing more. For a node that is about to stop.
    pub async fn leave(&self, deadline: Deadline) {
        let (reply, left) = oneshot::channel();
        if self.tell(TaskMessage::Leave(deadline, reply)) {
            let within = self.inner.clock.remaining(deadline);
            if tokio::time::timeout(within, left).await.is_err() {
                tracing::warn!(
                    "tasks were not released in time; other nodes will claim them when this node's heartbeat stops"
                );
            }
        }
    }

    /// Has the actor look at a service's board now.
    fn changed(&self, service: &str) {
        let is_first = {
            let mut changed = self.inner.changed.lock();
            let is_first = changed.is_empty();
            changed.insert(service.to_owned());
            is_first
        };
        if is_first {
            // Without an actor its next life looks at everything.
            self.tell(TaskMessage::Changed);
        }
    }

    fn tell(&self, message: TaskMessage) -> bool {
        let actor = self.inner.actor.load();
        actor
            .as_ref()
            .is_some_and(|actor| actor.cast(message).is_ok())
    }

    fn work(&self, kind: &str) -> Option<&Arc<dyn Work>> {
        self.inner.works.iter().find(|work| work.kind() == kind)
    }

    /// Where everything about tasks is kept.
    pub(crate) fn records(&self) -> &Records {
        &self.inner.records
    }

    /// The time now, in Unix milliseconds, for reports.
    pub(crate) fn now_ms(&self) -> u64 {
        self.inner.clock.unix().0
    }
}

const fn board(service: &str) -> RecordRef<'_> {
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
