//! Lets operators list, pin and release the prompts that the members retain.

use std::collections::BTreeMap;
use std::sync::Arc;

use futures::future::join_all;
use serde::{Deserialize, Serialize};
use ultrakv_actors::Deadline;
use ultrakv_wire::NodeId;

use crate::Prompts;
use crate::message::{Request, Response};
use crate::retain::TIMEOUT;

/// The most chains that a node lists.
pub(crate) const LISTED_MAX: usize = 2_048;

/// A retained prompt.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct RetainedRow {
    /// The prompt's id, in hexadecimal.
    pub id: String,
    /// The service that is charged for it.
    pub service: String,
    /// The model's name.
    pub model: String,
    /// The tokens of its longest chain on one node.
    pub tokens: u64,
    /// How long it is retained after each use.
    pub ttl_s: u64,
    /// When it is released; none if it is pinned.
    pub until_unix_ms: Option<u64>,
}

/// The prompts that the cluster retains.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct RetainedList {
    /// The pinned prompts, and then those that are released last.
    pub prompts: Vec<RetainedRow>,
    /// The bytes that each service retains.
    pub bytes: BTreeMap<String, u64>,
    /// The members that did not respond.
    pub silent: Vec<NodeId>,
}

impl Prompts {
    /// The response of each member.
    pub(crate) async fn query_all(
        self: &Arc<Self>,
        request: &Request,
        deadline: Deadline,
    ) -> Vec<(NodeId, Option<Response>)> {
        let view = self.node.consensus.view();
        let members = view.members().present();
        let deadline = deadline.min(self.node.clock.deadline(TIMEOUT / 4));
        join_all(members.map(|(node, _)| async move {
            if self.responds(node) {
                (node, self.call(node, request.clone(), deadline).await)
            } else {
                (node, None)
            }
        }))
        .await
    }

    async fn change_prompt(
        self: &Arc<Self>,
        request: &Request,
        deadline: Deadline,
    ) -> (usize, Vec<NodeId>) {
        let mut chains = 0;
        let mut silent = Vec::new();
        for (node, response) in self.query_all(request, deadline).await {
            match response {
                Some(Response::Changed(count)) => chains += count,
                _ => silent.push(node),
            }
        }
        (chains, silent)
    }

    /// Stops retaining a prompt, whose blocks stay until they are evicted. Returns the number of its chains, and the members that did
    /// not respond.
    pub async fn release_prompt(
        self: &Arc<Self>,
        id: u64,
        even_pinned: bool,
        deadline: Deadline,
    ) -> (usize, Vec<NodeId>) {
        self.change_prompt(&Request::Release(id, even_pinned), deadline)
            .await
    }

    /// Retains a retained prompt until an operator releases it. Returns the same as [`Self::release_prompt`].
    pub async fn pin_prompt(self: &Arc<Self>, id: u64, deadline: Deadline) -> (usize, Vec<NodeId>) {
        self.change_prompt(&Request::Pin(id), deadline).await
    }

    /// Lists the retained prompts.
    pub async fn retained_prompts(self: &Arc<Self>, deadline: Deadline) -> RetainedList {
        let mut list = RetainedList::default();
        let mut rows = BTreeMap::<u64, RetainedRow>::new();
        for (node, response) in self.query_all(&Request::List, deadline).await {
            let Some(Response::Listed(chains, bytes)) = response else {
                list.silent.push(node);
                continue;
            };
            for (service, bytes) in bytes {
                *list.bytes.entry(service).or_default() += bytes;
            }
            for chain in chains {
                let prompt = chain.prompt;
                // The chain that is released last comes first.
                let row = rows.entry(prompt.id).or_insert_with(|| RetainedRow {
                    id: format!("{:016x}", prompt.id),
                    service: prompt.service,
                    model: prompt.model,
                    tokens: 0,
                    ttl_s: prompt.ttl_ms / 1_000,
                    until_unix_ms: chain.until_unix_ms,
                });
                row.tokens = row
                    .tokens
                    .max(u64::from(chain.blocks) * u64::from(prompt.block_tokens));
            }
        }
        list.prompts = rows.into_values().collect();
        list.prompts
            .sort_by_key(|row| std::cmp::Reverse(row.until_unix_ms.unwrap_or(u64::MAX)));
        list
    }
}
