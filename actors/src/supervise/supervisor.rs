//! The supervisor: restarts children one-for-one, and fails itself when they exceed the restart limit.
//!
//! ```text
//!   child dies ──► within the limit ──► wait (0, 10, 20 ... ms) ──► restart it with a new boot id
//!              └─► limit exceeded  ──► this supervisor fails; ractor kills the other children;
//!                                      its parent restarts it, or, at the root, the node stops
//! ```

use std::collections::BTreeMap;
use std::time::Duration;

use ractor::{Actor, ActorCell, ActorId, ActorProcessingErr, ActorRef, SupervisionEvent};
use tokio::sync::oneshot;

use super::child::{ChildSpec, Role};
use super::intensity::{Intensity, RestartLimit, Verdict};
use super::tree::{ActorState, Tree};
use crate::clock::Clock;
use crate::telemetry;
use crate::{BootId, Entropy};

/// The context shared by all supervisors of a node.
#[derive(Clone)]
pub(crate) struct SupervisorContext {
    pub(crate) tree: Tree,
    pub(crate) clock: Clock,
    pub(crate) entropy: Entropy,
    pub(crate) limit: RestartLimit,
}

/// An actor that starts its children and restarts them when they die.
pub(crate) struct Supervisor;

/// The startup arguments of a supervisor.
pub(crate) struct SupervisorArgs {
    pub(crate) path: String,
    pub(crate) children: Vec<ChildSpec>,
    pub(crate) context: SupervisorContext,
}

/// A message to a supervisor.
pub(crate) enum SupervisorMsg {
    /// The wait before the named child's restart is over.
    Restart { name: String },
    /// Starts and supervises one more child. Only for the root, since a restarted supervisor would forget the child.
    Attach {
        spec: ChildSpec,
        reply: oneshot::Sender<Result<(), String>>,
    },
    /// Makes the supervisor panic while it handles a message, for fault injection.
    #[cfg(any(test, feature = "chaos"))]
    Panic,
}

impl ractor::Message for SupervisorMsg {}

/// The state of a running supervisor.
pub(crate) struct SupervisorState {
    args: SupervisorArgs,
    intensity: Intensity,
    alive: Vec<(ActorId, String)>,
}

impl SupervisorState {
    fn path_of(&self, name: &str) -> String {
        format!("{}/{name}", self.args.path)
    }

    fn spec(&self, name: &str) -> Option<ChildSpec> {
        let mut children = self.args.children.iter();
        children.find(|spec| spec.name == name).cloned()
    }

    /// Starts one incarnation of a child and records it.
    async fn start(
        &mut self,
        myself: &ActorCell,
        spec: &ChildSpec,
    ) -> Result<(), ActorProcessingErr> {
        let context = &self.args.context;
        let boot_id = BootId::draw(&context.entropy)?;
        let path = self.path_of(&spec.name);
        let cell = match &spec.role {
            Role::Worker(start) => start(myself.clone(), boot_id).await?,
            Role::Supervisor(children) => {
                let args = SupervisorArgs {
                    path: path.clone(),
                    children: children.to_vec(),
                    context: context.clone(),
                };
                // Boxed because the future is recursive: it contains the starts of the children.
                let spawn = Supervisor::spawn_linked(None, Supervisor, args, myself.clone());
                let spawn: futures::future::BoxFuture<'_, _> = Box::pin(spawn);
                spawn.await?.0.get_cell()
            }
        };
        self.alive.push((cell.get_id(), spec.name.clone()));
        tracing::debug!(actor = path, kind = spec.kind, boot_id = %boot_id, "actor started");
        context.tree.started(&path, spec.kind, boot_id, cell);
        Ok(())
    }

    /// Records a child's death, and restarts it now or after a delay, or gives up.
    async fn handle_exit(
        &mut self,
        myself: &ActorRef<SupervisorMsg>,
        name: &str,
        reason: &str,
    ) -> Result<(), ActorProcessingErr> {
        let path = self.path_of(name);
        let Some(spec) = self.spec(name) else {
            return Ok(());
        };
        let mut reason = reason.to_owned();
        loop {
            let context = &self.args.context;
            match self.intensity.died(context.clock.now()) {
                Verdict::Escalate => {
                    context.tree.ended(&path, ActorState::Stopped, &reason);
                    let limit = self.intensity.limit();
                    let reason = format!(
                        "{path} died more than {} times within {} ms; last failure: {reason}",
                        limit.restarts_max, limit.window_ms
                    );
                    context.tree.gave_up(&self.args.path, &reason);
                    return Err(reason.into());
                }
                Verdict::Restart { after_ms: 0 } => {
                    tracing::warn!(
                        code = "actor_died",
                        actor = path,
                        reason,
                        "actor died; restarting it"
                    );
                    context.tree.ended(&path, ActorState::Restarting, &reason);
                    telemetry::restarted(spec.kind);
                    let cell = myself.get_cell();
                    let Err(error) = self.start(&cell, &spec).await else {
                        return Ok(());
                    };
                    reason = error.to_string();
                }
                Verdict::Restart { after_ms } => {
                    tracing::warn!(
                        code = "actor_died",
                        actor = path,
                        reason,
                        after_ms,
                        "actor died; restarting it after a delay"
                    );
                    context.tree.ended(&path, ActorState::Restarting, &reason);
                    telemetry::restarted(spec.kind);
                    let name = name.to_owned();
                    let wait = Duration::from_millis(after_ms);
                    myself.send_after(wait, || SupervisorMsg::Restart { name });
                    return Ok(());
                }
            }
        }
    }

