//! Validated input: a [`Text`] is within the length limits and normalized to NFC.

use unicode_normalization::UnicodeNormalization;

/// The minimum code points of a text, without surrounding whitespace. Scores of shorter texts are meaningless.
pub const TEXT_CHARACTERS_MIN: usize = 10;
/// The maximum code points of a text, as in the original service's schema. It bounds memory (about 40 bytes per code point) and time.
pub(crate) const TEXT_CHARACTERS_MAX: usize = 50_000;

/// An invalid text or analysis option.
#[derive(Clone, Debug, PartialEq, thiserror::Error)]
pub enum AnalysisError {
    /// The text has fewer code points than [`TEXT_CHARACTERS_MIN`].
    #[error("the text has {characters} characters, fewer than {TEXT_CHARACTERS_MIN}")]
    TooShort {
        /// The text's length, without surrounding whitespace.
        characters: usize,
    },
    /// The text has more code points than [`TEXT_CHARACTERS_MAX`].
    #[error("the text has more than {TEXT_CHARACTERS_MAX} characters")]
    TooLong,
    /// A shingle's width outside 1..=8.
    #[error("a shingle width of {words} words is out of range")]
    BadWidth {
        /// The requested number of words per shingle, which is out of range.
        words: usize,
    },
    /// A threshold outside 0..=1.
    #[error("a threshold of {threshold} is out of range")]
    BadThreshold {
        /// The requested threshold, which is outside 0..=1.
        threshold: f64,
    },
    /// MinHash signatures of different widths or seeds were compared.
    #[error("the signatures were made with different widths or seeds")]
    OtherSignature,
}

impl AnalysisError {
    /// A stable, machine-readable error code.
    #[must_use]
    pub const fn code(&self) -> &'static str {
        match self {
            Self::TooShort { .. } => "text_too_short",
            Self::TooLong => "text_too_long",
            Self::BadWidth { .. } => "shingle_width_out_of_range",
            Self::BadThreshold { .. } => "threshold_out_of_range",
            Self::OtherSignature => "signatures_differ_in_kind",
        }
    }
}

/// A text within bounds, in normal form C.
///
/// # Source
/// UAX #15 for the form, and its section 13 (Stream-Safe Text Format), which bounds runs of combining marks, so that composing takes
/// linear time whatever is sent.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Text {
    composed: String,
    code_points: usize,
}

impl Text {
    /// Validates a text's length and normalizes it.
    ///
    /// # Errors
    /// [`AnalysisError::TooShort`] and [`AnalysisError::TooLong`].
    pub fn new(raw: &str) -> Result<Self, AnalysisError> {
        // A code point has at most four bytes, so a longer one is refused without counting.
        if raw.len() > 4 * TEXT_CHARACTERS_MAX {
            return Err(AnalysisError::TooLong);
        }
        let code_points = raw.chars().count();
        if code_points > TEXT_CHARACTERS_MAX {
            return Err(AnalysisError::TooLong);
        }
        let characters = raw.trim().chars().count();
        if characters < TEXT_CHARACTERS_MIN {
            return Err(AnalysisError::TooShort { characters });
        }
        Ok(Self {
            composed: raw.stream_safe().nfc().collect(),
            code_points,
        })
    }

    /// The text in normal form C.
    #[must_use]
    pub fn composed(&self) -> &str {
        &self.composed
    }

    /// The number of code points before normalization.
    #[must_use]
    #[cfg(test)]
    pub(crate) const fn code_points(&self) -> usize {
        self.code_points
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn length_limits_are_enforced_and_reported() {
        let rows = [
            ("", Some("text_too_short")),
            ("123456789", Some("text_too_short")),
            ("   1234567   ", Some("text_too_short")),
            ("1234567890", None),
            ("ñandúñandú", None),
        ];
        for (raw, expected) in rows {
            let error = Text::new(raw).err();
            assert_eq!(error.as_ref().map(AnalysisError::code), expected, "{raw}");
            assert!(error.is_none_or(|error| !ultrakv_base::errors::hint(error.code()).is_empty()));
        }
        assert!(Text::new(&"ñ".repeat(TEXT_CHARACTERS_MAX)).is_ok());
        let over = "ñ".repeat(TEXT_CHARACTERS_MAX + 1);
        assert_eq!(Text::new(&over), Err(AnalysisError::TooLong));
        let far_over = "a".repeat(5 * TEXT_CHARACTERS_MAX);
        assert_eq!(Text::new(&far_over), Err(AnalysisError::TooLong));
    }

    #[test]
    fn composed_and_decomposed_forms_are_equal() {
        let composed = Text::new("canción de niñez").expect("long enough");
        let decomposed = Text::new("cancio\u{301}n de nin\u{303}ez").expect("long enough");
        assert_eq!(composed.composed(), decomposed.composed());
        assert_ne!(composed.code_points(), decomposed.code_points());
    }
}
