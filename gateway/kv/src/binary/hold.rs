//! What an engine reports about its own cache: a hit there, which is a use, and with `EXPECT` the chains that it holds and releases.

use serde::Deserialize;
use serde_json::json;
use ultrakv_actors::{Disk, RequestError};
use ultrakv_cache::BlockAddress;
use ultrakv_cache::Hold;
use ultrakv_cluster::ClusterHandle;
use ultrakv_cluster::block::Hint;
use ultrakv_gateway_core::problem::Problem;

use super::checkpoint::Checkpoint;
use super::namespace::Request;
use super::options::invalid;
use super::session::{Session, to_json};

/// The option `prompt.hold`. Unknown fields are ignored.
#[derive(Clone, Copy, Deserialize)]
pub(super) struct HoldOptions {
    /// The leading blocks that the engine holds. It is about to drop the others.
    blocks: usize,
}

impl Session {
    /// Responds with the blocks that this node has, those that a late save may add, and whether held blocks are being evicted.
    pub(super) async fn hold(
        &mut self,
        request: &Request,
        options: HoldOptions,
    ) -> Result<Vec<u8>, Problem> {
        if options.blocks > request.blocks() || !request.prompt.has_began() {
            return Err(invalid(
                "hold needs began, and at most as many blocks as the chain has",
            ));
        }
        let cluster = self.shared.state.cluster.clone();
        let cache = cluster.cache();
        let domain = &request.domain;
        let chain = request.addresses();
        let capacity = cache.capacity(domain, request.deadline).await?;
        // With a disk tier, eviction loses nothing. Evicting held blocks first would only make their next load a read from disk.
        let has_disk = cache.disk().is_some_and(Disk::is_writable);
        let present = if has_disk {
            cache.match_prefix(domain, chain, request.deadline).await?
        } else {
            let hold = Hold {
                holder: self.holder.get_or_insert_default().clone(),
                arena: domain.arena,
                keys: chain.iter().map(|address| address.key).collect(),
                held: options.blocks * request.parts,
                used: request.engine_hit().min(request.blocks()) * request.parts,
            };
            self.keep_open_if_needed();
            cache.hold_chain(hold, request.deadline).await?
        };
        let cached = present / request.parts;
        let missing = &chain[cached * request.parts..];
        let allowed = request.count_allowed_late(&cluster, missing) / request.parts;
        if allowed > 0 {
            // Only this node's policy has the blocks' history.
            let blocks = cluster.blocks();
            blocks
                .hint(domain, missing, Hint::ComingHere, request.deadline)
                .await?;
        }
        Ok(to_json(&json!({
            "cached": cached,
            "wanted": cached + allowed,
            "full": capacity.is_full && !has_disk,
        })))
    }
}

impl Request {
    /// The leading blocks that the engine's own cache has. SGLang says that by where its counted lookup starts.
    fn engine_hit(&self) -> usize {
        let reported = self.prompt.engine.map_or(0, |it| it.local_blocks);
        match self.count_as {
            Some(_) => reported.max(self.start),
            None => reported,
        }
    }

    /// Whether this lookup is made for a request that uses the chain.
    pub(super) fn is_turn(&self) -> bool {
        self.engine_hit() > 0 || !self.prompt.spans.is_empty()
    }

    /// Whether a load up to `end` follows this lookup, and counts as the use of the engine's own hit too.
    pub(super) fn will_load(&self, end: usize) -> bool {
        let is_wanted = self.count_as.is_some() && !self.prompt.too_slow;
        is_wanted && self.attachments.is_empty() && end > self.engine_hit()
    }

    /// Counts a use of the engine's own hit, as far as it is within the `cached` blocks of the chain, and of the chain's last checkpoint.
    pub(super) async fn count_turn(
        &self,
        cluster: &ClusterHandle,
        cached: usize,
        checkpoint: Option<Checkpoint>,
    ) -> Result<(), RequestError> {
        let checkpoint = checkpoint.filter(|it| !it.attachments.is_empty());
        let resumed = checkpoint.as_ref().map_or(0, |it| it.blocks);
        let blocks = self.engine_hit().min(cached).max(resumed);
        if blocks == 0 {
            return Ok(());
        }
        let chain = &self.addresses()[..blocks * self.parts];
        let mut used = chain.to_vec();
        used.extend(checkpoint.iter().flat_map(|it| &it.attachments));
        cluster
            .blocks()
            .hint(&self.domain, &used, Hint::EngineHit(chain), self.deadline)
            .await?;
        let Some(checkpoint) = checkpoint.filter(|it| !it.earlier.is_empty()) else {
            return Ok(());
        };
        // A client asks the chain's holder too, so each node tends to its own attachments.
        let block = chain[resumed * self.parts - 1].key;
        let earlier = checkpoint.earlier.iter().map(|it| it.key).collect();
        let cache = cluster.cache();
        cache
            .replace_checkpoints(block, earlier, self.deadline)
            .await
    }

    /// How many of these blocks a late save may store: those before the first that may have been removed on purpose since the request began.
    pub(super) fn count_allowed_late(
        &self,
        cluster: &ClusterHandle,
        addresses: &[BlockAddress],
    ) -> usize {
        let Some(began) = self.prompt.began_at.filter(|_| !self.is_erased(cluster)) else {
            return 0;
        };
        let cache = cluster.cache();
        cache.count_undeleted(&self.domain, addresses, began)
    }
}