    async fn attach(
        &mut self,
        myself: &ActorCell,
        spec: ChildSpec,
    ) -> Result<(), ActorProcessingErr> {
        if self.spec(&spec.name).is_some() {
            return Err(format!("there is already a child named {}", spec.name).into());
        }
        self.start(myself, &spec).await?;
        self.args.children.push(spec);
        Ok(())
    }
}

impl Actor for Supervisor {
    type Msg = SupervisorMsg;
    type State = SupervisorState;
    type Arguments = SupervisorArgs;

    async fn pre_start(
        &self,
        myself: ActorRef<Self::Msg>,
        args: SupervisorArgs,
    ) -> Result<SupervisorState, ActorProcessingErr> {
        let specs = args.children.clone();
        let limit = args.context.limit;
        let is_root = !args.path.contains('/');
        let intensity = Intensity::new(if is_root { limit.of_root() } else { limit });
        let mut state = SupervisorState {
            args,
            intensity,
            alive: Vec::with_capacity(specs.len()),
        };
        let cell = myself.get_cell();
        for spec in &specs {
            let started = state.start(&cell, spec).await;
            started.map_err(|error| format!("{}: {error}", state.path_of(&spec.name)))?;
        }
        Ok(state)
    }

    async fn handle(
        &self,
        myself: ActorRef<Self::Msg>,
        message: SupervisorMsg,
        state: &mut SupervisorState,
    ) -> Result<(), ActorProcessingErr> {
        match message {
            SupervisorMsg::Restart { name } => {
                let cell = myself.get_cell();
                let Some(spec) = state.spec(&name) else {
                    return Ok(());
                };
                match state.start(&cell, &spec).await {
                    Ok(()) => Ok(()),
                    Err(error) => state.handle_exit(&myself, &name, &error.to_string()).await,
                }
            }
            SupervisorMsg::Attach { spec, reply } => {
                let attached = state.attach(&myself.get_cell(), spec).await;
                // The child stays attached even if the caller has gone.
                let _ = reply.send(attached.map_err(|error| error.to_string()));
                Ok(())
            }
            #[cfg(any(test, feature = "chaos"))]
            #[expect(clippy::panic, reason = "the message orders it")]
            SupervisorMsg::Panic => panic!("told to panic"),
        }
    }

    async fn handle_supervisor_evt(
        &self,
        myself: ActorRef<Self::Msg>,
        event: SupervisionEvent,
        state: &mut SupervisorState,
    ) -> Result<(), ActorProcessingErr> {
        let (child, reason) = match event {
            // Drop the last state before the next incarnation starts: it may own memory that the next one waits for.
            SupervisionEvent::ActorTerminated(child, last_state, reason) => {
                drop(last_state);
                (child, reason.unwrap_or_else(|| "stopped".to_owned()))
            }
            SupervisionEvent::ActorFailed(child, error) => (child, error.to_string()),
            SupervisionEvent::ActorStarted(_)
            | SupervisionEvent::ProcessGroupChanged(_)
            | SupervisionEvent::PidLifecycleEvent(_) => return Ok(()),
        };
        let id = child.get_id();
        let Some(at) = state.alive.iter().position(|(alive, _)| *alive == id) else {
            return Ok(());
        };
        let (_, name) = state.alive.swap_remove(at);
        state.handle_exit(&myself, &name, &reason).await
    }

    async fn post_stop(
        &self,
        myself: ActorRef<Self::Msg>,
        state: &mut SupervisorState,
    ) -> Result<(), ActorProcessingErr> {
        // Stop in reverse start order, so that listeners stop before their dependencies. There is no timeout here: the caller that
        // stops the node has one, and kills the rest when it expires.
        let cells = myself.get_children().into_iter();
        let cells = BTreeMap::from_iter(cells.map(|cell| (cell.get_id(), cell)));
        let alive = BTreeMap::from_iter(state.alive.iter().map(|(id, name)| (name, id)));
        for spec in state.args.children.iter().rev() {
            let Some(id) = alive.get(&spec.name) else {
                continue;
            };
            if let Some(child) = cells.get(id) {
                let stopped = child
                    .stop_and_wait(Some("node stopping".to_owned()), None)
                    .await;
                if stopped.is_err() {
                    tracing::debug!(actor = spec.name, "actor was already stopping");
                }
            }
            let path = state.path_of(&spec.name);
            state.args.context.tree.stopped(&path);
        }
        Ok(())
    }
}
