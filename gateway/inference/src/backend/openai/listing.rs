//! What a model server's `/v1/models` says about it.

use std::collections::BTreeMap;
use std::time::Duration;

use axum::http::StatusCode;
use serde_json::{Map, Value};
use ultrakv_gateway_core::outbound::Target;

use super::engine::Engine;
use super::wire::object;

/// How long a healthy server takes at most to list its models.
pub(super) const LIST_TIMEOUT: Duration = Duration::from_secs(2);
/// The most models that are taken from one server's list.
const MODELS_MAX: usize = 1_024;

/// One model of a server.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct ListedModel {
    pub(crate) name: String,
    /// The field `owned_by`, in which engines give their own name.
    pub(super) owner: String,
    pub(crate) context_tokens: Option<usize>,
    /// The fields that tell which weights these are: vLLM's `root` and `parent`, and llama.cpp's `meta`.
    pub(crate) origin: Map<String, Value>,
}

/// The result of asking a server for its models.
pub(super) enum Listed {
    /// There are none if the server has no such route.
    Models(Vec<ListedModel>),
    Slow,
    /// The server is broken, or still loading.
    Error,
    Down,
}

/// What is known of a server's models.
#[derive(Debug, Default)]
pub(super) struct Listing {
    /// The last list that was not empty.
    pub(super) models: Vec<ListedModel>,
    pub(super) was_listed: bool,
    /// Whether the server has been running since it was listed. Only then does it get requests.
    pub(super) is_current: bool,
    pub(super) is_slow: bool,
    pub(super) has_error: bool,
    pub(super) engine: Engine,
    /// The listings until the engine's set-up is read again.
    pub(super) engine_listings_left: u32,
    /// The last `system_fingerprint` of each model.
    fingerprints: BTreeMap<String, String>,
}

impl Listing {
    pub(super) fn find(&self, model: &str) -> Option<&ListedModel> {
        self.models.iter().find(|it| it.name == model)
    }

    /// The entry for a model, or the only one of a server that takes any name.
    pub(super) fn find_served(&self, model: &str) -> Option<&ListedModel> {
        let only = || self.models.first().filter(|_| self.models.len() == 1);
        self.find(model).or_else(only)
    }

    /// The context length for a model; an adapter has that of its parent.
    pub(super) fn context_tokens(&self, model: &str) -> Option<usize> {
        let model = self.find_served(model)?;
        let parent = || {
            self.find(model.origin.get("parent")?.as_str()?)?
                .context_tokens
        };
        model.context_tokens.or_else(parent)
    }

    /// Returns whether the weights behind a name may have changed: the server was away, or its list differs.
    pub(super) fn update(&mut self, listed: Listed) -> bool {
        self.is_slow = matches!(listed, Listed::Slow);
        self.has_error = matches!(listed, Listed::Error);
        let Listed::Models(models) = listed else {
            self.is_current &= self.is_slow;
            return false;
        };
        let is_changed = !self.is_current || !models.is_empty() && models != self.models;
        self.was_listed = true;
        self.is_current = true;
        if !models.is_empty() {
            self.models = models;
        }
        is_changed
    }

    /// Records a response's fingerprint, and returns whether the model had another before.
    pub(super) fn update_fingerprint(&mut self, model: &str, fingerprint: &str) -> bool {
        if self
            .fingerprints
            .get(model)
            .is_some_and(|it| it == fingerprint)
        {
            return false;
        }
        if self.fingerprints.len() > MODELS_MAX {
            self.fingerprints.clear();
        }
        self.fingerprints
            .insert(model.to_owned(), fingerprint.to_owned())
            .is_some()
    }
}

pub(super) async fn list_models(target: &Target) -> Listed {
    match tokio::time::timeout(LIST_TIMEOUT, target.peek_with_status("/v1/models")).await {
        Err(_) | Ok(Some((StatusCode::TOO_MANY_REQUESTS, _))) => Listed::Slow,
        Ok(Some((status, body))) if !matches!(status.as_u16(), 500 | 502..) => {
            let list = object(&body).unwrap_or_default();
            let models = list
                .get("data")
                .and_then(Value::as_array)
                .into_iter()
                .flatten();
            Listed::Models(models.filter_map(model).take(MODELS_MAX).collect())
        }
        Ok(Some(_)) => Listed::Error,
        Ok(None) => Listed::Down,
    }
}

fn model(entry: &Value) -> Option<ListedModel> {
    let context = ["/max_model_len", "/meta/n_ctx"]
        .iter()
        .find_map(|it| entry.pointer(it)?.as_u64());
    let origin = ["root", "parent", "meta"].into_iter().filter_map(|name| {
        let value = entry.get(name).filter(|it| !it.is_null())?;
        Some((name.to_owned(), value.clone()))
    });
    Some(ListedModel {
        name: entry.get("id")?.as_str()?.to_owned(),
        owner: entry
            .get("owned_by")
            .and_then(Value::as_str)
            .unwrap_or_default()
            .to_owned(),
        context_tokens: context.and_then(|tokens| tokens.try_into().ok()),
        origin: origin.collect(),
    })
}
