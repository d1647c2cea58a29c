//! The routes that only model servers implement. This list is all that clients can reach of a server, so its administration stays closed.

use axum::extract::{FromRef, Request, State};
use axum::response::Response;
use ultrakv_gateway_core::auth::Caller;
use ultrakv_gateway_core::limits::ResponseDeadline;
use ultrakv_gateway_core::problem::Problem;
use utoipa_axum::router::OpenApiRouter;
use utoipa_axum::routes;

use super::relay::relay;
use crate::backend::Api::{Audio, Embeddings, Messages, Pooling, Responses, Tokenizer};
use crate::process::Processor;

/// Defines a handler for each route, and their router. An API with several routes gets the path.
macro_rules! relayed_routes {
    ($($name:ident: $path:literal, $content_type:literal, $api:expr, $summary:literal;)*) => {
        pub(super) fn router<S>() -> OpenApiRouter<S>
        where
            S: Clone + Send + Sync + 'static,
            Processor: FromRef<S>,
        {
            OpenApiRouter::new()$(.routes(routes!($name)))*
        }

        $(
            #[utoipa::path(post, path = $path, tag = "openai", summary = $summary,
                request_body(content = Object, content_type = $content_type),
                responses(
                    (status = 200, description = "The model server's response, or its stream of events.", body = Object),
                    (status = 404, description = "The model is not served here, or `model.servers` is not set."),
                ))]
            async fn $name(
                State(processor): State<Processor>,
                caller: Caller,
                ResponseDeadline(deadline): ResponseDeadline,
                request: Request,
            ) -> Result<Response, Problem> {
                relay(&processor, &caller, deadline, ($api)($path), request).await
            }
        )*
    };
}

relayed_routes! {
    responses: "/v1/responses", "application/json", |_| Responses, "Creates a response on a model server.";
    messages: "/v1/messages", "application/json", |_| Messages, "Creates a message on a model server, in Anthropic's protocol.";
    count_tokens: "/v1/messages/count_tokens", "application/json", Tokenizer, "Counts the tokens of a message's prompt.";
    tokenize: "/tokenize", "application/json", Tokenizer, "Converts a text to tokens on a model server.";
    detokenize: "/detokenize", "application/json", Tokenizer, "Converts tokens to a text on a model server.";
    embeddings: "/v1/embeddings", "application/json", |_| Embeddings, "Creates embeddings on a model server.";
    rerank: "/rerank", "application/json", Pooling, "Ranks documents for a query.";
    rerank_v1: "/v1/rerank", "application/json", Pooling, "Ranks documents for a query, in Jina's protocol.";
    rerank_v2: "/v2/rerank", "application/json", Pooling, "Ranks documents for a query, in Cohere's protocol.";
    score: "/score", "application/json", Pooling, "Scores pairs of texts.";
    score_v1: "/v1/score", "application/json", Pooling, "Scores pairs of texts.";
    classify: "/classify", "application/json", Pooling, "Classifies texts.";
    pooling: "/pooling", "application/json", Pooling, "Returns a model's pooled output.";
    transcriptions: "/v1/audio/transcriptions", "multipart/form-data", Audio, "Transcribes a recording.";
    translations: "/v1/audio/translations", "multipart/form-data", Audio, "Translates a recording into English text.";
}
