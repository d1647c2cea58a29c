//! Every format that a document can be written in.

use serde::{Deserialize, Serialize};

use super::{
    Document, DocumentType, ExportError, File, Format, Source, clean, docx, html, loss, markdown,
    pdf, pptx, rtf, text, xlsx, xml,
};
use crate::analysis::OutputLanguage;

/// The format of a file. It is serialized as its name.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(into = "&str", try_from = "String")]
pub enum FileFormat {
    /// A format of running text.
    Text(Format),
    /// PowerPoint slides.
    Pptx,
    /// An Excel workbook, with a sheet for each table.
    Xlsx,
}

impl FileFormat {
    /// All formats.
    pub fn all() -> impl Iterator<Item = Self> {
        let texts = Format::ALL.into_iter().map(Self::Text);
        texts.chain([Self::Pptx, Self::Xlsx])
    }

    /// Parses a format's name or extension, ignoring case.
    pub fn parse(name: &str) -> Result<Self, ExportError> {
        let named = Self::all().find(|format| format.name().eq_ignore_ascii_case(name));
        named.map_or_else(|| Format::parse(name).map(Self::Text), Ok)
    }

    /// The format's name in requests.
    #[must_use]
    pub const fn name(self) -> &'static str {
        self.row().0
    }

    /// The format's media type.
    #[must_use]
    pub const fn media_type(self) -> &'static str {
        self.row().2
    }

    const fn row(self) -> (&'static str, &'static str, &'static str) {
        match self {
            Self::Text(format) => format.row(),
            Self::Pptx => (
                "pptx",
                "pptx",
                "application/vnd.openxmlformats-officedocument.presentationml.presentation",
            ),
            Self::Xlsx => (
                "xlsx",
                "xlsx",
                "application/vnd.openxmlformats-officedocument.spreadsheetml.sheet",
            ),
        }
    }

    /// Validates and parses a source for this format. For PPTX, every source is a presentation.
    pub fn read(self, mut source: Source) -> Result<Document, ExportError> {
        if self == Self::Pptx {
            source.document_type = Some(DocumentType::Presentation);
        }
        Document::read(&source)
    }

    /// Checks a document and writes it. Equal documents give equal bytes.
    ///
    /// # Errors
    /// As [`Self::check`] and [`Self::write`].
    pub fn render(self, document: &Document) -> Result<File, ExportError> {
        self.check(document)?;
        self.write(document)
    }

    /// Checks that the format shows every figure and every character of a document.
    pub fn check(self, document: &Document) -> Result<(), ExportError> {
        loss::check(document, self)
    }

    /// Writes a document that has been checked.
    ///
    /// # Errors
    /// [`ExportError::TooManyPages`] or [`ExportError::TooLarge`] beyond the format's limits, [`ExportError::Writer`] where a writer
    /// fails.
    pub fn write(self, document: &Document) -> Result<File, ExportError> {
        let bytes = match self {
            Self::Pptx => pptx::write(document)?,
            Self::Xlsx => xlsx::write(document)?,
            Self::Text(Format::Pdf) => pdf::write(document)?,
            Self::Text(Format::Docx) => docx::write(document)?,
            Self::Text(Format::Html) => html::write(document),
            Self::Text(Format::Markdown) => markdown::write(document),
            Self::Text(Format::Rtf) => rtf::write(document)?,
            Self::Text(Format::Txt) => text::write(document),
            Self::Text(Format::Json) => {
                serde_json::to_vec_pretty(document).map_err(|error| ExportError::Writer {
                    format: "json",
                    reason: error.to_string(),
                })?
            }
            Self::Text(Format::Xml) => xml::write(document),
        };
        Ok(File {
            bytes,
            name: clean::file_name(&document.title, self.row().1),
            media_type: self.media_type(),
        })
    }

    /// One warning for each kind of content that the format drops or shows differently.
    #[must_use]
    pub fn warnings(self, document: &Document, language: OutputLanguage) -> Vec<String> {
        loss::of(document, self, language)
    }
}

impl From<Format> for FileFormat {
    fn from(format: Format) -> Self {
        Self::Text(format)
    }
}

impl From<FileFormat> for &'static str {
    fn from(format: FileFormat) -> Self {
        format.name()
    }
}

impl TryFrom<String> for FileFormat {
    type Error = ExportError;

    fn try_from(name: String) -> Result<Self, ExportError> {
        Self::parse(&name)
    }
}
