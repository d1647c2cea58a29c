//! The node: the root of the supervision tree, and the entry point for `cluster` and the API layers.
//!
//! It starts the cache's branch itself and accepts further branches later. It stops them in reverse order.

use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use ractor::{Actor, ActorRef};
use tokio::sync::{oneshot, watch};

use crate::clock::{Clock, Deadline};
#[cfg(any(test, feature = "chaos"))]
use crate::eviction::EvictionMsg;
use crate::eviction::{EvictionActor, EvictionPort};
use crate::gpu::{GpuActor, GpuTier};
use crate::handle::{CacheParts, DiskTier, NodeLimits};
use crate::persistence::PersistenceActor;
use crate::placement::Placement;
use crate::plan::{GROWTH_MAX, NodePlan};
#[cfg(any(test, feature = "chaos"))]
use crate::prefetch::PrefetchMsg;
use crate::prefetch::{PrefetchActor, PrefetchHandle, PrefetchPort};
#[cfg(any(test, feature = "chaos"))]
use crate::shard::ShardMsg;
use crate::shard::{Arenas, BLOCK_SHARD, ShardActor, ShardLink, ShardPort};
use crate::shrinker::Shrinker;
use crate::supervise::{
    ActorInfo, ActorState, ChildSpec, Supervisor, SupervisorArgs, SupervisorContext, SupervisorMsg,
    Tree,
};
use crate::{BootId, CacheHandle, Coder, Disk, Entropy, EntropyError, Gpus, MemoryFolder};

/// The path of the root supervisor in the supervision tree.
const ROOT: &str = "node";

/// An error starting a node or one of its supervision branches.
#[derive(Debug, thiserror::Error)]
pub enum StartError {
    /// The entropy source for boot ids failed.
    #[error(transparent)]
    Entropy(#[from] EntropyError),
    /// The node's plan names no memory device.
    #[error("a node needs at least one device")]
    NoDevice,
    /// An actor did not start.
    #[error("an actor did not start: {reason}")]
    Actor {
        /// The actor that did not start, and the cause of its failure.
        reason: String,
    },
    /// The node is stopping, or has stopped.
    #[error("the node is not running")]
    Stopped,
}

/// Why a node is no longer running.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum StopReason {
    /// [`Node::stop`] was called.
    Asked,
    /// The root supervisor gave up or was killed, for this reason.
    Failed(String),
}

/// A handle to a running node. Clones share the node.
#[derive(Clone)]
pub struct Node {
    inner: Arc<Inner>,
}

struct Inner {
    cache: CacheHandle,
    clock: Clock,
    entropy: Entropy,
    boot_id: BootId,
    tree: Tree,
    root: ActorRef<SupervisorMsg>,
    stop_requested: Arc<AtomicBool>,
    ended: watch::Receiver<Option<StopReason>>,
}

impl Node {
    /// Starts a node with its cache: a shard on every device, the eviction actor and the prefetch actor.
    ///
    /// # Errors
    /// When the plan is empty, the machine has no randomness, or an actor does not start.
    pub async fn start(plan: NodePlan) -> Result<Self, StartError> {
        Self::start_in(plan, None, Gpus::default(), None).await
    }

    /// As [`Node::start`], with a disk tier, a shard for each of these GPUs, and the blocks in a folder that was opened for this plan
    /// and these GPUs.
    pub async fn start_in(
        mut plan: NodePlan,
        disk: Option<Disk>,
        gpus: Gpus,
        folder: Option<MemoryFolder>,
    ) -> Result<Self, StartError> {
        if plan.devices.is_empty() {
            return Err(StartError::NoDevice);
        }
        let boot_id = BootId::draw(&plan.entropy)?;
        let tree = Tree::new(plan.clock.clone());
        let context = SupervisorContext {
            tree: tree.clone(),
            clock: plan.clock.clone(),
            entropy: plan.entropy.clone(),
            limit: plan.restarts,
        };
        if let Some(disk) = &disk {
            plan.reserve_demotion_headroom();
            disk.attach(boot_id, plan.devices.len(), plan.watcher.clone());
        }
        let (cache, branch) = cache_branch(&plan, disk, gpus, folder);

        let args = SupervisorArgs {
            path: ROOT.to_owned(),
            children: vec![branch],
            context,
        };
        let started = Supervisor::spawn(None, Supervisor, args).await;
        let (root, task) = started.map_err(|error| StartError::Actor {
            reason: error.to_string(),
        })?;
        tree.started(ROOT, "NodeSupervisor", boot_id, root.get_cell());
        tracing::info!(%boot_id, shards = cache.shards(), "node started");
        if let Some(folder) = cache.memory_folder().filter(|it| it.is_in_use()) {
            cache.start_empty(folder);
        }

        let (end, ended) = watch::channel(None);
        let task_tree = tree.clone();
        let task_cache = cache.clone();
        let stop_requested = Arc::new(AtomicBool::new(false));
        let is_stop_requested = Arc::clone(&stop_requested);
        // The only task outside the tree. It waits for the root to exit, and ends with it.
        tokio::spawn(async move {
            // An actor's task does not panic, and the actor has ended even if the task was cancelled.
            let _ = task.await;
            task_cache.close();
            drop(task_cache);
            let reason = match task_tree.fatal() {
                Some(reason) => StopReason::Failed(reason),
                None if is_stop_requested.load(Ordering::SeqCst) => StopReason::Asked,
                None => StopReason::Failed("the root supervisor was killed".to_owned()),
            };
            task_tree.stopped(ROOT);
            end.send_replace(Some(reason));
        });
        Ok(Self {
            inner: Arc::new(Inner {
                cache,
                clock: plan.clock,
                entropy: plan.entropy,
                boot_id,
                tree,
                root,
                stop_requested,
                ended,
            }),
        })
    }

