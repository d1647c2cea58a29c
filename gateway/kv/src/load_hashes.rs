//! Hashes a block once for all the GPUs that load it at about the same time, as the ranks of one engine do.

use std::collections::BTreeMap;
use std::time::Duration;

use futures::FutureExt as _;
use futures::future::{BoxFuture, Shared};
use parking_lot::Mutex;
use ultrakv_actors::BlockLease;
use ultrakv_actors::clock::{Clock, Stopwatch};
use ultrakv_cache::BlockKey;
use ultrakv_cache::Sample;
use ultrakv_gpu::Uuid;

use crate::blocks::verify;

/// The longest time for which a hash vouches for a block.
const AGE_MAX: Duration = Duration::from_secs(1);
const HASHES_MAX: usize = 1 << 16;

/// A task that hashes a block, and returns its sample if it is intact.
type Hashing = Shared<BoxFuture<'static, Option<Sample>>>;

/// The hash on which a load relies.
pub(crate) enum LoadHash {
    Own(Hashing),
    /// It was begun for another GPU, so a failure may concern a block that has been replaced since.
    Borrowed(Hashing),
}

pub(crate) struct LoadHashes {
    clock: Clock,
    recent: Mutex<Recent>,
}

struct Recent {
    began: Stopwatch,
    /// By each block's key and checksum, with the GPUs that have used the hash.
    hashes: BTreeMap<(BlockKey, u64), (Hashing, Vec<Uuid>)>,
}

impl LoadHashes {
    pub(crate) fn new(clock: Clock) -> Self {
        let recent = Mutex::new(Recent {
            began: clock.stopwatch(),
            hashes: BTreeMap::new(),
        });
        Self { clock, recent }
    }

    /// Begins to hash a block, unless that has just been done for other GPUs only.
    pub(crate) fn begin(&self, key: BlockKey, lease: &BlockLease, gpu: Uuid) -> LoadHash {
        let name = (key, lease.header.checksum);
        let mut recent = self.recent.lock();
        if recent.began.elapsed() > AGE_MAX || recent.hashes.len() >= HASHES_MAX {
            recent.hashes.clear();
            recent.began = self.clock.stopwatch();
        }
        if let Some((hashing, gpus)) = recent.hashes.get_mut(&name)
            && !gpus.contains(&gpu)
        {
            gpus.push(gpu);
            return LoadHash::Borrowed(hashing.clone());
        }
        let task = tokio::spawn(hash(key, lease.clone()));
        let hashing = task.map(|it| it.ok().flatten()).boxed().shared();
        recent.hashes.insert(name, (hashing.clone(), vec![gpu]));
        LoadHash::Own(hashing)
    }
}

async fn hash(key: BlockKey, lease: BlockLease) -> Option<Sample> {
    let sample = lease.sample();
    verify(&key, &lease, |_| {}).await.then_some(sample)
}
