//! Applies hard pins to the blocks that this node holds, including blocks that arrive after they were pinned.
//!
//! This runs outside the reconciler's pass, so that slot updates do not wait for shards that are busy with blocks.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use tokio::task::JoinHandle;
use ultrakv_cache::{BlockAddress, BlockKey, Pin};
use ultrakv_cluster_protocol::metadata::{Access, PinKey, Sharing, View};

use super::Reconciler;
use crate::local::LocalNode;

/// The interval at which pins are applied again, for blocks that arrived after they were pinned.
const REAPPLY_INTERVAL_MS: u64 = 5_000;
/// Blocks per pin request.
const BLOCKS_MAX: usize = 1_024;
/// The timeout of one pin request.
const PIN_TIMEOUT: Duration = Duration::from_secs(1);

/// Pinned blocks, by domain.
type Pinned = BTreeMap<Sharing, Vec<BlockAddress>>;

/// The pins that were last applied, and when.
type AppliedPins = Option<(Arc<Access>, u64)>;

/// The hard pins that were last applied, and the task that is applying them now.
#[derive(Default)]
pub(super) struct PinKeeper {
    /// The last set of pins that was applied completely, and when.
    applied: Arc<Mutex<AppliedPins>>,
    /// The task that applies pins; at most one runs at a time.
    task: Option<JoinHandle<()>>,
}

impl Reconciler {
    /// Starts a task that releases removed pins and applies the current ones to local blocks.
    pub(super) fn follow_pins(&mut self, view: &View) {
        let keeper = &mut self.pin_keeper;
        if keeper.task.as_ref().is_some_and(|task| !task.is_finished()) {
            return; // The next pass tries again.
        }
        let now_ms = self.parts.local.clock.now().0;
        let access = Arc::<Access>::clone(view.shared_access());
        let former = keeper.applied.lock().clone();
        let is_fresh = former.as_ref().is_some_and(|(applied, at_ms)| {
            Arc::ptr_eq(applied, &access) && now_ms.saturating_sub(*at_ms) < REAPPLY_INTERVAL_MS
        });
        if is_fresh {
            return;
        }
        let ended = former.map_or_else(Pinned::new, |(applied, _)| {
            let pins = applied.pins().map(|(pin, _)| pin);
            pinned(pins.filter(|pin| access.pin(pin).is_none()))
        });
        let local = Arc::clone(&self.parts.local);
        let applied = Arc::clone(&keeper.applied);
        // Bounded by the number of pins and the time for each batch.
        keeper.task = Some(tokio::spawn(async move {
            // Release removed pins first. If more were pinned before that succeeded, the record of what is pinned would be lost.
            if local.set_pins(ended, Pin::None).await {
                let pins = pinned(access.pins().map(|(pin, _)| pin));
                local.set_pins(pins, Pin::Hard).await;
                *applied.lock() = Some((access, now_ms));
            }
        }));
    }
}

fn pinned<'a>(pins: impl Iterator<Item = &'a PinKey>) -> Pinned {
    let mut pinned = Pinned::new();
    for PinKey { sharing, key } in pins {
        let key = BlockKey::from_bytes(*key);
        let block = BlockAddress { key, run: key };
        match pinned.get_mut(sharing) {
            Some(blocks) => blocks.push(block),
            None => {
                pinned.insert(sharing.clone(), vec![block]);
            }
        }
    }
    pinned
}

impl LocalNode {
    /// Sets the pin of these blocks, and returns whether every shard responded. A block that is absent, or exceeds the capacity for
    /// pins, is tried again later.
    async fn set_pins(&self, pins: Pinned, pin: Pin) -> bool {
        let domains = self.domains.load_full();
        let mut is_done = true;
        for (sharing, blocks) in pins {
            let Some(domain) = domains.of(&sharing) else {
                continue;
            };
            for blocks in blocks.chunks(BLOCKS_MAX) {
                let deadline = self.clock.deadline(PIN_TIMEOUT);
                if let Err(error) = self.cache.pin(&domain, blocks, pin, deadline).await {
                    tracing::debug!(%error, "failed to apply hard pins; retrying");
                    is_done = false;
                }
            }
        }
        is_done
    }
}