    /// Adds a branch of actors under the root supervisor and starts it; it is restarted and stopped with the others.
    ///
    /// # Errors
    /// When an actor of the branch does not start, or the node is stopping.
    pub async fn attach(&self, branch: ChildSpec) -> Result<(), StartError> {
        let (reply, response) = oneshot::channel();
        let message = SupervisorMsg::Attach {
            spec: branch,
            reply,
        };
        let sent = self.inner.root.send_message(message);
        sent.map_err(|_| StartError::Stopped)?;
        let mut ended = self.inner.ended.clone();
        let attached = tokio::select! {
            biased;
            attached = response => attached.map_err(|_| StartError::Stopped)?,
            _ = ended.wait_for(Option::is_some) => return Err(StartError::Stopped),
        };
        attached.map_err(|reason| StartError::Actor { reason })
    }

    /// The node's cache.
    #[must_use]
    pub fn cache(&self) -> CacheHandle {
        self.inner.cache.clone()
    }

    /// The node's clock.
    #[must_use]
    pub fn clock(&self) -> &Clock {
        &self.inner.clock
    }

    /// The node's entropy source, for ids and secrets.
    #[must_use]
    pub fn entropy(&self) -> &Entropy {
        &self.inner.entropy
    }

    /// The id of this incarnation of the node.
    #[must_use]
    pub fn boot_id(&self) -> BootId {
        self.inner.boot_id
    }

    /// Lists every actor of the node, parents before their children.
    #[must_use]
    pub fn tree(&self) -> Vec<ActorInfo> {
        self.inner.tree.list()
    }

    /// Whether every actor is running.
    #[must_use]
    pub fn is_whole(&self) -> bool {
        let tree = self.tree();
        tree.iter().all(|actor| actor.status == ActorState::Running)
    }

    /// Waits until the list of actors satisfies the predicate.
    pub async fn wait_for_tree(&self, predicate: impl Fn(&[ActorInfo]) -> bool) {
        let mut changes = self.inner.tree.changes();
        while !predicate(&self.tree()) {
            if changes.changed().await.is_err() {
                return;
            }
        }
    }

    /// Waits until the node has stopped, and returns the reason.
    pub async fn stopped(&self) -> StopReason {
        let mut ended = self.inner.ended.clone();
        let reason = ended.wait_for(Option::is_some).await;
        let reason = reason.ok().and_then(|reason| reason.clone());
        reason.unwrap_or_else(|| StopReason::Failed("the node's task is gone".to_owned()))
    }

    /// Stops the node's supervision branches in reverse start order, and kills any that are still running at the deadline. Returns whether
    /// all stopped gracefully.
    pub async fn stop(&self, deadline: Deadline) -> bool {
        let inner = &self.inner;
        let left = inner
            .clock
            .remaining(deadline)
            .max(Duration::from_millis(1));
        inner.stop_requested.store(true, Ordering::SeqCst);
        inner.root.stop(Some("node stopping".to_owned()));
        let in_time = tokio::time::timeout(left, self.stopped()).await.is_ok();
        if !in_time {
            tracing::warn!(
                code = "stop_timed_out",
                "the node did not stop in time; killing it"
            );
            inner.root.kill();
            self.stopped().await;
        }
        in_time
    }
}

impl std::fmt::Debug for Node {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Node")
            .field("boot_id", &self.inner.boot_id)
            .finish_non_exhaustive()
    }
}

