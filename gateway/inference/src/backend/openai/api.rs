//! The APIs of a model server that requests are routed to.

use serde_json::{Value, json};

/// The HTTP API of a model server that a request is for. Where there are several of a kind, it has the path.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Api {
    Chat,
    Completions,
    Responses,
    Messages,
    Embeddings,
    /// Reranks, scores or classifies texts.
    Pooling(&'static str),
    /// Takes a form with a recording.
    Audio(&'static str),
    /// Needs only the model's tokenizer.
    Tokenizer(&'static str),
    /// Returns a stored response.
    Retrieval,
}

impl Api {
    pub(crate) const fn path(self) -> &'static str {
        match self {
            Self::Chat => "/v1/chat/completions",
            Self::Completions => "/v1/completions",
            Self::Responses | Self::Retrieval => "/v1/responses",
            Self::Messages => "/v1/messages",
            Self::Embeddings => "/v1/embeddings",
            Self::Pooling(path) | Self::Audio(path) | Self::Tokenizer(path) => path,
        }
    }

    /// The field that holds the prompt.
    pub(crate) const fn prompt(self) -> &'static str {
        match self {
            Self::Chat | Self::Messages => "messages",
            Self::Completions => "prompt",
            _ => "input",
        }
    }

    /// Whether the API's responses consist of choices. Only those are cached, and continued on another server.
    pub(crate) const fn has_choices(self) -> bool {
        matches!(self, Self::Chat | Self::Completions)
    }

    /// Whether the API continues one prompt.
    pub(crate) const fn generates(self) -> bool {
        self.has_choices() || matches!(self, Self::Responses | Self::Messages)
    }

    /// Whether the model computes the response. Other responses cost no tokens, and say nothing about the engine's health.
    pub(crate) const fn uses_engine(self) -> bool {
        !matches!(self, Self::Tokenizer(_) | Self::Retrieval)
    }

    /// The smallest request that shows whether a model's engine works.
    pub(super) fn probe(self, model: &str) -> Option<Value> {
        Some(match self {
            Self::Chat | Self::Messages => {
                json!({"model": model, "messages": [{"role": "user", "content": "."}], "max_tokens": 1})
            }
            Self::Completions => json!({"model": model, "prompt": ".", "max_tokens": 1}),
            Self::Responses => {
                json!({"model": model, "input": ".", "max_output_tokens": 1, "store": false})
            }
            Self::Embeddings => json!({"model": model, "input": "."}),
            _ => return None,
        })
    }
}
