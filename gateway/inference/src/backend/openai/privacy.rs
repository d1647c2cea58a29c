//! Changes a request so that a model server neither mixes it up with another tenant's, nor saves a prompt that must not be stored.

use axum::http::{HeaderValue, header};

use super::object::json_text;
use super::request::RawRequest;
use super::{Servers, UpstreamRequest, media};
use crate::process::{Fault, ProcessError};

/// The connector's parameter that says whether a request's prompt is saved.
pub(super) const SAVE: &str = "ultrakv_save";

impl Servers {
    /// Binds the ids of a request's media to its salt. Returns whether its engine's connector must get `ultrakv_save: false`.
    ///
    /// # Errors
    /// If the ids are ambiguous, or the prompt must not be stored and a server of its model would save it.
    pub(super) fn protect(&self, request: &mut UpstreamRequest<'_>) -> Result<bool, ProcessError> {
        let raw = &mut request.raw;
        media::bind_ids(&mut raw.body, request.salt).map_err(|error| ProcessError::Unsuitable {
            fault: Fault::Prompt,
            reason: error.to_string(),
        })?;
        if request.may_store || !raw.api.generates() {
            return Ok(false);
        }
        let no_store = HeaderValue::from_static("no-store");
        raw.headers.insert(header::CACHE_CONTROL, no_store);
        let owners = self.fleet.owners(&raw.model);
        if owners.contains("sglang") {
            return Err(ProcessError::Unsuitable {
                fault: Fault::Parameter("cache-control"),
                reason: "SGLang saves every prompt, so it cannot obey `no-store`".to_owned(),
            });
        }
        let has_connectors = request
            .tenant
            .is_some_and(|(cluster, _)| self.has_connectors(cluster, &raw.model));
        // Another node obeys the header, and a server that takes no salt may refuse the field too.
        let takes_fields = self.salted && !owners.contains("ultrakv");
        Ok(takes_fields || has_connectors || owners.contains("vllm"))
    }
}

impl RawRequest {
    /// Adds the parameter with which the engine's connector saves nothing.
    pub(super) fn forbid_save(&mut self) {
        self.transfer_params.retain(|(name, _)| *name != SAVE);
        self.transfer_params.push((SAVE, json_text(false)));
    }
}
