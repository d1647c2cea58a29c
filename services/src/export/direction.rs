//! The writing direction of paragraphs, and of the runs within them.
//!
//! # Source
//! UAX #9, through unicode-bidi. A paragraph's direction is that of most of its letters rather than of the first, because a
//! right-to-left sentence often begins with a Latin name.

use unicode_bidi::{BidiClass, BidiInfo, Level, bidi_class};

use super::block::{Block, Span, plain};
use super::document::section_text;

const RTL_LANGUAGES: [&str; 10] = ["ar", "ckb", "dv", "fa", "he", "ps", "sd", "ug", "ur", "yi"];

pub(crate) fn is_rtl_language(tag: &str) -> bool {
    let language = tag.split('-').next().unwrap_or_default();
    RTL_LANGUAGES.contains(&language.to_ascii_lowercase().as_str())
}

fn is_rtl_letter(letter: char) -> bool {
    !letter.is_ascii() && matches!(bidi_class(letter), BidiClass::R | BidiClass::AL)
}

/// Whether a text runs from right to left. Within right-to-left text, a quarter of its letters suffice.
pub(crate) fn is_rtl(text: &str, within_rtl: bool) -> bool {
    let letters = || text.chars().filter(|letter| letter.is_alphabetic());
    let rtl = letters().filter(|letter| is_rtl_letter(*letter)).count();
    if within_rtl {
        4 * rtl >= letters().count()
    } else {
        2 * rtl > letters().count()
    }
}

/// As [`is_rtl`], for a block. Code runs from left to right.
pub(crate) fn is_rtl_block(block: &Block, within_rtl: bool) -> bool {
    !matches!(block, Block::Code { .. })
        && is_rtl(&section_text(std::slice::from_ref(block)), within_rtl)
}

/// Splits a paragraph's spans where the direction changes, and gives each its embedding level.
pub(crate) fn runs(spans: &[Span], is_rtl: bool) -> Vec<(Span, Level)> {
    let text = plain(spans);
    let base = if is_rtl { Level::rtl() } else { Level::ltr() };
    if !is_rtl && !text.contains(is_rtl_letter) {
        return spans.iter().map(|span| (span.clone(), base)).collect();
    }
    let levels = BidiInfo::new(&text, Some(base)).levels;
    let mut offset = 0;
    let mut runs = Vec::new();
    for span in spans {
        let own = levels.get(offset..offset + span.text.len());
        offset += span.text.len();
        if span.picture().is_some() {
            runs.push((span.clone(), base));
            continue;
        }
        let mut rest = span.text.as_str();
        for equal in own.unwrap_or_default().chunk_by(PartialEq::eq) {
            let text;
            (text, rest) = rest.split_at_checked(equal.len()).unwrap_or((rest, ""));
            let text = text.to_owned();
            let look = span.look;
            let link = span.link.clone();
            runs.push((Span { text, look, link }, *equal.first().unwrap_or(&base)));
        }
    }
    runs
}
