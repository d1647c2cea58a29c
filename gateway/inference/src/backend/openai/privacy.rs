//! Changes a request so that a model server neither mixes it up with another tenant's, nor saves a prompt that must not be stored.

use axum::http::{HeaderValue, header};

use super::object::json_text;
use super::request::{RawRequest, TRANSFER};
use super::{Servers, UpstreamRequest, media};
use crate::process::{Fault, ProcessError};

/// The connector's parameter that says whether a request's prompt is saved.
pub(super) const SAVE: &str = "ultrakv_save";
/// The beginnings of the names in `kv_transfer_params` that a client may set. Others can name an engine's pages or transfers.
const OPEN_PARAMETERS: [&str; 4] = ["ultrakv_", "lmcache.", "max_", "prompt_token_ids"];
/// Fields that continue from a session or an encoded item on the server, whoever made it.
const REFUSED_FIELDS: [&str; 2] = ["session_params", "ec_transfer_params"];
/// SGLang's names for a running request and for its transfer, which all clients would share.
const DROPPED_FIELDS: [&str; 4] = ["rid", "bootstrap_host", "bootstrap_port", "bootstrap_room"];

impl Servers {
    /// Keeps the names in a request away from other tenants' data. Returns whether its engine's connector must get `ultrakv_save: false`.
    ///
    /// # Errors
    /// If a name cannot be bound to the salt, or the prompt must not be stored and a server of its model would save it.
    pub(super) fn protect(&self, request: &mut UpstreamRequest<'_>) -> Result<bool, ProcessError> {
        let raw = &mut request.raw;
        raw.remove_shared_names()?;
        media::bind_ids(&mut raw.body, request.salt).map_err(|error| ProcessError::Unsuitable {
            fault: Fault::Prompt,
            reason: error.to_string(),
        })?;
        if request.may_store || !raw.api.uses_engine() {
            return Ok(false);
        }
        let no_store = HeaderValue::from_static("no-store");
        raw.headers.insert(header::CACHE_CONTROL, no_store);
        let owners = self.fleet.owners(&raw.model);
        let has_connectors = request
            .tenant
            .is_some_and(|(cluster, _)| self.has_connectors(cluster, &raw.model));
        let may_save = has_connectors || owners.contains("vllm");
        let refusal = |reason: &str| ProcessError::Unsuitable {
            fault: Fault::Parameter("cache-control"),
            reason: format!("{reason}, so it cannot obey `no-store`"),
        };
        if owners.contains("sglang") {
            return Err(refusal("SGLang saves every prompt"));
        }
        if !raw.api.generates() {
            return if may_save {
                Err(refusal("vLLM passes no options to its cache on this route"))
            } else {
                Ok(false)
            };
        }
        // Another node obeys the header, and a server that takes no salt may refuse the field too.
        let takes_fields = self.salted && !owners.contains("ultrakv");
        Ok(takes_fields || may_save)
    }
}

impl RawRequest {
    /// Drops or refuses the fields that name something on a server without regard to the salt.
    fn remove_shared_names(&mut self) -> Result<(), ProcessError> {
        let is_open = |name: &str| OPEN_PARAMETERS.iter().any(|it| name.starts_with(it));
        let names_transfer = self.body.raw(TRANSFER).is_some() && {
            let parameters = self.body.nested(TRANSFER);
            !parameters.is_some_and(|it| it.fields().all(|(name, _)| is_open(name)))
        };
        let mut refused = REFUSED_FIELDS.into_iter();
        let refused = refused.find(|name| self.body.raw(name).is_some());
        if let Some(field) = refused.or(names_transfer.then_some(TRANSFER)) {
            return Err(ProcessError::Unsuitable {
                fault: Fault::Parameter(field),
                reason: format!(
                    "`{field}` could reach another tenant's data on the model server; send such a request to the server itself"
                ),
            });
        }
        if DROPPED_FIELDS.iter().any(|it| self.body.raw(it).is_some()) {
            self.body.edit(&DROPPED_FIELDS.map(|name| (name, None)));
        }
        Ok(())
    }

    /// Adds the parameter with which the engine's connector saves nothing.
    pub(super) fn forbid_save(&mut self) {
        self.transfer_params.retain(|(name, _)| *name != SAVE);
        self.transfer_params.push((SAVE, json_text(false)));
    }
}
