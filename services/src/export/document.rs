//! The document model that every format is rendered from, and its size limits.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

use super::block::{Block, plain};
use super::error::ExportError;
use super::locale::{self, Locale};
use super::parse::{ParseStats, markdown, without_front_matter};
use super::picture::Pictures;
use super::stamp::Stamp;
use super::{clean, direction, slides};
use crate::analysis::{Text, language_tag};
use crate::draft;

/// Longest title or heading in characters: two lines of a page.
pub(crate) const TITLE_CHARACTERS_MAX: usize = 300;
/// The maximum number of sections.
pub const SECTIONS_MAX: usize = 500;
/// The limit on content bytes in all sections, about four hundred pages. It bounds every writer's time and memory.
pub(crate) const CONTENT_BYTES_MAX: usize = 1 << 20;
/// The maximum number of metadata entries.
pub(crate) const METADATA_MAX: usize = 32;
/// The longest metadata key or company name, in characters.
pub(crate) const NAME_CHARACTERS_MAX: usize = 64;
/// The longest metadata value, in characters.
pub(crate) const VALUE_CHARACTERS_MAX: usize = 1000;

/// A document as a caller sends it.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Source {
    /// The document's title.
    pub title: String,
    /// The document's sections, in order.
    pub sections: Vec<SectionSource>,
    /// Metadata. `author`, `subject` and `keywords` (comma-separated) are written to the formats that support them.
    pub metadata: BTreeMap<String, String>,
    /// The owner's branding.
    pub branding: Branding,
    /// The type of document.
    pub document_type: Option<DocumentType>,
    /// The document's language as a tag: `es`, `en-GB`. Without one, it is guessed from the text, or else Spanish.
    pub language: Option<String>,
    /// The creation time in Unix seconds. It is written only if given, so that equal documents give equal files.
    pub created_s: Option<u64>,
}

impl Source {
    /// The document's language tag: the one given, or else the one guessed from the beginning of its text, or else `fallback`.
    #[must_use]
    pub fn language_or<'a>(&'a self, fallback: &'a str) -> &'a str {
        const SAMPLE_CHARACTERS: usize = 4000;
        let guess = || {
            let sections = self.sections.iter();
            let parts = sections.flat_map(|section| [&section.heading, &section.content]);
            let parts = std::iter::once(&self.title).chain(parts);
            let letters = parts.flat_map(|part| part.chars().chain(['\n']));
            let sample: String = letters.take(SAMPLE_CHARACTERS).collect();
            language_tag(&Text::new(&sample).ok()?)
        };
        self.language.as_deref().or_else(guess).unwrap_or(fallback)
    }
}

/// A section as a caller sends it.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct SectionSource {
    /// The section's heading; may be empty.
    pub heading: String,
    /// The section's content, in Markdown.
    pub content: String,
}

/// The branding of a document.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Branding {
    /// The company name, shown above the title.
    pub company: String,
    /// The colour of headings, `#rrggbb`.
    pub primary_color: String,
    /// A line below each page, or at the end.
    pub footer: String,
}

/// The type of a document. Its label is shown above the title, except in a letter.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
#[expect(missing_docs, reason = "the names say it")]
pub enum DocumentType {
    BusinessPlan,
    Report,
    Proposal,
    Presentation,
    Manual,
    Contract,
    Letter,
    Memo,
    Newsletter,
    Catalog,
}

impl DocumentType {
    /// All types, in the order in which the original service lists them.
    pub const ALL: [Self; 10] = [
        Self::BusinessPlan,
        Self::Report,
        Self::Proposal,
        Self::Presentation,
        Self::Manual,
        Self::Contract,
        Self::Letter,
        Self::Memo,
        Self::Newsletter,
        Self::Catalog,
    ];

