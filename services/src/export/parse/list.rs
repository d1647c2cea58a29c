//! Gives a list's items their written numbers. CommonMark keeps only the first and counts on from there.

use crate::export::block::{Block, Span, plain};

/// German words before which `1.` means "first", as in `1. März`.
const ORDINAL_NOUNS: &str = "Januar Februar März April Mai Juni Juli August September Oktober November Dezember \
    Quartal Halbjahr Advent Etage Stock OG UG";

pub(super) struct Item {
    /// The digits of the written number; `None` for a bullet.
    pub(super) number: Option<String>,
    pub(super) blocks: Vec<Block>,
}

/// The digits with which the source of a numbered item begins.
pub(super) fn written_number(source: &str) -> Option<String> {
    let mut numbers = source.split(|it: char| !it.is_ascii_digit());
    numbers.find(|it| !it.is_empty()).map(str::to_owned)
}

/// Whether the author wrote `1.` before every item and left the counting to Markdown.
pub(super) fn is_left_to_count(items: &[Item]) -> bool {
    let is_placeholder = |item: &Item| item.number.as_deref() == Some("1") && !is_ordinal(item);
    items.iter().all(is_placeholder)
}

fn is_ordinal(item: &Item) -> bool {
    let Some(Block::Paragraph { spans }) = item.blocks.first() else {
        return false;
    };
    let text = plain(spans);
    let word = text.split(|it: char| !it.is_alphabetic()).next();
    ORDINAL_NOUNS.split(' ').any(|noun| Some(noun) == word)
}

/// The blocks that show the items with their numbers.
pub(super) fn blocks(items: Vec<Item>) -> Vec<Block> {
    let mut numbers = items.iter().filter_map(|item| item.number.as_ref());
    if numbers.any(|number| number.len() > 1 && number.starts_with('0')) {
        return items.into_iter().flat_map(with_number_as_text).collect();
    }
    // A list counts up by one, so a new list begins where a number does not follow the one before it.
    let mut lists = Vec::new();
    let mut next = None;
    for Item { number, blocks } in items {
        let number: Option<u64> = number.and_then(|digits| digits.parse().ok());
        match lists.last_mut() {
            Some(Block::List { items, .. }) if number == next => items.push(blocks),
            _ => lists.push(Block::List {
                start: number,
                items: vec![blocks],
            }),
        }
        next = number.map(|number| number + 1);
    }
    lists
}

/// For a number such as `007`, which no list can show.
fn with_number_as_text(Item { number, mut blocks }: Item) -> Vec<Block> {
    let number = Span::of(format!("{}. ", number.unwrap_or_default()));
    match blocks.first_mut() {
        Some(Block::Paragraph { spans }) => spans.insert(0, number),
        _ => {
            let spans = vec![number];
            blocks.insert(0, Block::Paragraph { spans });
        }
    }
    blocks
}
