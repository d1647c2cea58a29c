//! The requests about prompts that nodes send each other, as MessagePack.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use bytes::Bytes;
use serde::{Deserialize, Serialize};
use ultrakv_actors::{
    Deadline, DomainTag, RetainError, RetainedChain, RetainedPrefix, RetainedPrompt,
};
use ultrakv_cache::BlockKey;
use ultrakv_cluster_protocol::metadata::DeletedBlock;
use ultrakv_cluster_transport::peer::PeerMessage;
use ultrakv_wire::NodeId;
use ultrakv_wire::frame::Kind;

use crate::Prompts;
use crate::engines::Confirmation;
use crate::miss::Miss;
use crate::report::Batch;
use crate::retain::ChainPart;
use crate::ticket::PromptOutcome;

/// The header of requests and responses, with the version of their payload.
pub const HEADER: &[u8] = b"\xaaprompts-v1";

/// A larger batch is applied on a thread that may block.
const INLINE_HASHES_MAX: usize = 2_048;

/// A block key as big-endian words, which take less space than its bytes would.
pub(crate) type Key = [u64; 4];

pub(crate) fn words(key: &BlockKey) -> Key {
    let mut words = key.as_bytes().as_chunks().0.iter();
    [(); 4].map(|()| words.next().copied().map_or(0, u64::from_be_bytes))
}

pub(crate) fn block_key(words: &Key) -> BlockKey {
    let mut bytes = [0; 32];
    bytes.copy_from_slice(words.map(u64::to_be_bytes).as_flattened());
    BlockKey::from_bytes(bytes)
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) enum Request {
    Observe(Arc<Batch>),
    /// For the gateway that issued the ticket with this number.
    Outcome(u64, PromptOutcome),
    /// Retains all of the chains or none.
    Retain(DomainTag, RetainedPrompt, Vec<Vec<Key>>),
    /// Releases a prompt. With the flag, even a pinned one, and its earlier turns.
    Release(u64, bool),
    Pin(u64),
    List,
    RetainPrefix(ChainPart),
    /// Renews those of these attachments that are retained.
    Renew(Vec<Key>),
    /// Collects what these erasures did.
    Coverage(Vec<DeletedBlock>),
    /// A number for the sender, and the bytes of the caches of its engines.
    EngineSize(u64, u64),
    /// Has the engines apply the log of deletions up to this position. A node of 0.3.0 does not understand this.
    Engines(u64),
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) enum Response {
    /// The miss of each lookup, and the names of the models that engines look up.
    Observed(Vec<Miss>, BTreeSet<String>),
    /// Why the chains are not retained, if they are not.
    Retained(Option<RetainError>),
    /// The number of chains that were changed.
    Changed(usize),
    Listed(Vec<RetainedChain>, BTreeMap<String, u64>),
    RetainedPrefix(RetainedPrefix),
    /// The number of erased blocks, and the engines whose blocks have no user.
    Coverage(usize, Vec<String>),
    /// Whether the node has run long enough to know all its engines, and those that it knows.
    Engines(bool, Vec<Confirmation>),
}

fn encode(payload: &impl Serialize) -> Bytes {
    rmp_serde::to_vec(payload).unwrap_or_default().into()
}

impl Prompts {
    /// Sends a request to a member, which may be this one; `None` if it does not respond in time.
    pub(crate) async fn call(
        self: &Arc<Self>,
        node: NodeId,
        request: Request,
        deadline: Deadline,
    ) -> Option<Response> {
        if node == self.node.me {
            let response = Arc::clone(self).serve(request);
            return tokio::time::timeout(self.node.clock.remaining(deadline), response)
                .await
                .ok()?;
        }
        let request = PeerMessage {
            kind: Kind::Rate,
            header: Bytes::from_static(HEADER),
            payload: encode(&request),
        };
        let response = self.node.callers.call(node, request, deadline);
        rmp_serde::from_slice(&response.await.ok()?.payload).ok()
    }

    /// Responds to a peer, with nil if the request is not understood.
    pub async fn respond(self: Arc<Self>, payload: Bytes) -> Bytes {
        // The transport's threads also carry Raft, and must not be kept busy.
        let runtime = self.runtime.clone();
        let response =
            runtime.spawn(async move { self.serve(rmp_serde::from_slice(&payload).ok()?).await });
        encode(&response.await.ok().flatten())
    }

    /// Serves a request to its end, even if the caller stops waiting.
    async fn serve(self: Arc<Self>, request: Request) -> Option<Response> {
        let served = match request {
            // The saved table would undo a change, so the caller must learn that this member had no part in it.
            Request::Release(..) | Request::Pin(_) | Request::List
                if self.node.cache.is_loading() =>
            {
                return None;
            }
            Request::Observe(batch) if batch.hashes() <= INLINE_HASHES_MAX => {
                return Some(self.observe(&batch));
            }
            Request::Observe(batch) => tokio::task::spawn_blocking(move || self.observe(&batch)),
            Request::Outcome(number, outcome) => {
                self.learn(number, outcome);
                return Some(Response::Changed(0));
            }
            Request::Retain(tag, prompt, chains) => tokio::spawn(async move {
                Response::Retained(self.retain_here(tag, prompt, &chains).await.err())
            }),
            Request::Release(id, even_pinned) => tokio::spawn(async move {
                let cache = &self.node.cache;
                let released = if even_pinned {
                    cache
                        .release_retained(|_, prompt, _, _| prompt.id == id)
                        .await
                } else {
                    cache.withdraw_retained(id).await
                };
                self.changed(id, Request::Release(id, even_pinned), released)
            }),
            Request::RetainPrefix(part) => {
                tokio::spawn(async move { Response::RetainedPrefix(self.retain_part(&part).await) })
            }
            Request::Renew(keys) => {
                for key in &keys {
                    self.node.cache.renew_retained(block_key(key));
                }
                return Some(Response::Changed(0));
            }
            Request::Coverage(erasures) => return Some(self.coverage_here(&erasures)),
            Request::EngineSize(sender, bytes) => {
                let now = self.node.clock.now();
                self.engines.sizes.lock().record(sender, bytes, now);
                return Some(Response::Changed(0));
            }
            Request::Engines(position) => return Some(self.confirm_here(position).await),
            Request::Pin(id) => {
                let chains = self.node.cache.pin_retained(id);
                return Some(self.changed(id, Request::Pin(id), chains));
            }
            Request::List => {
                let (chains, bytes) = self.node.cache.retained(crate::listing::LISTED_MAX);
                return Some(Response::Listed(chains, bytes));
            }
        };
        served.await.ok()
    }
}

#[cfg(test)]
mod tests {
    #[test]
    fn messages_keep_their_golden_bytes() {
        crate::golden::check::<super::Request>("prompts", rmp_serde::to_vec);
        crate::golden::check::<super::Response>("prompts.response", rmp_serde::to_vec);
        crate::golden::check_bytes("prompts.head", super::HEADER);
    }
}