    /// The document type's name: in Spanish if that is the document's language, or else in English.
    #[must_use]
    pub fn label(self, language: &str) -> &'static str {
        let (spanish, english) = match self {
            Self::BusinessPlan => ("Plan de negocio", "Business plan"),
            Self::Report => ("Informe", "Report"),
            Self::Proposal => ("Propuesta", "Proposal"),
            Self::Presentation => ("Presentación", "Presentation"),
            Self::Manual => ("Manual", "Handbook"),
            Self::Contract => ("Contrato", "Contract"),
            Self::Letter => ("Carta", "Letter"),
            Self::Memo => ("Memorando", "Memo"),
            Self::Newsletter => ("Boletín", "Newsletter"),
            Self::Catalog => ("Catálogo", "Catalogue"),
        };
        if is_spanish(language) {
            spanish
        } else {
            english
        }
    }
}

/// Whether a language tag is of Spanish.
pub(crate) fn is_spanish(language: &str) -> bool {
    language
        .split('-')
        .next()
        .is_some_and(|tag| tag.eq_ignore_ascii_case("es"))
}

/// A colour.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize)]
pub(crate) struct Colour {
    /// Red, 0..=255.
    pub red: u8,
    /// Green, 0..=255.
    pub green: u8,
    /// Blue, 0..=255.
    pub blue: u8,
}

impl Colour {
    /// Dark blue, used if the branding has no colour. Its contrast with white is 11 to 1.
    pub(crate) const DEFAULT: Self = Self {
        red: 0x1b,
        green: 0x36,
        blue: 0x5d,
    };

    fn parse(text: &str) -> Result<Self, ExportError> {
        let wrong = || ExportError::BadColour {
            colour: ExportError::truncate(text),
        };
        let digits = text
            .strip_prefix('#')
            .filter(|digits| digits.len() == 6)
            .ok_or_else(wrong)?;
        if !digits.bytes().all(|digit| digit.is_ascii_hexdigit()) {
            return Err(wrong());
        }
        let part = |at: usize| {
            let pair = digits.get(at..at + 2).ok_or_else(wrong)?;
            u8::from_str_radix(pair, 16).map_err(|_| wrong())
        };
        Ok(Self {
            red: part(0)?,
            green: part(2)?,
            blue: part(4)?,
        })
    }

    /// Six hexadecimal digits, without the `#`.
    #[must_use]
    pub(crate) fn hex(self) -> String {
        format!("{:02x}{:02x}{:02x}", self.red, self.green, self.blue)
    }

    /// The contrast with white, 1 to 21; text needs 4.5.
    ///
    /// # Source
    /// WCAG 2.2, definitions of contrast ratio and relative luminance.
    #[must_use]
    pub(crate) fn contrast_with_white(self) -> f64 {
        let linear = |part: u8| {
            let part = f64::from(part) / 255.0;
            if part <= 0.040_45 {
                part / 12.92
            } else {
                ((part + 0.055) / 1.055).powf(2.4)
            }
        };
        let luminance =
            0.2126 * linear(self.red) + 0.7152 * linear(self.green) + 0.0722 * linear(self.blue);
        1.05 / (luminance + 0.05)
    }
}

/// A parsed section.
#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
pub struct Section {
    /// The section's heading; may be empty.
    pub heading: String,
    /// The section's content, as document elements such as paragraphs and lists.
    pub blocks: Vec<Block>,
}

/// A validated, sanitized and parsed document: the input of every writer.
#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
pub struct Document {
    pub(crate) title: String,
    pub(crate) language: String,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) document_type: Option<DocumentType>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) created: Option<Stamp>,
    pub(crate) metadata: BTreeMap<String, String>,
    pub(crate) company: String,
    pub(crate) footer: String,
    pub(crate) colour: Colour,
    pub(crate) sections: Vec<Section>,
    #[serde(skip)]
    pub(crate) parse_stats: ParseStats,
    #[serde(skip)]
    pub(crate) pictures: Pictures,
    /// Whether the document as a whole runs from right to left.
    #[serde(skip)]
    pub(crate) is_rtl: bool,
    #[serde(skip)]
    pub(crate) locale: Locale,
    /// Whether the text began with the title as its heading.
    #[serde(skip)]
    has_title_in_text: bool,
    /// Whether the document is a letter that is printed as its text alone.
    #[serde(skip)]
    is_bare: bool,
}

