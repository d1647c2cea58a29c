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

use super::{Reconciler, ReconcilerShared};

/// How often it is looked for blocks that came here since they were pinned.
const KEEP_EVERY_MS: u64 = 5_000;
/// Blocks asked about at once.
const BLOCKS_MAX: usize = 1_024;
/// The time for them.
const KEEP_WITHIN: Duration = Duration::from_secs(1);

/// Pinned blocks, by whose they are.
type Pinned = BTreeMap<Sharing, Vec<BlockAddress>>;

/// What was carried out last, and when.
type Kept = Option<(Arc<Access>, u64)>;

/// The hard pins that were last applied, and the task that is applying them now.
#[derive(Default)]
pub(super) struct PinKeeper {
    /// What was carried out last, as a whole, and when.
    kept: Arc<Mutex<Kept>>,
    /// At most one at a time.
    task: Option<JoinHandle<()>>,
}

impl Reconciler {
    /// Has somebody pin what is to be kept and is here, and let go what is not any more.
    pub(super) fn follow_pins(&mut self, view: &View) {
        let keeper = &mut self.keeper;
        if keeper.task.as_ref().is_some_and(|task| !task.is_finished()) {
            return; // The next turn looks again.
        }
        let now_ms = self.directed.clock.now().0;
        let access = Arc::<Access>::clone(view.shared_access());
        let former = keeper.kept.lock().clone();
        let is_fresh = former.as_ref().is_some_and(|(kept, at_ms)| {
            Arc::ptr_eq(kept, &access) && now_ms.saturating_sub(*at_ms) < KEEP_EVERY_MS
        });
        if is_fresh {
            return;
        }
        let ended = former.map_or_else(Pinned::new, |(kept, _)| {
            let pins = kept.pins().map(|(pin, _)| pin);
            pinned(pins.filter(|pin| access.pin(pin).is_none()))
        });
        let (directed, kept) = (Arc::clone(&self.directed), Arc::clone(&keeper.kept));
        // Bounded by the number of pins and the time for each batch.
        keeper.task = Some(tokio::spawn(async move {
            // First what is to be let go: were more pinned before that is done, it could not be told what was.
            if directed.set_pins(ended, Pin::None).await {
                let pins = pinned(access.pins().map(|(pin, _)| pin));
                directed.set_pins(pins, Pin::Hard).await;
                *kept.lock() = Some((access, now_ms));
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

impl ReconcilerShared {
    /// Whether every shard heard of it. A block that is not here, or for whose pin there is no room, is looked for again later.
    async fn set_pins(&self, pins: Pinned, pin: Pin) -> bool {
        let domains = self.domains.load_full();
        let mut is_done = true;
        for (sharing, blocks) in pins {
            let Some(domain) = domains.of(&sharing) else {
                continue;
            };
            for blocks in blocks.chunks(BLOCKS_MAX) {
                let deadline = self.clock.deadline(KEEP_WITHIN);
                if let Err(error) = self.cache.pin(&domain, blocks, pin, deadline).await {
                    tracing::debug!(%error, "failed to apply hard pins; retrying");
                    is_done = false;
                }
            }
        }
        is_done
    }
}
