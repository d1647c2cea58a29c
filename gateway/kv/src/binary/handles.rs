//! Handles of resolved chains, which let a transfer in many requests send and hash each key once.

use std::collections::{BTreeMap, VecDeque};
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};

use parking_lot::Mutex;
use ultrakv_actors::Entropy;
use ultrakv_base::to_usize;
use ultrakv_cache::{BlockAddress, Namespace};
use ultrakv_gateway_core::problem::Problem;

/// All chain handles of a node hold one key for this many bytes of its budget, and at least `KEYS_MIN`. A key takes 72 bytes.
const BUDGET_BYTES_PER_KEY: u64 = 128 << 10;
const KEYS_MIN: usize = 1 << 20;
/// The fixed overhead of a chain handle, in keys, that is charged against that limit.
const OVERHEAD_KEYS: usize = 8;
/// An engine keeps a handle for each running request.
const CONNECTION_HANDLES_MAX: usize = 1_024;

/// The block addresses of a chain, kept behind a handle so that later requests need not resend and rehash its keys.
pub(super) struct Resolved {
    pub(super) namespace: Namespace,
    pub(super) addresses: Vec<BlockAddress>,
    /// A hash of each prefix, for the history of prompts.
    pub(super) hashes: Vec<u64>,
    /// The position in the chain at which the first `LOAD` began; `usize::MAX` before that.
    first_loaded: AtomicUsize,
}

impl Resolved {
    pub(super) const fn new(
        namespace: Namespace,
        addresses: Vec<BlockAddress>,
        hashes: Vec<u64>,
    ) -> Self {
        Self {
            namespace,
            addresses,
            hashes,
            first_loaded: AtomicUsize::new(usize::MAX),
        }
    }

    /// Whether a load from this position begins a transfer, as opposed to continuing one.
    pub(super) fn begins_transfer(&self, position: usize) -> bool {
        let order = Ordering::Relaxed;
        let first = self
            .first_loaded
            .compare_exchange(usize::MAX, position, order, order);
        first.is_ok() || first == Err(position)
    }
}

/// A node's table of chain handles: ids by which clients refer to a chain whose keys they have already sent.
pub(super) struct Handles(Mutex<Table>);

#[derive(Default)]
struct Table {
    /// Each chain by its handle, with the chain's key in `by_age`.
    chains: BTreeMap<u64, (u64, Arc<Resolved>)>,
    by_age: BTreeMap<u64, u64>,
    /// Counts creations and uses.
    clock: u64,
    keys: usize,
    keys_max: usize,
}

impl Table {
    /// Makes a handle the last to be evicted at the node's limit.
    fn touch(&mut self, handle: u64) {
        if let Some((age, _)) = self.chains.get_mut(&handle) {
            self.by_age.remove(age);
            self.clock += 1;
            *age = self.clock;
            self.by_age.insert(self.clock, handle);
        }
    }

    fn remove(&mut self, handle: u64) {
        if let Some((age, chain)) = self.chains.remove(&handle) {
            self.by_age.remove(&age);
            self.keys -= chain.addresses.len() + OVERHEAD_KEYS;
            metrics::gauge!("ultrakv_binary_handles").decrement(1);
        }
    }
}

impl Handles {
    pub(super) fn new(budget_bytes: u64) -> Self {
        let keys = to_usize(budget_bytes / BUDGET_BYTES_PER_KEY);
        Self(Mutex::new(Table {
            keys_max: keys.max(KEYS_MIN),
            ..Table::default()
        }))
    }

    pub(super) fn contains(&self, handle: u64) -> bool {
        self.0.lock().chains.contains_key(&handle)
    }

    /// The chain of a handle, if it is of this namespace and has at least `kept` addresses.
    pub(super) fn get(
        &self,
        handle: u64,
        namespace: &Namespace,
        kept: usize,
    ) -> Result<Arc<Resolved>, Problem> {
        let mut table = self.0.lock();
        table.touch(handle);
        let chain = table.chains.get(&handle).map(|(_, chain)| chain);
        let chain = chain.filter(|it| it.namespace == *namespace && kept <= it.addresses.len());
        chain.cloned().ok_or_else(|| {
            let detail = "the handle has ended, is not of this namespace, or has fewer keys";
            Problem::bad_request("handle_invalid", detail)
        })
    }
}

/// The chain handles that one connection created. They are released when it closes.
pub(super) struct OwnHandles {
    all: Arc<Handles>,
    own: VecDeque<u64>,
}

impl OwnHandles {
    pub(super) const fn new(all: Arc<Handles>) -> Self {
        Self {
            all,
            own: VecDeque::new(),
        }
    }

    /// Creates an unguessable handle, or returns 0 if none could be generated. The oldest handles are evicted at the limits.
    pub(super) fn create(&mut self, chain: Arc<Resolved>, entropy: &Entropy) -> u64 {
        let handle = entropy.draw().map_or(0, u64::from_le_bytes);
        let mut table = self.all.0.lock();
        if handle == 0 || table.chains.contains_key(&handle) {
            return 0;
        }
        if self.own.len() == CONNECTION_HANDLES_MAX {
            self.own
                .pop_front()
                .into_iter()
                .for_each(|oldest| table.remove(oldest));
        }
        table.keys += chain.addresses.len() + OVERHEAD_KEYS;
        while table.keys > table.keys_max
            && let Some(oldest) = table.by_age.values().next().copied()
        {
            table.remove(oldest);
        }
        table.clock += 1;
        let age = table.clock;
        table.by_age.insert(age, handle);
        table.chains.insert(handle, (age, chain));
        self.own.push_back(handle);
        metrics::gauge!("ultrakv_binary_handles").increment(1);
        handle
    }
}

impl Drop for OwnHandles {
    fn drop(&mut self) {
        let mut table = self.all.0.lock();
        self.own.iter().for_each(|handle| table.remove(*handle));
    }
}

#[cfg(test)]
mod tests {
    use ultrakv_cache::EffectiveDomain;

    use super::*;

    #[test]
    fn the_oldest_handles_end_at_either_limit_and_the_rest_with_their_connection() {
        let namespace = Namespace::new(&EffectiveDomain::from_bytes([1; 32]), "model", &[]);
        let address = namespace.chain([&b"key"[..]].into_iter())[0];
        let (all, entropy) = (Arc::new(Handles::new(0)), Entropy::seeded(1));
        for (keys, created, open) in [(1, 1_030, CONNECTION_HANDLES_MAX), (KEYS_MIN / 16, 20, 15)] {
            let chain = Arc::new(Resolved::new(
                namespace.clone(),
                vec![address; keys],
                Vec::new(),
            ));
            let mut own = OwnHandles::new(Arc::clone(&all));
            let handles: Vec<u64> = (0..created)
                .map(|_| own.create(Arc::clone(&chain), &entropy))
                .collect();
            for (age, handle) in handles.iter().rev().enumerate() {
                assert_eq!(
                    all.get(*handle, &namespace, keys).is_ok(),
                    age < open,
                    "{keys} {age}"
                );
            }
            drop(own);
            assert_eq!((all.0.lock().keys, Arc::strong_count(&chain)), (0, 1));
        }
    }
}