/// Builds the cache handle and the supervision branch of the cache's actors.
fn cache_branch(
    plan: &NodePlan,
    disk: Option<Disk>,
    gpus: Gpus,
    folder: Option<MemoryFolder>,
) -> (CacheHandle, ChildSpec) {
    let arenas = Arc::new(Arenas::default());
    let gpus = Arc::new(GpuTier::new(gpus, plan, &arenas));
    let extensions = Arc::new(OnceLock::new());
    let eviction = Arc::new(EvictionPort::default());
    let prefetch = Arc::new(PrefetchPort::default());
    let ports = shard_ports(plan, folder.as_ref());

    let mut children: Vec<ChildSpec> = ports
        .iter()
        .map(|port| {
            let link = ShardLink {
                port: Arc::clone(port),
                shards: Arc::clone(&ports),
                arenas: Arc::clone(&arenas),
                eviction: Arc::clone(&eviction),
                prefetch: Arc::clone(&prefetch),
                watcher: plan.watcher.clone(),
                disk: disk.clone(),
                folder: folder.clone().filter(|_| port.index == BLOCK_SHARD),
                gpus: Arc::clone(&gpus),
                extensions: Arc::clone(&extensions),
            };
            let name = format!("shard-{}", port.index);
            ChildSpec::actor(name, "ShardActor", move |boot_id| {
                (ShardActor, (link.clone(), boot_id))
            })
        })
        .collect();
    let coder = Coder::new(plan.page_bytes, plan.clock.clone());
    let actor = EvictionActor {
        shards: Arc::clone(&ports),
        port: eviction,
        plan: plan.eviction,
        shrinker: Shrinker::new(coder.clone()),
    };
    children.push(ChildSpec::actor("eviction", "EvictionActor", move |_| {
        (actor.clone(), ())
    }));

    let actor = PrefetchActor {
        port: Arc::clone(&prefetch),
        clock: plan.clock.clone(),
        plan: plan.prefetch,
    };
    children.push(ChildSpec::actor("prefetch", "PrefetchActor", move |_| {
        (actor.clone(), ())
    }));

    children.extend(tier_actors(disk.clone(), &gpus));

    let placement = Placement::new(&plan.weights());
    let growth = if folder.is_some() { 1 } else { GROWTH_MAX };
    let limits = NodeLimits::new(plan, growth);
    let prefetch = PrefetchHandle::new(prefetch);
    let disk = disk.map(|disk| DiskTier::new(disk, plan.prefetch.config.read_ahead_blocks_max));
    let handle = CacheHandle::new(CacheParts {
        shards: ports,
        placement,
        limits,
        coder,
        arenas,
        extensions,
        prefetch,
        disk,
        gpus,
        folder,
    });
    let branch = ChildSpec::supervisor("cache", "CacheSupervisor", children);
    (handle, branch)
}

fn shard_ports(plan: &NodePlan, folder: Option<&MemoryFolder>) -> Arc<[Arc<ShardPort>]> {
    let parts = plan.shards().into_iter().zip(&plan.devices).enumerate();
    let ports = parts.map(|(index, (mut shard, device))| {
        if let Some(folder) = folder {
            shard.config.arena_bytes = folder.part_bytes();
        }
        let device = Arc::clone(&device.device);
        Arc::new(ShardPort::new(index, shard, device, plan.clock.clone()))
    });
    ports.collect()
}

/// The actors of the tiers outside the host shards.
fn tier_actors(disk: Option<Disk>, gpus: &GpuTier) -> Vec<ChildSpec> {
    let persistence = disk.iter().flat_map(|disk| {
        (0..disk.store().count()).map(|folder| {
            let name = match folder {
                0 => "persistence".to_owned(),
                _ => format!("persistence-{folder}"),
            };
            let disk = disk.clone();
            ChildSpec::actor(name, "PersistenceActor", move |_| {
                (PersistenceActor(disk.clone(), folder), ())
            })
        })
    });
    let gpus = gpus.shards.iter().cloned().map(|shard| {
        let name = format!("gpu-{}", shard.info().ordinal);
        ChildSpec::actor(name, "GpuActor", move |boot_id| {
            (GpuActor(Arc::clone(&shard)), boot_id)
        })
    });
    persistence.chain(gpus).collect()
}

#[cfg(any(test, feature = "chaos"))]
impl Node {
    /// Kills the actor at `path` immediately. Returns whether it exists.
    #[must_use]
    pub fn kill(&self, path: &str) -> bool {
        let cell = self.inner.tree.cell(path);
        cell.is_some_and(|cell| {
            cell.kill();
            true
        })
    }

    /// Makes an actor of this crate panic while handling a message. Returns whether it exists.
    #[must_use]
    pub fn panic(&self, path: &str) -> bool {
        let cell = self.inner.tree.cell(path);
        // An actor accepts only the message of its own type.
        cell.is_some_and(|cell| {
            cell.send_message(ShardMsg::Panic).is_ok()
                || cell.send_message(EvictionMsg::Panic).is_ok()
                || cell.send_message(PrefetchMsg::Panic).is_ok()
                || cell.send_message(SupervisorMsg::Panic).is_ok()
        })
    }
}
