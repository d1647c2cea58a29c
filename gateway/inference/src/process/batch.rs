//! Batch processing: requests that can share a response are computed once, results keep their order, and requests fail independently.
//!
//! A batch's requests pass through admission like any others, a few at a time, so a batch cannot bypass the queue.

use std::collections::BTreeMap;

use futures::StreamExt;
use ultrakv_actors::clock::Deadline;
use ultrakv_gateway_core::auth::Caller;

use crate::process::Processor;
use crate::process::canonical::RequestKey;
use crate::process::error::ProcessError;
use crate::process::output::{CacheUse, ProcessOutcome};
use crate::process::request::{CacheControl, ProcessRequest};

/// Requests of one batch that run at the same time.
const CONCURRENT_MAX: usize = 8;

impl Processor {
    /// Runs a batch of requests of one service, and returns their results in order.
    pub(crate) async fn run_all(
        &self,
        caller: &Caller,
        requests: Vec<ProcessRequest>,
        deadline: Deadline,
    ) -> Vec<Result<ProcessOutcome, ProcessError>> {
        let mut known = BTreeMap::new();
        let mut distinct = Vec::new();
        let mut indices = Vec::with_capacity(requests.len());
        for request in requests {
            let next = distinct.len();
            let index = if request.is_shareable() {
                *known.entry(self.identity_of(&request)).or_insert(next)
            } else {
                next
            };
            indices.push((index, index == next));
            if index == next {
                distinct.push(request);
            }
        }
        // The caller waits for the whole batch, so no request is refused for queueing behind others of the same batch.
        let runs = distinct.into_iter().map(|request| async move {
            let stream = self.open_unhurried(caller, request, deadline).await?;
            stream.whole().await
        });
        let outcomes: Vec<_> = futures::stream::iter(runs)
            .buffered(CONCURRENT_MAX)
            .collect()
            .await;
        let outcome = |(index, is_first)| {
            let outcome: Option<&Result<ProcessOutcome, ProcessError>> = outcomes.get(index);
            let outcome = outcome.cloned().unwrap_or(Err(ProcessError::Lost));
            if is_first {
                outcome
            } else {
                outcome.map(shared)
            }
        };
        indices.into_iter().map(outcome).collect()
    }

    /// Returns a key that is equal for requests that can share a response and use the cache in the same way.
    fn identity_of(&self, request: &ProcessRequest) -> (RequestKey, Option<String>, u8) {
        let key = RequestKey::new(&self.inner.model_identity, request);
        let cache = match request.cache {
            CacheControl::Normal => 0,
            CacheControl::NoCache => 1,
            CacheControl::NoStore => 2,
            CacheControl::MaxStale => 3,
        };
        (key, request.cache_salt.clone(), cache)
    }
}

/// Converts an outcome to that of a duplicate request, which computed nothing.
fn shared(outcome: ProcessOutcome) -> ProcessOutcome {
    ProcessOutcome {
        cache: CacheUse::Response,
        coalesced: true,
        reused_tokens: outcome.output().prompt_tokens,
        computed_tokens: 0,
        ..outcome
    }
}
