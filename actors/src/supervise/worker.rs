//! Runs a long-lived task as an actor. The task starts and stops with the actor, and the supervisor restarts it when it fails.

use std::panic::AssertUnwindSafe;
use std::sync::Arc;

use futures::FutureExt as _;
use futures::future::BoxFuture;
use ractor::{Actor, ActorProcessingErr, ActorRef};
use tokio::task::JoinHandle;

use super::ChildSpec;

/// The reason why a worker's task ended.
pub type Failed = String;

type Work = Arc<dyn Fn() -> BoxFuture<'static, Failed> + Send + Sync>;

/// An actor that only runs one long-lived task.
#[derive(Clone)]
struct Worker {
    work: Work,
}

enum WorkerMsg {
    Ended(Failed),
}

impl ractor::Message for WorkerMsg {}

/// Aborts the task when the actor stops.
struct WorkGuard(JoinHandle<()>);

impl Drop for WorkGuard {
    fn drop(&mut self) {
        self.0.abort();
    }
}

/// Returns an actor that calls `begin` on each start and runs the resulting task. The task ends only by failing, and the
/// supervisor's restart limit decides when to give up.
pub fn worker<B, W>(name: &'static str, kind: &'static str, begin: B) -> ChildSpec
where
    B: Fn() -> W + Send + Sync + 'static,
    W: Future<Output = Failed> + Send + 'static,
{
    let work: Work = Arc::new(move || begin().boxed());
    let worker = Worker { work };
    ChildSpec::actor(name, kind, move |_| (worker.clone(), ()))
}

impl Actor for Worker {
    type Msg = WorkerMsg;
    type State = WorkGuard;
    type Arguments = ();

    async fn pre_start(
        &self,
        myself: ActorRef<WorkerMsg>,
        (): (),
    ) -> Result<WorkGuard, ActorProcessingErr> {
        let work = (self.work)();
        let task = tokio::spawn(async move {
            let ended = AssertUnwindSafe(work).catch_unwind().await;
            let why = ended.unwrap_or_else(|_| "it panicked".to_owned());
            // The actor may have stopped already.
            let _ = myself.send_message(WorkerMsg::Ended(why));
        });
        Ok(WorkGuard(task))
    }

    async fn handle(
        &self,
        _myself: ActorRef<WorkerMsg>,
        WorkerMsg::Ended(why): WorkerMsg,
        _working: &mut WorkGuard,
    ) -> Result<(), ActorProcessingErr> {
        Err(why.into())
    }
}
