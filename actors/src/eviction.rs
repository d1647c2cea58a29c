//! The eviction actor: keeps headroom in every shard, so that writes rarely have to evict.
//!
//! On memory pressure and on a tick, it asks the shards to evict in short rounds until all are below their low watermarks. It
//! never occupies a shard for longer than one batch. The cache chooses which blocks to evict and which to shrink instead.
//! Shrinking runs in the background, and the shard is checked again afterwards.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use arc_swap::ArcSwapOption;
use ractor::{Actor, ActorProcessingErr, ActorRef};

use crate::plan::EvictionPlan;
use crate::shard::{EvictionOutcome, EvictionStep, ShardMsg, ShardPort};
use crate::shrinker::Shrinker;

/// How long the actor waits for one shard's eviction step before moving on. A busy or dead shard is retried at the next tick.
const STEP_MS_MAX: u64 = 2_000;

/// Most consecutive eviction steps per shard before other messages are handled: 64 batches of 64 blocks.
const STEPS_MAX: u32 = 64;

/// A message to the eviction actor.
pub(crate) enum EvictionMsg {
    /// A shard crossed its high watermark, or has more blocks to move. At most one such message per shard is pending.
    Pressure { shard: usize },
    /// A shard's victims were shrunk or evicted. At most one such message per shard is pending.
    Shrunk { shard: usize },
    /// Triggers the periodic eviction check of all shards.
    Tick,
    /// Makes the actor panic while it handles a message, for fault injection.
    #[cfg(any(test, feature = "chaos"))]
    Panic,
}

impl ractor::Message for EvictionMsg {}

/// The handle through which shards reach the eviction actor's current incarnation.
#[derive(Debug, Default)]
pub(crate) struct EvictionPort {
    actor: ArcSwapOption<ActorRef<EvictionMsg>>,
}

impl EvictionPort {
    /// Has a new round of eviction steps run on a shard, unless one is pending. If the eviction actor is restarting, its first tick does.
    pub(crate) fn check_again(&self, shard: &ShardPort) {
        if !shard.is_pressure_signaled.swap(true, Ordering::SeqCst) {
            self.send(EvictionMsg::Pressure { shard: shard.index });
        }
    }

    pub(crate) fn send(&self, message: EvictionMsg) {
        if let Some(actor) = &*self.actor.load() {
            let _ = actor.send_message(message);
        }
    }
}

/// The eviction actor, with the state that all its incarnations share.
#[derive(Clone)]
pub(crate) struct EvictionActor {
    pub(crate) shards: Arc<[Arc<ShardPort>]>,
    pub(crate) port: Arc<EvictionPort>,
    pub(crate) plan: EvictionPlan,
    pub(crate) shrinker: Shrinker,
}

impl EvictionActor {
    /// Schedules the next tick. Only one is pending at a time, so that ticks do not pile up behind slow shards.
    fn tick_later(&self, myself: &ActorRef<EvictionMsg>) {
        let period = Duration::from_millis(self.plan.tick_ms.max(1));
        myself.send_after(period, || EvictionMsg::Tick);
    }

    /// Runs one eviction step on a shard.
    async fn step(&self, shard: &ShardPort, begun: bool) -> EvictionOutcome {
        let deadline = shard.clock.deadline(Duration::from_millis(STEP_MS_MAX));
        let step = EvictionStep {
            batch_blocks_max: self.plan.batch_blocks_max,
            is_continuation: begun,
            shrink: self.shrinker.terms(),
        };
        let Ok(permit) = shard.gate.order() else {
            return EvictionOutcome::default();
        };
        let relief = shard.call(&permit, step, deadline, ShardMsg::Evict).await;
        // A shard that does not reply is busy, or dead and empty; either way it is skipped for now.
        relief.unwrap_or_default()
    }

    /// Runs eviction steps on these shards round-robin until none needs another.
    async fn relieve(&self, mut pressed: BTreeSet<usize>, begun: bool) {
        for round in 0..STEPS_MAX {
            let mut again = BTreeSet::new();
            for index in pressed {
                let Some(shard) = self.shards.get(index) else {
                    continue;
                };
                shard.is_pressure_signaled.store(false, Ordering::SeqCst);
                let relief = self.step(shard, begun || round > 0).await;
                if !relief.candidates.is_empty() {
                    // When shrinking ends, the shard is checked again.
                    let port = Arc::clone(&self.port);
                    self.shrinker
                        .shrink(Arc::clone(shard), relief.candidates, port);
                } else if relief.more {
                    again.insert(index);
                }
            }
            if again.is_empty() {
                return;
            }
            pressed = again;
        }
    }
}

impl Actor for EvictionActor {
    type Msg = EvictionMsg;
    type State = ();
    type Arguments = ();

    async fn pre_start(
        &self,
        myself: ActorRef<EvictionMsg>,
        (): (),
    ) -> Result<(), ActorProcessingErr> {
        self.port.actor.store(Some(Arc::new(myself.clone())));
        self.tick_later(&myself);
        Ok(())
    }

    async fn handle(
        &self,
        myself: ActorRef<EvictionMsg>,
        message: EvictionMsg,
        (): &mut (),
    ) -> Result<(), ActorProcessingErr> {
        match message {
            EvictionMsg::Pressure { shard } => {
                self.relieve(BTreeSet::from([shard]), false).await;
            }
            EvictionMsg::Shrunk { shard } => self.relieve(BTreeSet::from([shard]), true).await,
            EvictionMsg::Tick => {
                self.relieve((0..self.shards.len()).collect(), false).await;
                self.tick_later(&myself);
            }
            #[cfg(any(test, feature = "chaos"))]
            #[expect(clippy::panic, reason = "the message orders it")]
            EvictionMsg::Panic => panic!("told to panic"),
        }
        Ok(())
    }
}
