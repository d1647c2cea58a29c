//! Conversion between text and tokens: tokenizers, streaming, stop sequences and chat templates. Every emitted piece is valid
//! UTF-8.

pub(crate) mod bytes;
mod chat;
mod chat_files;
mod json;
mod stop;
mod stream;
mod tokenizer;

pub use chat::{ChatError, ChatMessage, ChatOptions};
pub(crate) use stream::TextStream;
pub use tokenizer::TokenizeError;
pub(crate) use tokenizer::{Guide, Text};
