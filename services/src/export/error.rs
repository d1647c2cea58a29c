//! Export errors.

/// An error reading or rendering a document.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum ExportError {
    /// A document without a title.
    #[error("the document has no title")]
    NoTitle,
    /// A document with no sections, or only empty ones.
    #[error("the document has no content")]
    NoContent,
    /// A part of the document exceeds its limit.
    #[error("{field} has more than {max} {unit}")]
    TooLarge {
        /// The part of the document that is too large.
        field: &'static str,
        /// The unit of the size limit that the document exceeds.
        unit: &'static str,
        /// The size limit that a part of the document exceeds.
        max: usize,
    },
    /// A colour not of the form `#rrggbb`.
    #[error("`{colour}` is not a colour")]
    BadColour {
        /// The invalid colour, truncated to 16 characters.
        colour: String,
    },
    /// A malformed language tag.
    #[error("`{language}` is not a language tag")]
    BadLanguage {
        /// The malformed language tag, truncated to 16 characters.
        language: String,
    },
    /// An unknown format name.
    #[error("`{name}` is not a format")]
    UnknownFormat {
        /// The unknown format name, truncated to 16 characters.
        name: String,
    },
    /// A reader of the file would not see some figures of the source as they were written.
    #[error("the file would lose or change these figures: {figures}")]
    FiguresChanged {
        /// The first of them.
        figures: String,
    },
    /// Characters that the format's fonts lack.
    #[error("pdf cannot show {characters}")]
    Unwritable {
        /// The first few characters that the fonts lack, each with its code point.
        characters: String,
    },
    /// The file would have more pages than allowed.
    #[error("the document has more than {max} pages")]
    TooManyPages {
        /// The maximum number of pages of an exported file.
        max: usize,
    },
    /// A format's writer failed, which is an internal error.
    #[error("{format} could not be written: {reason}")]
    Writer {
        /// The name of the export format whose writer failed.
        format: &'static str,
        /// The writer's error message.
        reason: String,
    },
}

impl ExportError {
    /// A stable, machine-readable error code.
    #[must_use]
    pub const fn code(&self) -> &'static str {
        match self {
            Self::NoTitle => "document_without_title",
            Self::NoContent => "document_without_content",
            Self::TooLarge { .. } => "document_too_large",
            Self::BadColour { .. } => "colour_malformed",
            Self::BadLanguage { .. } => "language_malformed",
            Self::UnknownFormat { .. } => "format_unknown",
            Self::FiguresChanged { .. } => "figures_changed",
            Self::Unwritable { .. } => "pdf_characters_missing",
            Self::TooManyPages { .. } => "document_too_many_pages",
            Self::Writer { .. } => "export_failed",
        }
    }

    /// Truncates a caller's value for use in an error.
    pub(crate) fn truncate(given: &str) -> String {
        given.chars().take(16).collect()
    }
}
