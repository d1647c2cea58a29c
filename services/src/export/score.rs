//! Scores a document before rendering: four scores, the issues found, and suggestions.
//!
//! Each score starts at 1, and each fault subtracts the penalty listed in [`Fault`], down to 0. `overall` is
//! `0.3 formatting + 0.3 content + 0.2 accessibility + 0.2 professional`. A *share* is the affected fraction of sections, words
//! and so on. `overall` is at most 0.4 if the text is empty or ends in mid-sentence. The weights are this project's own choice.

use serde::Serialize;

use super::block::{Block, plain, walk};
use super::document::{Document, section_text};
use crate::analysis::{Options, OutputLanguage, QualityReport, TEXT_CHARACTERS_MAX, Text, quality};
use crate::draft::ends_with_open_word;

/// A quality issue in a document. Each variant lists what it subtracts from the document's scores, which range from 0 to 1.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize)]
#[serde(rename_all = "snake_case")]
pub enum Fault {
    /// Sections lack a heading. Lowers the formatting score by 0.4 and accessibility by 0.3, times the share of such sections.
    SectionWithoutHeading,
    /// Sections lack content. Lowers the content score by 0.5 times the share of such sections.
    SectionWithoutContent,
    /// A heading skips a level. Lowers the formatting and accessibility scores by 0.2 each.
    HeadingSkipsLevel,
    /// Two sections have the same heading. Lowers the formatting score by 0.1.
    HeadingRepeats,
    /// A section has more than 300 words and nothing but paragraphs. Lowers the formatting score by 0.2.
    WallOfText,
    /// The content has raw HTML, which is shown as text. Lowers the formatting score by 0.2.
    HtmlShownAsText,
    /// The document has fewer than 100 words. Lowers the content score by 0.3.
    VeryShort,
    /// More than a fifth of the text repeats. Lowers the content score by 0.4.
    Repetitive,
    /// The text is harder to read than the general press. Lowers the content score by 0.2.
    HardToRead,
    /// A picture has no description. Lowers the accessibility score by 0.4.
    PictureWithoutDescription,
    /// The heading colour has a contrast below 4.5 to 1. Lowers the accessibility score by 0.4.
    LowContrast,
    /// A link's target was dropped. Lowers the accessibility and professional scores by 0.2 each.
    LinkDropped,
    /// The document names no author. Lowers the professional score by 0.2.
    NoAuthor,
    /// The document names no company. Lowers the professional score by 0.1.
    NoCompany,
    /// The document has no type. Lowers the professional score by 0.1.
    NoType,
    /// A placeholder such as `lorem ipsum` or `[nombre]` is left in the text. Lowers the professional score by 0.5.
    Placeholder,
}

/// The scores of a document, each 0..1.
#[derive(Clone, Debug, PartialEq, Serialize)]
pub struct Scores {
    /// The overall score: the weighted mean of the formatting, content, accessibility and professional scores.
    pub overall: f64,
    /// The score for structure.
    pub formatting: f64,
    /// The score for the text: length, repetition and readability.
    pub content: f64,
    /// The score for accessibility.
    pub accessibility: f64,
    /// The score for professional presentation.
    pub professional: f64,
    /// The issues found.
    pub issues: Vec<Fault>,
    /// One suggestion for each issue, and one if the text ends in mid-sentence; in the requested language.
    pub suggestions: Vec<String>,
}

/// The length above which a section of only paragraphs is a wall of text.
const WALL_WORDS: usize = 300;
/// The length below which a document is very short.
const WORDS_MIN: usize = 100;
/// The highest overall score of an empty or unfinished text: below every quality level but the lowest.
const UNFINISHED_MAX: f64 = 0.4;
/// A shorter last line may be a closing phrase.
const CUT_WORDS_MIN: usize = 8;
/// Placeholder strings, matched in lower case.
const PLACEHOLDERS: &[&str] = &[
    "lorem ipsum",
    "[nombre]",
    "[name]",
    "[empresa]",
    "[company]",
    "[fecha]",
    "[date]",
    "tbd",
    "{{",
    "insert here",
];

/// Scores a document.
#[must_use]
pub fn validate(document: &Document, language: OutputLanguage) -> Scores {
    let mut sheet = Sheet {
        formatting: 1.0,
        content: 1.0,
        accessibility: 1.0,
        professional: 1.0,
        issues: Vec::new(),
    };
    structure(document, &mut sheet);
    text(document, &mut sheet);
    access(document, &mut sheet);
    presentation(document, &mut sheet);
    let cut = |score: f64| score.clamp(0.0, 1.0);
    let [formatting, content] = [cut(sheet.formatting), cut(sheet.content)];
    let [accessibility, professional] = [cut(sheet.accessibility), cut(sheet.professional)];
    let overall = 0.3 * formatting + 0.3 * content + 0.2 * accessibility + 0.2 * professional;
    let is_empty = document.sections.iter().all(|it| it.blocks.is_empty());
    let ending = ends_in_mid_sentence(document).then_some(match language {
        OutputLanguage::Spanish => "Termine la última frase: el texto parece cortado.",
        OutputLanguage::English => "Finish the last sentence: the text seems to be cut off.",
    });
    Scores {
        overall: if is_empty || ending.is_some() {
            overall.min(UNFINISHED_MAX)
        } else {
            overall
        },
        formatting,
        content,
        accessibility,
        professional,
        suggestions: sheet
            .issues
            .iter()
            .map(|fault| fault.message(language))
            .chain(ending)
            .map(str::to_owned)
            .collect(),
        issues: sheet.issues,
    }
}

