//! The interface to a model backend, which is either in this process or on external servers.
//!
//! An in-process backend tokenizes prompts and runs generations, importing and exporting K/V in whole blocks. Its methods are
//! synchronous and meant for a blocking thread; the caller handles deadlines, queueing and caching. Backends return the
//! pipeline's error type, because a prompt can fail in the same ways on any of them.

mod openai;

use std::sync::Arc;

use bytes::Bytes;
pub(crate) use openai::{
    Api, BodyKind, CacheUsage, Completed, Edit, Failure, Form, Keep, Object, RawRequest,
    ResponseHead, Sink, UpstreamEvent, UpstreamRequest, data_of, edit_data, event_end, events_of,
    json_text,
};
pub use openai::{ServerReport, Servers};
use ultrakv_cache::KeyInputs;

use crate::process::{Fault, Finish, ProcessError, Prompt, Sampling};

/// The backend that generates responses.
#[derive(Clone)]
pub enum Model {
    /// A model in this process, whose keys and values are our blocks.
    Own(Arc<dyn Backend>),
    /// External model servers.
    Servers(Arc<Servers>),
}

impl Model {
    /// Returns the model's public metadata.
    pub(crate) fn card(&self) -> &ModelCard {
        match self {
            Self::Own(backend) => backend.card(),
            Self::Servers(servers) => servers.card(),
        }
    }
}

/// The author of a chat message.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum ChatRole {
    /// The role of chat messages that hold system instructions.
    System,
    /// The role of chat messages that the user wrote.
    User,
    /// The role of chat messages that the model wrote.
    Assistant,
}

impl ChatRole {
    /// The role's name in chat templates.
    #[must_use]
    pub const fn name(self) -> &'static str {
        match self {
            Self::System => "system",
            Self::User => "user",
            Self::Assistant => "assistant",
        }
    }
}

/// One message of a conversation.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ChatMessage {
    /// The message's author.
    pub role: ChatRole,
    /// The message's text.
    pub content: String,
    /// The participant's name.
    pub name: Option<String>,
}

/// The public metadata of a served model.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ModelCard {
    /// The name that the model is served under.
    pub name: String,
    /// The context length in tokens, prompt and output together, if known.
    pub context_tokens: Option<usize>,
    /// Whether the model runs on a GPU.
    pub gpu: bool,
}

/// The result of prefilling one chunk.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Prefill {
    /// There is more of the prompt to compute.
    More {
        /// Prompt tokens that are computed or restored so far.
        tokens_done: usize,
    },
    /// The prompt is computed; [`Generation::step`] may be called.
    Done,
}

/// One generated token.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Step {
    /// The text that the generated token added: valid UTF-8, maybe empty.
    pub text: String,
    /// Why the generation ended with this token, if it did.
    pub finish: Option<Finish>,
}

/// A whole block whose K/V has been computed.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct SealedBlock {
    /// The block's index in the chain; the block starts at token `index * block_tokens`.
    pub index: usize,
    /// The block's K/V, in the payload order of the model's layout.
    pub payload: Vec<u8>,
}

/// Controls of sampling beyond [`Sampling`]. The default changes nothing.
#[derive(Debug, Clone, Copy, Default, PartialEq)]
pub struct Filters {
    /// Draw only among this many of the likeliest tokens; 0 for all.
    pub top_k: u32,
    /// Subtracted from the logit of every token that the output already contains.
    pub presence_penalty: f64,
    /// Subtracted from a token's logit once for each time that the output contains it.
    pub frequency_penalty: f64,
}

/// One text generation in progress: a prompt that the model continues.
pub trait Generation: Send {
    /// Applies filters to sampling. Called at most once, before the first [`Generation::step`].
    ///
    /// # Errors
    /// [`ProcessError::Unsuitable`] if the backend has no filters.
    fn set_filters(&mut self, _filters: Filters) -> Result<(), ProcessError> {
        Err(ProcessError::Unsuitable {
            fault: Fault::Prompt,
            reason: "it supports neither top_k nor penalties".to_owned(),
        })
    }

    /// Restores the K/V of the prompt's leading blocks, at most all but the last token, and returns how many tokens that saves.
    /// Called at most once, before the first [`Generation::prefill`].
    ///
    /// # Errors
    /// [`ProcessError::Model`] when a payload is not one of this model's blocks.
    fn restore(&mut self, payloads: &[Bytes]) -> Result<usize, ProcessError>;

    /// Computes the next chunk of the prompt.
    ///
    /// # Errors
    /// [`ProcessError::Model`] when the computation fails.
    fn prefill(&mut self) -> Result<Prefill, ProcessError>;

    /// Generates one token.
    ///
    /// # Errors
    /// [`ProcessError::Model`] when the computation fails.
    fn step(&mut self) -> Result<Step, ProcessError>;

    /// The probability of each text as the prompt's continuation. Called instead of [`Generation::step`].
    ///
    /// # Errors
    /// [`ProcessError::Unsuitable`] if the backend cannot score, [`ProcessError::Model`] when the computation fails.
    fn score(&mut self, _texts: &[String]) -> Result<Vec<f64>, ProcessError> {
        Err(ProcessError::Unsuitable {
            fault: Fault::Prompt,
            reason: "it cannot score labels".to_owned(),
        })
    }

    /// Hands over the blocks that were completed since the last call.
    fn take_sealed(&mut self) -> Vec<SealedBlock>;

    /// The prompt and everything generated so far.
    fn tokens(&self) -> &[u32];
}

/// A model that runs in this process.
pub trait Backend: Send + Sync + 'static {
    /// Returns the model's public metadata.
    fn card(&self) -> &ModelCard;

    /// Everything besides tokens that decides the contents of the model's blocks.
    fn key_inputs(&self) -> &KeyInputs;

    /// A digest of the model's tokenizer, chat template and end tokens, on which cached responses depend.
    fn text_identity(&self) -> [u8; 32] {
        [0; 32]
    }

    /// Renders a conversation with the chat template, ready for the assistant's next message.
    ///
    /// # Errors
    /// [`ProcessError::Unsuitable`] when the template refuses the conversation.
    fn render_chat(&self, messages: &[ChatMessage]) -> Result<String, ProcessError>;

    /// As [`Self::render_chat`], for a response without a reasoning phase, if the model's template has such a switch.
    fn render_chat_without_thinking(
        &self,
        messages: &[ChatMessage],
    ) -> Result<String, ProcessError> {
        self.render_chat(messages)
    }

    /// Tokenizes a prompt.
    ///
    /// # Errors
    /// [`ProcessError::Unsuitable`] when it cannot be tokenized.
    fn encode(&self, prompt: &Prompt) -> Result<Vec<u32>, ProcessError>;

    /// Starts a generation that continues a tokenized prompt.
    fn begin(
        &self,
        tokens: &[u32],
        sampling: &Sampling,
    ) -> Result<Box<dyn Generation>, ProcessError>;
}
