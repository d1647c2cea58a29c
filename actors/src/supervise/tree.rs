//! The status of the supervision tree for operators: a table that supervisors write and any code can read.
//!
//! It must not be used to reach an actor. The chaos hooks below are the one exception, and are compiled only for tests.

use std::collections::BTreeMap;
use std::sync::Arc;

use parking_lot::Mutex;
use ractor::ActorCell;
use tokio::sync::watch;

use crate::BootId;
use crate::clock::{Clock, UnixMs};

/// The lifecycle state of an actor.
#[derive(Clone, Copy, Debug, PartialEq, Eq, serde::Serialize)]
#[serde(rename_all = "snake_case")]
pub enum ActorState {
    /// The actor is running and handling messages.
    Running,
    /// The actor has exited; its supervisor restarts it shortly.
    Restarting,
    /// The actor has stopped permanently, on purpose or together with its supervisor.
    Stopped,
}

/// The status of one actor in the supervision tree.
#[derive(Clone, Debug, serde::Serialize)]
pub struct ActorInfo {
    /// The actor's path from the root, such as `node/cache/shard-0`.
    pub path: String,
    /// The actor's type, such as `ShardActor`.
    pub kind: &'static str,
    /// The actor's lifecycle state.
    pub status: ActorState,
    /// The number of the actor's restarts, including those caused by a restart of its supervisor.
    pub restarts: u64,
    /// The id of the actor's current or most recent incarnation.
    pub boot_id: BootId,
    /// When the actor's current or most recent incarnation started.
    pub started_unix_ms: UnixMs,
    /// Why the actor's previous incarnation ended.
    pub last_failure: Option<String>,
}

struct Record {
    info: ActorInfo,
    #[cfg_attr(
        not(any(test, feature = "chaos")),
        expect(dead_code, reason = "for chaos")
    )]
    cell: ActorCell,
}

/// The status table of all actors. Clones share it.
#[derive(Clone)]
pub(crate) struct Tree {
    records: Arc<Mutex<BTreeMap<String, Record>>>,
    fatal: Arc<Mutex<Option<String>>>,
    /// Counts changes of the actors' status table, so that they can be awaited.
    revision: Arc<watch::Sender<u64>>,
    clock: Clock,
}

impl Tree {
    pub(crate) fn new(clock: Clock) -> Self {
        Self {
            records: Arc::default(),
            fatal: Arc::default(),
            revision: Arc::new(watch::Sender::new(0)),
            clock,
        }
    }

    /// Every actor, parents before their children.
    pub(crate) fn list(&self) -> Vec<ActorInfo> {
        let records = self.records.lock();
        records.values().map(|record| record.info.clone()).collect()
    }

    /// Subscribes to changes of the actors' status table.
    pub(crate) fn changes(&self) -> watch::Receiver<u64> {
        self.revision.subscribe()
    }

    fn changed(&self) {
        self.revision.send_modify(|revision| *revision += 1);
    }

    /// Logs that a supervisor gave up. The root's reason is recorded as the node's stop reason.
    pub(crate) fn gave_up(&self, path: &str, reason: &str) {
        tracing::error!(
            code = "restart_limit",
            supervisor = path,
            reason,
            "supervisor reached its restart limit"
        );
        let is_root = !path.contains('/');
        if is_root {
            *self.fatal.lock() = Some(reason.to_owned());
        }
    }

    /// Why the root supervisor gave up, if it did.
    pub(crate) fn fatal(&self) -> Option<String> {
        self.fatal.lock().clone()
    }

    /// Records the start of an actor's incarnation.
    pub(crate) fn started(&self, path: &str, kind: &'static str, boot_id: BootId, cell: ActorCell) {
        let started_unix_ms = self.clock.unix();
        let mut records = self.records.lock();
        let (restarts, last_failure) = match records.get(path) {
            Some(before) => (before.info.restarts + 1, before.info.last_failure.clone()),
            None => (0, None),
        };
        let info = ActorInfo {
            path: path.to_owned(),
            kind,
            status: ActorState::Running,
            restarts,
            boot_id,
            started_unix_ms,
            last_failure,
        };
        records.insert(path.to_owned(), Record { info, cell });
        drop(records);
        self.changed();
    }

    /// Records the end of an actor's incarnation, and the actor's new state.
    pub(crate) fn ended(&self, path: &str, status: ActorState, reason: &str) {
        if let Some(record) = self.records.lock().get_mut(path) {
            record.info.status = status;
            record.info.last_failure = Some(reason.to_owned());
        }
        self.changed();
    }

    /// Records that an actor and all its descendants were stopped on purpose.
    pub(crate) fn stopped(&self, path: &str) {
        let mut records = self.records.lock();
        if let Some(record) = records.get_mut(path) {
            record.info.status = ActorState::Stopped;
        }
        let below = format!("{path}/");
        let descendants = records
            .range_mut(below.clone()..)
            .take_while(|(at, _)| at.starts_with(&below));
        for (_, record) in descendants {
            record.info.status = ActorState::Stopped;
        }
        drop(records);
        self.changed();
    }
}

#[cfg(any(test, feature = "chaos"))]
impl Tree {
    /// Returns the actor at a path, for fault injection.
    pub(crate) fn cell(&self, path: &str) -> Option<ActorCell> {
        let records = self.records.lock();
        records.get(path).map(|record| record.cell.clone())
    }
}
