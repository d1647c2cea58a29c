//! `/v1/models`: the configured model, and the others that model servers list.

use axum::Json;
use axum::extract::{Path, State};
use serde::Serialize;
use serde_json::{Map, Value};
use ultrakv_gateway_core::auth::Caller;
use ultrakv_gateway_core::problem::Problem;
use utoipa::ToSchema;

use super::model_not_found;
use crate::backend::Servers;
use crate::process::Processor;

/// A served model, as `/v1/models` lists it.
#[derive(Debug, Clone, Serialize, ToSchema)]
pub(crate) struct Model {
    /// The model's name, for use in requests.
    id: String,
    /// The object type in `OpenAI`'s protocol; always `model`.
    #[schema(example = "model")]
    object: &'static str,
    /// When this node loaded the model, in Unix seconds.
    created: u64,
    /// The model's owner in `OpenAI`'s protocol; always `ultrakv`.
    #[schema(example = "ultrakv")]
    owned_by: &'static str,
    /// The context length in tokens, prompt and output together, if known (a vLLM extension).
    #[serde(skip_serializing_if = "Option::is_none")]
    max_model_len: Option<usize>,
    /// The `root`, `parent` and `meta` that a model server lists.
    #[serde(flatten)]
    #[schema(ignore)]
    origin: Map<String, Value>,
}

/// The response of `/v1/models`: the list of served models.
#[derive(Debug, Clone, Serialize, ToSchema)]
pub(crate) struct ModelList {
    /// The object type in `OpenAI`'s protocol; always `list`.
    #[schema(example = "list")]
    object: &'static str,
    /// The served models.
    data: Vec<Model>,
}

fn served(processor: &Processor) -> Vec<Model> {
    let model = |id, max_model_len, origin| Model {
        id,
        object: "model",
        created: processor.started_unix_s(),
        owned_by: "ultrakv",
        max_model_len,
        origin,
    };
    let card = processor.model();
    let mut others = processor.servers().map(Servers::models).unwrap_or_default();
    let (context, origin) = others
        .remove(&card.name)
        .map(|it| (it.context_tokens, it.origin))
        .unwrap_or_default();
    let first = model(card.name.clone(), card.context_tokens.or(context), origin);
    let others = others
        .into_values()
        .map(|it| model(it.name, it.context_tokens, it.origin));
    std::iter::once(first).chain(others).collect()
}

/// Lists the models.
#[utoipa::path(
    get,
    path = "/v1/models",
    tag = "openai",
    responses((status = 200, description = "The models.", body = ModelList)),
)]
pub(super) async fn list(State(processor): State<Processor>, _caller: Caller) -> Json<ModelList> {
    Json(ModelList {
        object: "list",
        data: served(&processor),
    })
}

/// Describes one model.
#[utoipa::path(
    get,
    path = "/v1/models/{model}",
    tag = "openai",
    params(("model" = String, Path, description = "The model's name.")),
    responses(
        (status = 200, description = "The model.", body = Model),
        (status = 404, description = "The model is not served here."),
    ),
)]
pub(super) async fn retrieve(
    State(processor): State<Processor>,
    _caller: Caller,
    Path(model): Path<String>,
) -> Result<Json<Model>, Problem> {
    let found = served(&processor).into_iter().find(|it| it.id == model);
    found.map(Json).ok_or_else(|| model_not_found(&processor))
}
