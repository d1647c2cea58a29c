//! Seals the memory folder with the tables of the block shard, whether that still runs or not.
//!
//! The shard may go on running, so that its entries and the disk tier can be written out after the seal.

use std::collections::BTreeMap;
use std::io;
use std::sync::Arc;

use tokio::sync::OwnedMutexGuard;
use ultrakv_cache::ArenaId;

use super::port::ShardPort;
use super::state::ShardState;
use crate::memory_folder::NodeState;
use crate::{Clock, DomainTag, MemoryFolder};

/// A shard that takes no step while this value exists.
pub(crate) enum PausedShard {
    Running(OwnedMutexGuard<ShardState>),
    /// The lock on its memory keeps another incarnation from starting.
    Stopped {
        _memory: OwnedMutexGuard<()>,
    },
}

impl ShardPort {
    /// Waits for the end of the shard's current step.
    pub(crate) async fn pause(&self) -> PausedShard {
        match self.incarnation().ok().and_then(|it| it.state.upgrade()) {
            Some(state) => PausedShard::Running(state.lock_owned().await),
            None => PausedShard::Stopped {
                _memory: Arc::clone(&self.memory).lock_owned().await,
            },
        }
    }
}

impl PausedShard {
    /// As [`MemoryFolder::save`]. From then on, the shard refuses requests for blocks.
    pub(crate) fn seal(
        self,
        folder: &MemoryFolder,
        node: NodeState,
        domains: &BTreeMap<ArenaId, DomainTag>,
        clock: &Clock,
    ) -> io::Result<Option<usize>> {
        let Self::Running(mut state) = self else {
            return folder.save(None, node, domains, clock);
        };
        if state.is_in_step {
            return Err(io::Error::other("the shard has failed"));
        }
        let blocks = folder.save(Some(&mut state.shard), node, domains, clock)?;
        state.is_sealed = folder.is_saved();
        Ok(blocks)
    }
}
