//! Access to shard extensions: installing them, reaching them, and finding the one that owns a partition of entries.

use std::sync::Arc;

use ultrakv_cache::EntryBox;

use super::CacheHandle;
use crate::extension::{ExtensionFactory, ExtensionPort};

impl CacheHandle {
    /// Installs the extension factory for all shards, in their current and all later incarnations. Only a node's first call has an effect;
    /// returns whether this call was the first.
    pub fn admit(&self, factory: Arc<dyn ExtensionFactory>) -> bool {
        let is_first = self.inner.extensions.set(factory).is_ok();
        for port in self.inner.shards.iter() {
            ExtensionPort::new(Arc::clone(port)).wake();
        }
        is_first
    }

    /// Returns the handle to a shard's extension; `None` if there is no such shard.
    #[must_use]
    pub fn extension(&self, shard: usize) -> Option<ExtensionPort> {
        let port = self.inner.shards.get(shard)?;
        Some(ExtensionPort::new(Arc::clone(port)))
    }

    /// Returns the shard that holds a partition of entries. It is chosen by weight, and is stable as long as the node's devices do
    /// not change.
    #[must_use]
    pub fn box_shard(&self, at: EntryBox) -> usize {
        self.inner.placement.entry_box(at)
    }
}
