//! What the `OpenAI` routes and classification add to a [`ProcessRequest`](super::ProcessRequest).

use serde::{Deserialize, Serialize};
use serde_json::Value;

use crate::backend::{Filters, RawRequest, Rejection};

#[derive(Debug, Default)]
pub(crate) enum Extension {
    #[default]
    None,
    /// Further sampling controls for the embedded engine.
    Filters(Filters),
    /// The request goes to a model server unchanged. The stream's text is then lines of [`Relayed`],
    /// and the output's text is the whole response as JSON.
    Relay(RawRequest),
    /// The embedded engine scores these texts instead of generating. The output's text is their probabilities as JSON.
    Score(Vec<String>),
}

impl Extension {
    /// The texts to score, if any.
    pub(super) fn candidates(&self) -> Option<Vec<String>> {
        match self {
            Self::Score(texts) => Some(texts.clone()),
            _ => None,
        }
    }
}

/// What a model server sent for a relayed request.
#[derive(Debug, Serialize, Deserialize)]
pub(crate) enum Relayed<C = Value> {
    Chunk(C),
    /// The server's error response, after which the stream fails.
    Rejection(Rejection),
}

impl<C: Serialize> Relayed<C> {
    pub(super) fn line(&self) -> String {
        serde_json::to_string(self).unwrap_or_default() + "\n"
    }
}

impl Relayed {
    /// The records in a piece of a stream's text. A cached response has none.
    pub(crate) fn parse(text: &str) -> impl Iterator<Item = Self> {
        text.lines()
            .filter_map(|line| serde_json::from_str(line).ok())
    }
}
