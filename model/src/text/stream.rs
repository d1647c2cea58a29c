//! Incremental detokenization. It emits only whole characters, and never text that a stop sequence cut off.

use ultrakv_base::DebugUnwrap as _;

use super::stop::StopFilter;
use super::tokenizer::{Text, TokenizeError};

/// Prompt tokens that are decoded before the first generated token, because some tokenizers decode a token differently at the start
/// of a text.
const CONTEXT_TOKENS: usize = 6;

/// Converts the tokens of one generation into pieces of text.
pub(crate) struct TextStream {
    tokens: Vec<u32>,
    /// The index of the first token in the window that is decoded.
    window: usize,
    /// The index of the first token whose text has not been emitted yet.
    emitted: usize,
    stops: StopFilter,
}

/// The text that one token added.
pub(crate) struct Piece {
    /// The text that the token added; maybe empty.
    pub(crate) text: String,
    /// Whether a stop sequence matched.
    pub(crate) stopped: bool,
}

impl TextStream {
    /// A stream that continues `prompt`.
    pub(crate) fn new(prompt: &[u32], stops: Vec<String>) -> Self {
        let tokens = prompt
            .get(prompt.len().saturating_sub(CONTEXT_TOKENS)..)
            .debug_unwrap_or_default()
            .to_vec();
        Self {
            emitted: tokens.len(),
            tokens,
            window: 0,
            stops: StopFilter::new(stops),
        }
    }

    /// Adds a token, and returns the text that it completes.
    pub(crate) fn push(&mut self, text: &Text, token: u32) -> Result<Piece, TokenizeError> {
        self.tokens.push(token);
        let Some(new) = self
            .new_text(text)?
            .filter(|new| !new.ends_with(char::REPLACEMENT_CHARACTER))
        else {
            return Ok(Piece {
                text: String::new(),
                stopped: false,
            });
        };
        self.window = self.emitted;
        self.emitted = self.tokens.len();
        let filtered = self.stops.push(&new);
        Ok(Piece {
            text: filtered.emit,
            stopped: filtered.stopped,
        })
    }

    /// Ends the stream, and returns the held-back text. An incomplete final character is dropped.
    pub(crate) fn finish(&mut self, text: &Text) -> Result<Piece, TokenizeError> {
        let new = self.new_text(text)?.unwrap_or_default();
        let whole = new.trim_end_matches(char::REPLACEMENT_CHARACTER);
        let filtered = self.stops.push(whole);
        if filtered.stopped {
            return Ok(Piece {
                text: filtered.emit,
                stopped: true,
            });
        }
        Ok(Piece {
            text: filtered.emit + &self.stops.finish(),
            stopped: false,
        })
    }

    /// Returns the text that the tokens not yet emitted add to the output; `None` if they add none yet.
    ///
    /// Decodes a short window instead of the last token, because tokens decode differently alone.
    fn new_text(&self, text: &Text) -> Result<Option<String>, TokenizeError> {
        let window = self.tokens.get(self.window..).debug_unwrap_or_default();
        let known = self
            .tokens
            .get(self.window..self.emitted)
            .debug_unwrap_or_default();
        let before = text.decode(known)?;
        let after = text.decode(window)?;
        Ok(after
            .get(before.len()..)
            .filter(|new| !new.is_empty())
            .map(ToOwned::to_owned))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn pieces(prompt: &str, output: &[u8]) -> (Vec<String>, String) {
        let text = Text::reference();
        let mut stream = TextStream::new(&text.encode(prompt, true).unwrap(), Vec::new());
        let pieces = output
            .iter()
            .map(|byte| stream.push(&text, u32::from(*byte)).unwrap().text)
            .collect();
        (pieces, stream.finish(&text).unwrap().text)
    }

    #[test]
    fn characters_are_emitted_whole() {
        let (found, rest) = pieces("caf\u{e9}: ", "a\u{20ac}b".as_bytes());
        assert_eq!(found, ["a", "", "", "\u{20ac}", "b"]);
        assert_eq!(rest, "");
    }

    #[test]
    fn an_unfinished_character_is_left_out() {
        let (found, rest) = pieces("x", &[b'a', 0xE2, 0x82]);
        assert_eq!((found.concat(), rest), ("a".to_owned(), String::new()));
    }
}
