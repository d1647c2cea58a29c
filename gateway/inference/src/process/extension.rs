//! What the `OpenAI` routes and classification add to a [`ProcessRequest`](super::ProcessRequest).

use crate::backend::{Filters, RawRequest};

#[derive(Debug, Default)]
pub(crate) enum Extension {
    #[default]
    None,
    /// Further sampling controls for the embedded engine.
    Filters(Filters),
    /// A client's request goes to a model server, and the stream has the server's bytes.
    Relay(Box<RawRequest>),
    /// This request goes to a model server instead of one for the prompt.
    Request(Box<RawRequest>),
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