/// Whether the text ends with a word such as "the", or with prose of some length that ends with a lower-case word or a comma, unlike
/// a signature or an address.
fn ends_in_mid_sentence(document: &Document) -> bool {
    let blocks = document.sections.last().map_or(&[][..], |it| &it.blocks);
    if matches!(
        blocks.last(),
        Some(Block::Paragraph { .. } | Block::List { .. })
    ) && ends_with_open_word(&section_text(blocks))
    {
        return true;
    }
    let Some(Block::Paragraph { spans }) = blocks.last() else {
        return false;
    };
    if spans.last().is_some_and(|it| it.link.is_some()) {
        return false;
    }
    let text = plain(spans);
    let words = Vec::from_iter(text.lines().last().unwrap_or_default().split_whitespace());
    let is_open = |word: &&str| word.ends_with(',') || word.chars().all(char::is_lowercase);
    words.len() >= CUT_WORDS_MIN && words.last().is_some_and(is_open)
}

struct Sheet {
    formatting: f64,
    content: f64,
    accessibility: f64,
    professional: f64,
    issues: Vec<Fault>,
}

impl Sheet {
    /// Records a fault if it applies, and subtracts its penalties: `[formatting, content, accessibility, professional]`.
    fn penalize(&mut self, applies: bool, fault: Fault, costs: [f64; 4]) {
        if applies {
            let [formatting, content, accessibility, professional] = costs;
            self.formatting -= formatting;
            self.content -= content;
            self.accessibility -= accessibility;
            self.professional -= professional;
            self.issues.push(fault);
        }
    }
}

fn structure(document: &Document, sheet: &mut Sheet) {
    let sections = &document.sections;
    let part = |count: usize| share(count, sections.len());
    let unheaded = sections
        .iter()
        .filter(|section| section.heading.is_empty())
        .count();
    sheet.penalize(
        unheaded > 0,
        Fault::SectionWithoutHeading,
        [0.4 * part(unheaded), 0.0, 0.3 * part(unheaded), 0.0],
    );
    let empty = sections
        .iter()
        .filter(|section| section.blocks.is_empty())
        .count();
    sheet.penalize(
        empty > 0,
        Fault::SectionWithoutContent,
        [0.0, 0.5 * part(empty), 0.0, 0.0],
    );
    sheet.penalize(
        document.parse_stats.levels_skipped > 0,
        Fault::HeadingSkipsLevel,
        [0.2, 0.0, 0.2, 0.0],
    );
    let mut headings: Vec<&str> = sections
        .iter()
        .map(|section| section.heading.as_str())
        .collect();
    headings.retain(|heading| !heading.is_empty());
    let all = headings.len();
    headings.sort_unstable();
    headings.dedup();
    sheet.penalize(
        headings.len() < all,
        Fault::HeadingRepeats,
        [0.1, 0.0, 0.0, 0.0],
    );
    let is_wall = |blocks: &[Block]| {
        blocks
            .iter()
            .all(|block| matches!(block, Block::Paragraph { .. }))
            && section_text(blocks).split_whitespace().count() > WALL_WORDS
    };
    let wall = sections.iter().any(|section| is_wall(&section.blocks));
    sheet.penalize(wall, Fault::WallOfText, [0.2, 0.0, 0.0, 0.0]);
    sheet.penalize(
        document.parse_stats.html > 0,
        Fault::HtmlShownAsText,
        [0.2, 0.0, 0.0, 0.0],
    );
}

fn text(document: &Document, sheet: &mut Sheet) {
    let text: String = document
        .sections
        .iter()
        .map(|section| section_text(&section.blocks))
        .collect();
    let words = text.split_whitespace().count();
    sheet.penalize(words < WORDS_MIN, Fault::VeryShort, [0.0, 0.3, 0.0, 0.0]);
    if let Some(report) = report(&text) {
        sheet.penalize(
            report.redundancy_score > 0.2,
            Fault::Repetitive,
            [0.0, 0.4, 0.0, 0.0],
        );
        let is_hard = report.readability_score.is_some_and(|score| score < 40.0);
        sheet.penalize(is_hard, Fault::HardToRead, [0.0, 0.2, 0.0, 0.0]);
    }
    let lower = text.to_lowercase();
    let words: Vec<&str> = lower
        .split(|letter: char| !letter.is_alphanumeric())
        .collect();
    // An alphanumeric placeholder such as "tbd" matches only as a whole word.
    let found = PLACEHOLDERS.iter().any(|mark| {
        let is_word = mark.chars().all(char::is_alphanumeric);
        if is_word {
            words.contains(mark)
        } else {
            lower.contains(mark)
        }
    });
    sheet.penalize(found, Fault::Placeholder, [0.0, 0.0, 0.0, 0.5]);
}

