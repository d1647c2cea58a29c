//! The persistence actor: writes the queue to disk, runs other writes in between, and does periodic maintenance.

use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use ractor::{Actor, ActorProcessingErr, ActorRef};
use tokio::task::{JoinHandle, spawn_blocking};
use ultrakv_disk::Store;

use super::{Disk, meters};

/// Time between two rounds of the disk tier's maintenance. What was written is synced by the next round.
const TICK: Duration = Duration::from_secs(1);

pub(crate) enum PersistenceMsg {
    /// Blocks are queued for writing. At most one such message is pending.
    Write,
    /// Runs a blocking job. Each job holds a permit.
    Run(Box<dyn FnOnce(&Store) + Send>),
    Tick,
}

impl ractor::Message for PersistenceMsg {}

pub(crate) struct PersistenceActor(pub(crate) Disk);

impl Actor for PersistenceActor {
    type Msg = PersistenceMsg;
    /// The latest background sync.
    type State = Option<JoinHandle<()>>;
    type Arguments = ();

    async fn pre_start(
        &self,
        myself: ActorRef<PersistenceMsg>,
        (): (),
    ) -> Result<Self::State, ActorProcessingErr> {
        let inner = &self.0.inner;
        inner.actor.store(Some(Arc::new(myself.clone())));
        myself.send_message(PersistenceMsg::Write)?;
        myself.send_message(PersistenceMsg::Tick)?;
        Ok(None)
    }

    async fn handle(
        &self,
        myself: ActorRef<PersistenceMsg>,
        message: PersistenceMsg,
        syncing: &mut Self::State,
    ) -> Result<(), ActorProcessingErr> {
        let disk = &self.0;
        let (store, now) = (Arc::clone(&disk.inner.store), disk.now());
        match message {
            PersistenceMsg::Write => {
                disk.inner.is_woken.store(false, Ordering::SeqCst);
                // One batch at a time, so that jobs are not starved.
                if spawn_blocking(move || store.write_queued(now)).await? {
                    disk.wake();
                }
                if syncing.as_ref().is_none_or(JoinHandle::is_finished) {
                    let store = Arc::clone(&disk.inner.store);
                    *syncing = Some(spawn_blocking(move || store.sync_full_segment()));
                }
            }
            PersistenceMsg::Run(job) => spawn_blocking(move || job(&store)).await?,
            PersistenceMsg::Tick => {
                spawn_blocking(move || store.maintain(now)).await?;
                meters::publish(&disk.report());
                myself.send_after(TICK, || PersistenceMsg::Tick);
            }
        }
        Ok(())
    }
}
