//! A model's tokenizer: the byte-level one, or one from a Hugging Face `tokenizer.json`.

use std::collections::BTreeSet;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::path::Path;

use tokenizers::{DecodeOptions, EncodeOptions, Encoding, Tokenizer};

use super::bytes::{self, Utf8Guide};
use super::chat::{Chat, ChatError, ChatMessage, ChatOptions};
use super::chat_files::ChatFiles;
use crate::config::{eos_tokens, read_bounded};
use crate::load::LoadError;
use crate::sampling::Mask;

/// Largest tokenizer file. Those of the largest vocabularies have about 35 MB.
const TOKENIZER_BYTES_MAX: u64 = 256 << 20;
/// Key derivation context of [`Text::identity`].
const IDENTITY: &str = "ultrakv 2026 model text v1";

/// Why encoding or decoding failed.
#[derive(Debug, thiserror::Error)]
pub enum TokenizeError {
    /// The tokenizer library failed.
    #[error("the tokenizer failed: {why}")]
    Failed {
        /// The library's error message.
        why: String,
    },
    /// A token is not in the vocabulary.
    #[error("token {token} is outside the vocabulary of {vocab} tokens")]
    UnknownToken {
        /// The token id that is not in the vocabulary.
        token: u32,
        /// The vocabulary size.
        vocab: usize,
    },
}

impl TokenizeError {
    /// Returns a stable, machine-readable code.
    #[must_use]
    pub fn code(&self) -> &'static str {
        match self {
            Self::Failed { .. } => "tokenizer_failed",
            Self::UnknownToken { .. } => "token_unknown",
        }
    }
}

/// A model's tokenizer, chat format and end tokens.
pub(crate) struct Text {
    vocabulary: Vocabulary,
    chat: Chat,
    eos: BTreeSet<u32>,
    /// A digest of the sources of the tokenizer, the chat format and the end tokens.
    pub(crate) identity: [u8; 32],
}

enum Vocabulary {
    Bytes,
    HuggingFace { tokenizer: Tokenizer, known: u32 },
}

impl Text {
    /// Returns the byte-level tokenizer of the built-in and reference models.
    pub(crate) fn reference() -> Self {
        Self {
            vocabulary: Vocabulary::Bytes,
            chat: Chat::Plain,
            eos: BTreeSet::from([bytes::END]),
            identity: blake3::derive_key(IDENTITY, b"bytes"),
        }
    }

    /// Reads a folder's tokenizer, chat template and end tokens. `vocab` is the count of rows of the
    /// embedding: the tokenizer may know fewer tokens, never more.
    pub(crate) fn read(folder: &Path, vocab: usize) -> Result<Self, LoadError> {
        let file = folder.join("tokenizer.json");
        let bad = |why: String| LoadError::BadTokenizer {
            file: file.clone(),
            why,
        };
        let bytes = read_bounded(&file, TOKENIZER_BYTES_MAX)?;
        let tokenizer = guarded(|| tokenizers::from_bytes(&bytes)).map_err(bad)?;
        let ids = tokenizer.get_vocab(true).map(|(_, id)| id);
        let known = ids.max().map_or(0, |last| last.saturating_add(1));
        if known == 0 {
            return Err(bad("it has no tokens".to_owned()));
        }
        if usize::try_from(known).map_or(true, |known| known > vocab) {
            return Err(bad(format!(
                "it has {known} tokens, the model's vocab_size is {vocab}"
            )));
        }
        let chat = ChatFiles::read(folder)?;
        let mut eos = eos_tokens(folder)?;
        let named = chat.special_tokens.get("eos_token");
        eos.extend(named.and_then(|token| tokenizer.token_to_id(token)));
        let tokenizer_digest = blake3::hash(&bytes).to_string();
        let sources =
            serde_json::json!([tokenizer_digest, chat.template, chat.special_tokens, eos]);
        Ok(Self {
            vocabulary: Vocabulary::HuggingFace { tokenizer, known },
            chat: Chat::compile(chat)?,
            eos,
            identity: blake3::derive_key(IDENTITY, sources.to_string().as_bytes()),
        })
    }

