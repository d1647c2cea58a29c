//! `EXPECT` with `keep_ms`: retains a chain, reserves the quota for one, or releases one.

use serde_json::json;
use ultrakv_actors::{RetainError, RetainedPrefix, RetainedPrompt};
use ultrakv_cache::BlockAddress;
use ultrakv_cache::placement::Affinity;
use ultrakv_cluster::block::Lookup;
use ultrakv_cluster::prompt::{PromptChain, PromptOutcome, Ticket, hash_parts};
use ultrakv_cluster::{ClusterHandle, NodeId};
use ultrakv_gateway_core::problem::Problem;

use super::namespace::Request;
use super::session::to_json;

/// The characters of a model's name that are kept with a retained prompt.
const MODEL_CHARS_MAX: usize = 128;

impl Request {
    /// Responds with the prompt's id, and with how much of it is retained.
    pub(super) async fn retain(
        &self,
        cluster: &ClusterHandle,
        caller: &str,
        affinity: Affinity,
    ) -> Result<Vec<u8>, Problem> {
        let ticket = self.ticket(cluster);
        let prompt = self.retained_prompt(ticket.as_ref().map_or(caller, Ticket::service));
        let id = format!("{:016x}", prompt.id);
        if prompt.ttl_ms == 0 {
            cluster
                .prompts()
                .release_prompt(prompt.id, false, self.deadline)
                .await;
            return Ok(to_json(&json!({"id": id})));
        }
        let RetainedPrefix { blocks, limit, .. } =
            self.retain_blocks(cluster, prompt, affinity).await?;
        let is_refused = blocks == 0 || !self.prompt.prefix;
        let refusal = if is_refused { limit } else { None };
        // A client without `prefix` stops at the first chain that is cut, so its other chains are not retained.
        let is_prompt_lost = blocks == 0 || self.prompt.partial;
        let mut outcome = PromptOutcome::default();
        match refusal {
            // A holder that takes no reservation may still keep the prompt.
            Some(RetainError::Unavailable) if is_prompt_lost && self.prompt.reserve.is_some() => {}
            Some(refusal) if is_prompt_lost => outcome.kept_tokens = Some(Err(refusal)),
            _ => {
                outcome.kept_tokens = (!self.prompt.partial).then(|| Ok(self.tokens_of(blocks)));
                outcome.limit = limit;
            }
        }
        if outcome != PromptOutcome::default()
            && let Some(ticket) = ticket
        {
            cluster.prompts().report_outcome(&ticket, outcome).await;
        }
        refusal.map_or(Ok(()), Err)?;
        Ok(to_json(
            &json!({"id": id, "blocks": blocks, "limit": limit.map(|it| it.code())}),
        ))
    }

    fn retained_prompt(&self, service: &str) -> RetainedPrompt {
        let model = self.count_as.as_ref().map_or("", |(_, model)| model);
        let last = self
            .hashes()
            .last()
            .map(|hash| hash.to_le_bytes())
            .unwrap_or_default();
        let mut prompt = RetainedPrompt {
            id: hash_parts(&[&last, service.as_bytes(), model.as_bytes()]),
            ..RetainedPrompt::default()
        };
        service.clone_into(&mut prompt.service);
        prompt.ttl_ms = self.prompt.keep_ms.unwrap_or(0);
        prompt.block_tokens = self.part_tokens();
        prompt.model = model
            .chars()
            .filter(|it| !it.is_control())
            .take(MODEL_CHARS_MAX)
            .collect();
        prompt
    }

    /// Returns the retained prefix that can be loaded, in whole blocks.
    async fn retain_blocks(
        &self,
        cluster: &ClusterHandle,
        prompt: RetainedPrompt,
        affinity: Affinity,
    ) -> Result<RetainedPrefix, Problem> {
        let blocks = self.addresses();
        let attachments = self.attachments_to_retain(cluster).await?;
        let lookup = Lookup::Prefix {
            chain: blocks,
            start: 0,
            place_for: Some(affinity),
        };
        let found = cluster.blocks().locate(&self.domain, lookup, self.deadline);
        let found = found.await?;
        let mut holders = Vec::from_iter(found.leading());
        if self.prompt.reserve.is_some()
            && let Some(target) = found.target
        {
            holders.resize(blocks.len(), target);
        }
        let chain = PromptChain {
            blocks,
            holders: &holders,
            attachments: &attachments,
            reserved_bytes: self.prompt.reserve,
        };
        let mut kept = cluster
            .prompts()
            .retain_prefix(&self.domain, prompt, chain, self.deadline)
            .await;
        kept.blocks /= self.parts;
        // A prefix lacks the windows and states of its own end.
        if kept.limit.is_some() && !self.attachments.is_empty() {
            kept.blocks = 0;
            self.renew_earlier_attachments(cluster, &holders).await?;
        }
        Ok(kept)
    }

    /// An earlier turn's windows and states are what can still be loaded of a prompt that is refused.
    async fn renew_earlier_attachments(
        &self,
        cluster: &ClusterHandle,
        holders: &[NodeId],
    ) -> Result<(), Problem> {
        let end = self.blocks();
        let attached = self.find_attached(cluster, self.start..end).await?;
        for name in 0..self.attachments.len() {
            let cached = Vec::from_iter(attached.all_before(name, end));
            cluster
                .prompts()
                .renew_attachments(holders, &cached, self.deadline)
                .await;
        }
        Ok(())
    }

    /// The last window or state of each name. In a reservation, that of the last block stands for a whole window.
    async fn attachments_to_retain(
        &self,
        cluster: &ClusterHandle,
    ) -> Result<Vec<BlockAddress>, Problem> {
        let end = self.blocks();
        let names = &self.attachments;
        if self.prompt.reserve.is_some() {
            let last = names.iter().map(|name| self.parts_of(end - 1, name));
            return Ok(last.flatten().collect());
        }
        let attached = self.find_attached(cluster, self.start..end).await?;
        Ok(attached.last_runs(end))
    }
}
