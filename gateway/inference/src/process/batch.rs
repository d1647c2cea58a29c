//! Batch processing: identical requests are computed once, results keep their order, and requests fail independently.
//!
//! A batch's requests pass through admission like any others, a few at a time, so a batch cannot bypass the queue.

use std::collections::BTreeMap;

use futures::StreamExt;
use ultrakv_actors::clock::Deadline;
use ultrakv_gateway_core::auth::Caller;

use crate::process::Processor;
use crate::process::answer::{CacheUse, ProcessOutcome};
use crate::process::canonical::RequestKey;
use crate::process::error::ProcessError;
use crate::process::request::{CacheControl, ProcessRequest};

/// Requests of one batch that run at the same time.
const AT_ONCE_MAX: usize = 8;

impl Processor {
    /// Answers every request of a service, in order.
    pub async fn run_all(
        &self,
        caller: &Caller,
        requests: Vec<ProcessRequest>,
        deadline: Deadline,
    ) -> Vec<Result<ProcessOutcome, ProcessError>> {
        let mut known = BTreeMap::new();
        let mut distinct = Vec::new();
        let mut places = Vec::with_capacity(requests.len());
        for request in requests {
            let next = distinct.len();
            let place = *known.entry(self.identity_of(&request)).or_insert(next);
            places.push((place, place == next));
            if place == next {
                distinct.push(request);
            }
        }
        // Whoever sends a batch waits for all of it, so none is sent away because others of it go before.
        let runs = distinct.into_iter().map(|request| async move {
            let stream = self.open_unhurried(caller, request, deadline).await?;
            stream.whole().await
        });
        let outcomes: Vec<_> = futures::stream::iter(runs)
            .buffered(AT_ONCE_MAX)
            .collect()
            .await;
        let outcome = |(place, is_first)| {
            let outcome: Option<&Result<ProcessOutcome, ProcessError>> = outcomes.get(place);
            let outcome = outcome.cloned().unwrap_or(Err(ProcessError::Lost));
            if is_first {
                outcome
            } else {
                outcome.map(shared)
            }
        };
        places.into_iter().map(outcome).collect()
    }

    /// Equal where one answer serves both requests, and both may use the cache alike.
    fn identity_of(&self, request: &ProcessRequest) -> (RequestKey, Option<String>, u8) {
        let key = RequestKey::new(&self.inner.model_identity, request);
        let cache = match request.cache {
            CacheControl::Normal => 0,
            CacheControl::NoCache => 1,
            CacheControl::NoStore => 2,
        };
        (key, request.cache_salt.clone(), cache)
    }
}

/// An outcome as a request sees it that did not cause it.
fn shared(outcome: ProcessOutcome) -> ProcessOutcome {
    ProcessOutcome {
        cache: CacheUse::Response,
        coalesced: true,
        reused_tokens: outcome.answer.prompt_tokens,
        computed_tokens: 0,
        ..outcome
    }
}