impl Document {
    /// Validates and parses a source.
    ///
    /// # Errors
    /// If something is missing, too large or malformed: any [`ExportError`] except those of writers.
    pub fn read(source: &Source) -> Result<Self, ExportError> {
        let title = short(&source.title, "the title", TITLE_CHARACTERS_MAX)?;
        if title.is_empty() {
            return Err(ExportError::NoTitle);
        }
        at_most(
            source.sections.len(),
            "the document",
            "sections",
            SECTIONS_MAX,
        )?;
        let bytes = source
            .sections
            .iter()
            .map(|section| section.content.len())
            .sum();
        at_most(bytes, "the content", "bytes", CONTENT_BYTES_MAX)?;
        let mut parse_stats = ParseStats::default();
        let mut pictures = Pictures::default();
        let mut has_title_in_text = false;
        let sections = source.sections.iter().enumerate().map(|(index, section)| {
            let heading = short(&section.heading, "a heading", TITLE_CHARACTERS_MAX)?;
            let mut content = without_front_matter(&clean::text(&section.content)).to_owned();
            if index == 0 && heading.is_empty() {
                let rest = draft::without_title(&content, &title).to_owned();
                has_title_in_text = rest != content;
                content = rest;
            }
            if source.document_type == Some(DocumentType::Presentation) {
                content = slides::prepare(&content);
            }
            let blocks = markdown(&content, &mut parse_stats, &mut pictures)?;
            Ok(Section { heading, blocks })
        });
        let mut sections = sections.collect::<Result<Vec<_>, ExportError>>()?;
        sections.retain(|section| !section.heading.is_empty() || !section.blocks.is_empty());
        if sections.is_empty() {
            return Err(ExportError::NoContent);
        }
        let colour = match source.branding.primary_color.as_str() {
            "" => Colour::DEFAULT,
            given => Colour::parse(given)?,
        };
        let language = language(source.language_or("es"))?;
        let texts = sections
            .iter()
            .map(|it| it.heading.clone() + &section_text(&it.blocks));
        let text: String = texts.chain([title.clone()]).collect();
        Ok(Self {
            title,
            is_rtl: direction::is_rtl(&text, direction::is_rtl_language(&language)),
            language,
            pictures,
            document_type: source.document_type,
            created: source.created_s.map(Stamp::of_unix_s),
            metadata: metadata(&source.metadata)?,
            company: short(&source.branding.company, "the company", NAME_CHARACTERS_MAX)?,
            footer: short(&source.branding.footer, "the footer", TITLE_CHARACTERS_MAX)?,
            colour,
            sections,
            parse_stats,
            locale: Locale {
                given: source.language.clone(),
                preferred: None,
            },
            has_title_in_text,
            is_bare: false,
        })
    }

    /// Marks a document whose title, type and date come from its order and not from its author. A letter is printed without them.
    #[must_use]
    pub fn generated(mut self) -> Self {
        let text = self.sections.first().map(|it| section_text(&it.blocks));
        let is_ordered_as_letter = ["Carta a ", "Carta al ", "Carta para ", "Letter to "]
            .iter()
            .any(|start| self.title.starts_with(start));
        let reads_as_letter = !self.is_presentation()
            && (is_ordered_as_letter || text.is_some_and(|it| draft::has_salutation(&it)));
        self.is_bare = reads_as_letter || self.document_type == Some(DocumentType::Letter);
        self
    }

    /// Sets the locale by which numbers and dates are read, for a source whose language may have been guessed.
    #[must_use]
    pub fn with_locale(mut self, locale: Locale) -> Self {
        // A guess has no region.
        let regional = self.locale.given.filter(|tag| tag.contains('-'));
        let (language, _) = locale::split(&self.language);
        self.locale = Locale {
            given: locale.given.or(regional),
            preferred: locale
                .preferred
                .filter(|tag| locale::split(tag).0 == language),
        };
        self
    }

    /// The document's title.
    #[must_use]
    pub fn title(&self) -> &str {
        &self.title
    }

    /// The document's sections.
    #[must_use]
    pub fn sections(&self) -> &[Section] {
        &self.sections
    }