    /// The tokens of a text; `special` adds those that the tokenizer puts around every text.
    pub(crate) fn encode(&self, text: &str, special: bool) -> Result<Vec<u32>, TokenizeError> {
        match &self.vocabulary {
            Vocabulary::Bytes => Ok(bytes::encode(text, special)),
            Vocabulary::HuggingFace { tokenizer, .. } => {
                // Input is never shortened: a prompt over the context is an error that the caller sees.
                let options = EncodeOptions::default()
                    .with_add_special_tokens(special)
                    .without_truncation()
                    .without_padding();
                let encodings = guarded(|| tokenizer.encode(text, &options).wait())
                    .map_err(|why| TokenizeError::Failed { why })?;
                Ok(encodings.iter().flat_map(Encoding::ids).copied().collect())
            }
        }
    }

    /// The text of tokens, without special ones.
    pub(crate) fn decode(&self, tokens: &[u32]) -> Result<String, TokenizeError> {
        match &self.vocabulary {
            Vocabulary::Bytes => Ok(bytes::decode(tokens)),
            Vocabulary::HuggingFace { tokenizer, .. } => {
                guarded(|| tokenizer.decode(tokens, &DecodeOptions::default()))
                    .map_err(|why| TokenizeError::Failed { why })
            }
        }
    }

    /// Returns whether this token ends a generation.
    pub(crate) fn ends(&self, token: u32) -> bool {
        self.eos.contains(&token)
    }

    /// Renders a conversation as text.
    pub(crate) fn render_chat(
        &self,
        messages: &[ChatMessage],
        options: &ChatOptions,
        may_think: bool,
    ) -> Result<String, ChatError> {
        self.chat.render(messages, options, may_think)
    }

    /// Returns whether the chat template writes its own special tokens.
    pub(crate) fn chat_has_special_tokens(&self) -> bool {
        self.chat.has_special_tokens()
    }

    /// Returns the token mask for an output of at most `tokens_max` tokens.
    pub(crate) fn guide(&self, tokens_max: usize) -> Guide {
        match &self.vocabulary {
            Vocabulary::Bytes => Guide::Utf8(Utf8Guide::new(tokens_max)),
            Vocabulary::HuggingFace { known, .. } => Guide::Known(*known),
        }
    }
}

/// Calls the tokenizer library and catches its panics, which some invalid files and texts cause. A tokenizer is immutable while in
/// use, so a panic leaves it consistent.
fn guarded<T>(call: impl FnOnce() -> tokenizers::Result<T>) -> Result<T, String> {
    match catch_unwind(AssertUnwindSafe(call)) {
        Ok(result) => result.map_err(|error| error.to_string()),
        Err(panic) => {
            let text = panic.downcast_ref::<String>().map(String::as_str);
            let text = text
                .or(panic.downcast_ref::<&str>().copied())
                .unwrap_or("no reason given");
            Err(format!("the tokenizer library panicked: {text}"))
        }
    }
}

/// The mask of tokens that may be generated next.
pub(crate) enum Guide {
    /// Allows only the bytes that keep the output valid UTF-8.
    Utf8(Utf8Guide),
    /// Allows only the tokens that the tokenizer knows: embeddings are often padded beyond them.
    Known(u32),
}

impl Guide {
    /// Updates the mask after a token was generated.
    pub(crate) fn advance(&mut self, token: u32) {
        if let Self::Utf8(guide) = self {
            guide.advance(token);
        }
    }
}

impl Mask for Guide {
    fn allows(&self, token: u32) -> bool {
        match self {
            Self::Utf8(guide) => guide.allows(token),
            Self::Known(known) => token < *known,
        }
    }
}
