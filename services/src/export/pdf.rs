//! The PDF writer: A4 pages or slides, with embedded fonts, links, an outline and metadata.
//!
//! It uses krilla, Typst's PDF writer, which subsets and embeds fonts and keeps text extractable. The 14 standard fonts are not
//! used because they cover only Latin-1 and their metrics would have to be copied. Only Arabic and words with combining marks are
//! shaped; other glyphs are placed in sequence, without ligatures or kerning.
//!
//! # Source
//! ISO 32000-2 (PDF 2.0), through krilla; the fonts' tables through ttf-parser.

mod flow;
mod page;

use std::collections::BTreeSet;

use krilla::Document as Pdf;
use krilla::SerializeSettings;
use krilla::destination::XyzDestination;
use krilla::geom::Point;
use krilla::metadata::{DateTime, Metadata};
use krilla::outline::{Outline, OutlineNode};

use super::document::Document;
use super::error::ExportError;
use super::typeset::font::Fonts;
use flow::Flow;

/// The page limit. A mebibyte of prose is about four hundred pages; a document of empty paragraphs could have more.
pub(crate) const PAGES_MAX: usize = 2000;

/// Writes a PDF.
pub(crate) fn write(document: &Document) -> Result<Vec<u8>, ExportError> {
    let fonts = Fonts::load()?;
    let mut flow = Flow::new(document, &fonts);
    flow.document();
    let (pages, headings) = flow.finish();
    if pages.len() > PAGES_MAX {
        return Err(ExportError::TooManyPages { max: PAGES_MAX });
    }
    let mut pdf = Pdf::new_with(SerializeSettings::default());
    let count = pages.len();
    for (number, page) in pages.iter().enumerate() {
        page.paint(&mut pdf, document, &fonts, number + 1, count);
    }
    let mut outline = Outline::new();
    for heading in headings {
        let destination = XyzDestination::new(heading.page, Point::from_xy(0.0, heading.top));
        outline.push_child(OutlineNode::new(heading.text, destination));
    }
    pdf.set_outline(outline);
    pdf.set_metadata(metadata(document));
    pdf.finish().map_err(|error| ExportError::Writer {
        format: "pdf",
        reason: format!("{error:?}"),
    })
}

/// The characters of a document that the fonts lack. Fonts that do not load are reported by [`write()`].
pub(crate) fn missing_characters(document: &Document) -> BTreeSet<char> {
    Fonts::load().map_or_else(|_| BTreeSet::new(), |fonts| fonts.missing(document))
}

fn metadata(document: &Document) -> Metadata {
    let mut metadata = Metadata::new()
        .title(document.title.clone())
        .language(document.language.clone());
    if let Some(author) = document.metadatum("author") {
        metadata = metadata.authors(vec![author.to_owned()]);
    }
    if let Some(subject) = document.metadatum("subject") {
        metadata = metadata.description(subject.to_owned());
    }
    if let Some(keywords) = document.metadatum("keywords") {
        metadata = metadata.keywords(
            keywords
                .split(',')
                .map(|keyword| keyword.trim().to_owned())
                .collect(),
        );
    }
    if let Some(created) = document.created {
        let date = DateTime::new(created.year)
            .month(created.month)
            .day(created.day);
        metadata = metadata.creation_date(
            date.hour(created.hour)
                .minute(created.minute)
                .second(created.second),
        );
    }
    metadata
}