/// Analyses the quality of a text, truncated to the length that analysis accepts.
fn report(text: &str) -> Option<QualityReport> {
    let beginning: String = text.chars().take(TEXT_CHARACTERS_MAX).collect();
    let text = Text::new(&beginning).ok()?;
    quality(&text, &Options::default()).ok()
}

fn access(document: &Document, sheet: &mut Sheet) {
    let stats = &document.parse_stats;
    sheet.penalize(
        stats.pictures_undescribed > 0,
        Fault::PictureWithoutDescription,
        [0.0, 0.0, 0.4, 0.0],
    );
    let is_pale = document.colour.contrast_with_white() < 4.5;
    sheet.penalize(is_pale, Fault::LowContrast, [0.0, 0.0, 0.4, 0.0]);
    sheet.penalize(
        stats.links_dropped > 0,
        Fault::LinkDropped,
        [0.0, 0.0, 0.2, 0.2],
    );
}

fn presentation(document: &Document, sheet: &mut Sheet) {
    sheet.penalize(
        document.metadatum("author").is_none(),
        Fault::NoAuthor,
        [0.0, 0.0, 0.0, 0.2],
    );
    sheet.penalize(
        document.company.is_empty(),
        Fault::NoCompany,
        [0.0, 0.0, 0.0, 0.1],
    );
    sheet.penalize(
        document.document_type.is_none(),
        Fault::NoType,
        [0.0, 0.0, 0.0, 0.1],
    );
}

fn share(part: usize, whole: usize) -> f64 {
    let real = |count: usize| f64::from(u32::try_from(count).unwrap_or(u32::MAX));
    real(part) / real(whole.max(1))
}

/// Counts a document's block-level elements at all depths, as a measure of its rendering cost.
#[must_use]
pub fn blocks(document: &Document) -> usize {
    let mut count = 0;
    for section in &document.sections {
        walk(&section.blocks, &mut |_| count += 1);
    }
    count
}

impl Fault {
    /// All quality issues that a document can have.
    pub const ALL: [Self; 16] = [
        Self::SectionWithoutHeading,
        Self::SectionWithoutContent,
        Self::HeadingSkipsLevel,
        Self::HeadingRepeats,
        Self::WallOfText,
        Self::HtmlShownAsText,
        Self::VeryShort,
        Self::Repetitive,
        Self::HardToRead,
        Self::PictureWithoutDescription,
        Self::LowContrast,
        Self::LinkDropped,
        Self::NoAuthor,
        Self::NoCompany,
        Self::NoType,
        Self::Placeholder,
    ];

    /// A suggested fix, in the given language.
    #[must_use]
    pub const fn message(self, language: OutputLanguage) -> &'static str {
        let (spanish, english) = match self {
            Self::SectionWithoutHeading => (
                "Ponga título a cada sección.",
                "Give each section a heading.",
            ),
            Self::SectionWithoutContent => (
                "Complete o quite las secciones vacías.",
                "Fill or drop empty sections.",
            ),
            Self::HeadingSkipsLevel => (
                "No salte niveles de título: del segundo se pasa al tercero.",
                "Skip no heading level: after the second comes the third.",
            ),
            Self::HeadingRepeats => (
                "Dé a cada sección un título propio.",
                "Give each section a heading of its own.",
            ),
            Self::WallOfText => (
                "Divida las secciones largas con subtítulos, listas o tablas.",
                "Break long sections up with subheadings, lists or tables.",
            ),
            Self::HtmlShownAsText => (
                "El HTML se muestra como texto: use Markdown.",
                "HTML is shown as text: use Markdown.",
            ),
            Self::VeryShort => (
                "Desarrolle el contenido: hay menos de cien palabras.",
                "Say more: there are fewer than a hundred words.",
            ),
            Self::Repetitive => ("Quite las repeticiones.", "Remove what repeats."),
            Self::HardToRead => (
                "Acorte las frases y use palabras más sencillas.",
                "Shorten sentences and use simpler words.",
            ),
            Self::PictureWithoutDescription => ("Describa cada imagen.", "Describe each picture."),
            Self::LowContrast => (
                "Elija un color más oscuro: el contraste con el blanco no llega a 4,5.",
                "Choose a darker colour: its contrast with white is below 4.5.",
            ),
            Self::LinkDropped => (
                "Use enlaces http, https o mailto.",
                "Use http, https or mailto links.",
            ),
            Self::NoAuthor => (
                "Indique el autor en los metadatos.",
                "Name the author in the metadata.",
            ),
            Self::NoCompany => (
                "Indique la empresa en la marca.",
                "Name the company in the branding.",
            ),
            Self::NoType => (
                "Indique el tipo de documento.",
                "Name the type of document.",
            ),
            Self::Placeholder => (
                "Queda texto de relleno por completar.",
                "Some placeholder text is still to be filled in.",
            ),
        };
        match language {
            OutputLanguage::Spanish => spanish,
            OutputLanguage::English => english,
        }
    }
}
