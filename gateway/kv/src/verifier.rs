//! Hashes blocks in host memory in full after a GPU has loaded them, at a limited rate, and removes the damaged ones.
//!
//! The block shard has the queue, in which a block waits at most once, until it is hashed or leaves.

use std::time::Duration;

use tokio::sync::mpsc;
use ultrakv_actors::CacheHandle;
use ultrakv_actors::clock::Clock;
use ultrakv_base::to_usize;
use ultrakv_config::HardwareSettings;

/// The bytes that are leased and hashed between two pauses.
const BATCH_BYTES: u64 = 16 << 20;
/// A smaller block counts as this many bytes, for the cost of leasing it.
const BLOCK_BYTES_MIN: u64 = 64 << 10;
/// Between these rates, the verifier needs [`WHOLE_CACHE_SECONDS`] for all blocks.
const BYTES_PER_SECOND_MIN: u64 = 64 << 20;
const BYTES_PER_SECOND_MAX: u64 = 1 << 30;
const WHOLE_CACHE_SECONDS: u64 = 1_024;
const CACHE_TIMEOUT: Duration = Duration::from_secs(10);
/// The pause after the shard was busy.
const RETRY_PAUSE: Duration = Duration::from_secs(1);

/// A handle to the verifying thread, which ends when this is dropped.
pub(crate) struct BackgroundVerifier(mpsc::Sender<()>);

impl BackgroundVerifier {
    /// Starts a thread, so that no request waits behind the checks. Returns `None` without ECC memory: each load is then hashed in full.
    pub(crate) fn start(
        cache: CacheHandle,
        clock: Clock,
        settings: &HardwareSettings,
    ) -> Option<Self> {
        if cache.usable_gpus().is_empty() || !settings.has_ecc() {
            return None;
        }
        let (waker, mut wakes) = mpsc::channel(1);
        let work = async move {
            while wakes.recv().await.is_some() {
                while !wakes.is_closed()
                    && let Some(pause) = hash_batch(&cache, &clock).await
                {
                    tokio::time::sleep(pause).await;
                }
            }
        };
        let runtime = tokio::runtime::Builder::new_current_thread()
            .enable_time()
            .build();
        let thread = std::thread::Builder::new().name("verifier".to_owned());
        if let Err(error) = runtime.and_then(|runtime| thread.spawn(move || runtime.block_on(work)))
        {
            tracing::warn!(code = "verifier_unavailable", %error, "background verification did not start; each load is hashed in full");
            return None;
        }
        Some(Self(waker))
    }

    /// Says that blocks were queued.
    pub(crate) fn wake(&self) {
        // A full channel has a wake-up already.
        let _full = self.0.try_send(());
    }
}

/// Hashes some blocks, and returns the pause that keeps to the rate; `None` if none was queued.
async fn hash_batch(cache: &CacheHandle, clock: &Clock) -> Option<Duration> {
    let blocks_max = to_usize(BATCH_BYTES / BLOCK_BYTES_MIN);
    let Ok(lengths) = cache
        .hash_loaded(BATCH_BYTES, blocks_max, clock.deadline(CACHE_TIMEOUT))
        .await
    else {
        return Some(RETRY_PAUSE);
    };
    let bytes: u64 = lengths
        .iter()
        .map(|length| BLOCK_BYTES_MIN.max(*length))
        .sum();
    let rate =
        (cache.bytes_max() / WHOLE_CACHE_SECONDS).clamp(BYTES_PER_SECOND_MIN, BYTES_PER_SECOND_MAX);
    (bytes > 0).then(|| Duration::from_micros(bytes * 1_000_000 / rate))
}
