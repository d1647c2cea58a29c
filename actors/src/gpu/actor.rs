//! The actor of a GPU shard. Its promotions run in tasks that end with it, so it never waits for a copy.

use std::sync::Arc;
use std::time::Duration;

use ractor::{Actor, ActorProcessingErr, ActorRef};
use tokio::sync::{Mutex, OwnedSemaphorePermit};
use tokio::task::JoinSet;
use ultrakv_cache::BlockAddress;

use super::GpuShard;
use crate::{BootId, CacheHandle, Domain};

/// Time between two checks for expired blocks and for the loss of the GPU.
const TICK: Duration = Duration::from_secs(1);

/// Blocks to copy from the host to a GPU.
pub(crate) struct Promotion {
    pub(crate) cache: CacheHandle,
    pub(crate) domain: Domain,
    pub(crate) addresses: Vec<BlockAddress>,
}

pub(crate) enum GpuMsg {
    Promote(Box<Promotion>, OwnedSemaphorePermit),
    Tick,
}

impl ractor::Message for GpuMsg {}

pub(crate) struct GpuActor(pub(crate) Arc<GpuShard>);

#[derive(Default)]
pub(crate) struct Promotions {
    tasks: JoinSet<()>,
    /// A lock that serializes promotions to a GPU, so that none takes the space that another has freed.
    serial: Arc<Mutex<()>>,
}

impl Actor for GpuActor {
    type Msg = GpuMsg;
    type State = Promotions;
    type Arguments = BootId;

    async fn pre_start(
        &self,
        myself: ActorRef<GpuMsg>,
        incarnation: BootId,
    ) -> Result<Promotions, ActorProcessingErr> {
        self.0.begin(incarnation, myself.clone());
        myself.send_message(GpuMsg::Tick)?;
        let mut promotions = Promotions::default();
        if self.0.gpu.takes_blocks() {
            // An engine that starts later then finds the context when it measures the free memory.
            let shard = Arc::clone(&self.0);
            promotions
                .tasks
                .spawn(async move { _ = shard.gpu.open().await });
        }
        Ok(promotions)
    }

    async fn handle(
        &self,
        myself: ActorRef<GpuMsg>,
        message: GpuMsg,
        promotions: &mut Promotions,
    ) -> Result<(), ActorProcessingErr> {
        // A task that panicked restarts the shard.
        while let Some(ended) = promotions.tasks.try_join_next() {
            ended?;
        }
        let shard = Arc::clone(&self.0);
        match message {
            GpuMsg::Promote(promotion, permit) => {
                let serial = Arc::clone(&promotions.serial);
                promotions.tasks.spawn(async move {
                    let _guard = serial.lock().await;
                    let domain = &promotion.domain;
                    let addresses = &promotion.addresses;
                    promotion.cache.upload_all(&shard, domain, addresses).await;
                    drop(permit);
                });
            }
            GpuMsg::Tick => {
                let now = shard.clock.now();
                shard.withdraw_if_lost();
                shard.remove_where(|block| block.is_expired(now));
                myself.send_after(TICK, || GpuMsg::Tick);
            }
        }
        Ok(())
    }
}
