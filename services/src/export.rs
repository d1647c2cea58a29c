//! Document export for Export IA: parses a source once into one model, renders it in ten formats, and scores it.
//!
//! ```
//! use ultrakv_services::export::{Document, Format, SectionSource, Source, render};
//!
//! let source = Source {
//!     title: "Informe: ¿cuánto se ahorra?".to_owned(),
//!     sections: vec![SectionSource { heading: "Resumen".to_owned(), content: "Un **tercio**, <b>más o menos</b>, <NOMBRE>.".to_owned() }],
//!     ..Source::default()
//! };
//! let document = Document::read(&source)?;
//! let file = render(&document, Format::Html)?;
//! assert_eq!(file.name, "Informe-cuánto-se-ahorra.html");
//! let page = String::from_utf8(file.bytes)?;
//! assert!(page.contains("<strong>tercio</strong>, <strong>más o menos</strong>, &lt;NOMBRE&gt;."));
//! # Ok::<(), Box<dyn std::error::Error>>(())
//! ```

mod block;
mod clean;
mod direction;
mod document;
mod docx;
mod error;
mod figures;
mod file_format;
mod html;
mod locale;
mod loss;
mod markdown;
mod markup;
mod package;
mod parse;
mod pdf;
mod picture;
mod pptx;
mod rtf;
mod score;
mod slides;
mod stamp;
mod text;
mod typeset;
mod xlsx;
mod xml;

use serde::{Deserialize, Serialize};

pub use block::{Align, Block, Span, Table, TextStyle};
#[cfg(test)]
pub(crate) use document::CONTENT_BYTES_MAX;
#[cfg(test)]
pub(crate) use document::TITLE_CHARACTERS_MAX;
pub use document::{
    Branding, Document, DocumentType, SECTIONS_MAX, Section, SectionSource, Source,
};
pub use error::ExportError;
pub use file_format::FileFormat;
pub use locale::Locale;
pub use loss::warnings;
pub(crate) use parse::escape_literal_signs;
pub(crate) use pdf::PAGES_MAX;
pub use score::{Fault, Scores, blocks, validate};

/// An output format of running text; [`FileFormat`] adds slides and sheets.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum Format {
    /// A PDF, with embedded fonts.
    Pdf,
    /// Office Open XML.
    Docx,
    /// One self-contained HTML page.
    Html,
    /// CommonMark with tables.
    Markdown,
    /// Rich Text Format.
    Rtf,
    /// Plain text.
    Txt,
    /// The document model as JSON.
    Json,
    /// The document model as XML.
    Xml,
}

impl Format {
    /// All formats, in the order in which the original service lists them.
    pub const ALL: [Self; 8] = [
        Self::Pdf,
        Self::Docx,
        Self::Html,
        Self::Markdown,
        Self::Rtf,
        Self::Txt,
        Self::Json,
        Self::Xml,
    ];

    /// Parses a format name, ignoring case; `md` and `text` are also accepted.
    pub fn parse(name: &str) -> Result<Self, ExportError> {
        let lower = name.to_ascii_lowercase();
        let named = Self::ALL
            .into_iter()
            .find(|format| format.name() == lower || format.extension() == lower);
        let aliased = || (lower == "text").then_some(Self::Txt);
        named
            .or_else(aliased)
            .ok_or_else(|| ExportError::UnknownFormat {
                name: ExportError::truncate(name),
            })
    }

    /// The format's name in requests.
    #[must_use]
    pub const fn name(self) -> &'static str {
        self.row().0
    }

    /// The file extension.
    #[must_use]
    pub const fn extension(self) -> &'static str {
        self.row().1
    }

    /// The format's media type.
    #[must_use]
    pub const fn media_type(self) -> &'static str {
        self.row().2
    }

    const fn row(self) -> (&'static str, &'static str, &'static str) {
        match self {
            Self::Pdf => ("pdf", "pdf", "application/pdf"),
            Self::Docx => (
                "docx",
                "docx",
                "application/vnd.openxmlformats-officedocument.wordprocessingml.document",
            ),
            Self::Html => ("html", "html", "text/html; charset=utf-8"),
            Self::Markdown => ("markdown", "md", "text/markdown; charset=utf-8"),
            Self::Rtf => ("rtf", "rtf", "application/rtf"),
            Self::Txt => ("txt", "txt", "text/plain; charset=utf-8"),
            Self::Json => ("json", "json", "application/json"),
            Self::Xml => ("xml", "xml", "application/xml"),
        }
    }
}

/// A rendered document.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct File {
    /// The file's bytes.
    pub bytes: Vec<u8>,
    /// A safe file name, which names no folder, device or option.
    pub name: String,
    /// The file's media type.
    pub media_type: &'static str,
}

/// A safe name for the file of a document: it names no folder, device or option.
#[must_use]
pub fn file_name(title: &str, format: Format) -> String {
    clean::file_name(title, format.extension())
}

/// A file name in ASCII letters, digits and `._-`, for clients that read no other.
#[must_use]
pub fn ascii_file_name(name: &str) -> String {
    let is_safe = |letter: char| letter.is_ascii_alphanumeric() || ".-".contains(letter);
    crate::analysis::unaccented(name).replace(|letter| !is_safe(letter), "_")
}

/// Writes a document. Equal documents give equal bytes. [`warnings`] lists what the file lacks.
pub fn render(document: &Document, format: Format) -> Result<File, ExportError> {
    FileFormat::Text(format).render(document)
}

#[cfg(test)]
mod tests;