    pub(crate) fn is_presentation(&self) -> bool {
        self.document_type == Some(DocumentType::Presentation)
    }

    /// The line of a title slide: the company, the author and the date.
    pub(crate) fn credits(&self) -> String {
        let parts = [self.company.clone(), self.byline()].into_iter();
        Vec::from_iter(parts.filter(|part| !part.is_empty())).join(" · ")
    }

    /// Returns a metadata value.
    pub(crate) fn metadatum(&self, name: &str) -> Option<&str> {
        self.metadata.get(name).map(String::as_str)
    }

    /// The line above the title: the company and the document type.
    pub(crate) fn kicker(&self) -> String {
        let labelled = self
            .document_type
            .filter(|kind| !self.is_bare && *kind != DocumentType::Letter);
        let label = labelled.map(|kind| kind.label(&self.language));
        let parts = [
            Some(self.company.as_str()).filter(|company| !company.is_empty()),
            label,
        ];
        parts.into_iter().flatten().collect::<Vec<_>>().join(" · ")
    }

    /// The title as it is printed above the text; empty if it is not.
    pub(crate) fn printed_title(&self) -> &str {
        if self.is_bare && !self.has_title_in_text {
            ""
        } else {
            &self.title
        }
    }

    /// The line below the title: the author and the date.
    pub(crate) fn byline(&self) -> String {
        let day = self.created.filter(|_| !self.is_bare).map(Stamp::day);
        let parts = [self.metadatum("author").map(str::to_owned), day];
        parts.into_iter().flatten().collect::<Vec<_>>().join(" · ")
    }
}

fn metadata(given: &BTreeMap<String, String>) -> Result<BTreeMap<String, String>, ExportError> {
    at_most(given.len(), "the metadata", "entries", METADATA_MAX)?;
    let pairs = given.iter().map(|(name, value)| {
        let name = short(name, "a metadata key", NAME_CHARACTERS_MAX)?;
        Ok((name, short(value, "a metadatum", VALUE_CHARACTERS_MAX)?))
    });
    let pairs: Vec<_> = pairs.collect::<Result<_, ExportError>>()?;
    Ok(pairs
        .into_iter()
        .filter(|(name, value)| !name.is_empty() && !value.is_empty())
        .collect())
}

fn short(given: &str, field: &'static str, max: usize) -> Result<String, ExportError> {
    at_most(given.chars().count(), field, "characters", max)?;
    Ok(clean::line(given))
}

const fn at_most(
    count: usize,
    field: &'static str,
    unit: &'static str,
    max: usize,
) -> Result<(), ExportError> {
    if count <= max {
        Ok(())
    } else {
        Err(ExportError::TooLarge { field, unit, max })
    }
}

/// Validates a language tag against a subset of RFC 5646 that is safe in every output format: letters, then parts of letters or digits.
fn language(tag: &str) -> Result<String, ExportError> {
    let mut parts = tag.split('-');
    let first = parts.next().unwrap_or_default();
    let first_is_good =
        (2..=3).contains(&first.len()) && first.bytes().all(|letter| letter.is_ascii_alphabetic());
    let is_good = |part: &str| {
        (1..=8).contains(&part.len()) && part.bytes().all(|letter| letter.is_ascii_alphanumeric())
    };
    if first_is_good && tag.len() <= 35 && parts.all(is_good) {
        return Ok(tag.to_owned());
    }
    Err(ExportError::BadLanguage {
        language: ExportError::truncate(tag),
    })
}

/// The plain text of a section's blocks, one paragraph a line.
pub(crate) fn section_text(blocks: &[Block]) -> String {
    let mut text = String::new();
    super::block::walk(blocks, &mut |block| {
        let line = match block {
            Block::Heading { spans, .. } | Block::Paragraph { spans } => plain(spans),
            Block::Table(table) => {
                let cells = table.head.iter().chain(table.rows.iter().flatten());
                cells.map(|cell| plain(cell)).collect::<Vec<_>>().join(". ")
            }
            _ => return,
        };
        text.push_str(&line);
        text.push_str("\n\n");
    });
    text
}
