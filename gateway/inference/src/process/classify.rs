//! Classification: the embedded engine scores candidate texts, and model servers are constrained to a set of labels.
//!
//! Both are queued, coalesced and cached like any other request.

use ultrakv_actors::clock::Deadline;
use ultrakv_gateway_core::auth::Caller;

use crate::backend::RawRequest;
use crate::process::{Extension, ProcessError, ProcessOutcome, ProcessRequest, Processor};

/// Tokens for the JSON around a label, with whitespace.
const LABEL_JSON_TOKENS: u32 = 16;

impl Processor {
    /// The probability of each text as the continuation of the request's prompt. Only for the embedded engine.
    pub async fn score(
        &self,
        caller: &Caller,
        request: ProcessRequest,
        texts: Vec<String>,
        deadline: Deadline,
    ) -> Result<(ProcessOutcome, Vec<f64>), ProcessError> {
        let stream = self.open_extended(caller, request, Extension::Score(texts), deadline);
        let outcome = stream.await?.whole().await?;
        let scores = serde_json::from_str::<Vec<f64>>(outcome.text());
        let scores = scores.map_err(|error| ProcessError::Model {
            reason: format!("the scores are not numbers: {error}"),
        })?;
        Ok((outcome, scores))
    }

    /// Makes the model servers respond with `{"label": …}` with one of `labels`, through `response_format`. A server may ignore
    /// that and
    /// write anything. Only for model servers.
    ///
    /// # Errors
    /// As [`Processor::run`]; [`ProcessError::Refused`] if the server rejects `response_format`.
    pub async fn constrain(
        &self,
        caller: &Caller,
        mut request: ProcessRequest,
        labels: &[&str],
        deadline: Deadline,
    ) -> Result<ProcessOutcome, ProcessError> {
        if let Some(tokens) = &mut request.sampling.tokens_max {
            *tokens = tokens.saturating_add(LABEL_JSON_TOKENS);
        }
        let raw = RawRequest::for_label(
            &self.model().name,
            &request.prompt,
            &request.sampling,
            labels,
        );
        let stream =
            self.open_extended(caller, request, Extension::Request(Box::new(raw)), deadline);
        stream.await?.whole().await
    }
}
