//! Parses a section's Markdown into blocks.
//!
//! Links other than `http`, `https` and `mailto` lose their target and keep their text. A picture that
//! is not embedded is replaced by its description. Footnotes stay where they are written, as text after `[label]`.
//! Sums and blanks stay text, lists keep their written numbers, and tables need no blank lines, although CommonMark says otherwise.
//! Nesting deeper than [`DEPTH_MAX`] is flattened, which bounds the writers' recursion.
//!
//! # Source
//! CommonMark 0.31 with GitHub's tables, footnotes, strikethrough and task lists, as pulldown-cmark reads them.

mod front_matter;
mod html;
mod list;
mod literal;
mod tables;

use std::collections::BTreeSet;

use pulldown_cmark::{Alignment, CodeBlockKind, Event, LinkType, Options, Parser, Tag, TagEnd};

pub(super) use self::front_matter::without_front_matter;
pub(crate) use self::literal::escape_literal_signs;
use super::block::{Align, Block, Span, Table, TextStyle, plain};
use super::error::ExportError;
use super::figures;
use super::picture::Pictures;

const OPTIONS: Options = Options::ENABLE_TABLES
    .union(Options::ENABLE_STRIKETHROUGH)
    .union(Options::ENABLE_TASKLISTS)
    .union(Options::ENABLE_FOOTNOTES);

/// Deepest nesting of lists and quotations.
pub(crate) const DEPTH_MAX: usize = 8;
/// The maximum number of table columns; more would be unreadable on a page.
const COLUMNS_MAX: usize = 32;
/// The top heading level within a section's content, one below the section's own heading.
const LEVEL_MIN: u8 = 3;
const LEVEL_MAX: u8 = 6;

/// What parsing has found, for scores and warnings.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct ParseStats {
    /// Pictures without a description.
    pub(crate) pictures_undescribed: usize,
    /// Links whose target was dropped.
    pub(crate) links_dropped: usize,
    /// Pieces of raw HTML that stay text.
    pub(crate) html: usize,
    /// Headings that skipped a level.
    pub(crate) levels_skipped: usize,
    /// Pictures that are left out.
    pub(crate) pictures: usize,
    /// Footnote definitions.
    pub(crate) footnotes: usize,
    /// Links with a title, which no format keeps.
    pub(crate) link_titles: usize,
    /// Lists and quotations nested too deeply.
    pub(crate) flattened: usize,
    /// The figures of the source that a reader must see.
    pub(crate) figures: Vec<String>,
}

/// Parses a section's sanitized content.
pub(crate) fn markdown(
    source: &str,
    stats: &mut ParseStats,
    pictures: &mut Pictures,
) -> Result<Vec<Block>, ExportError> {
    let source = &tables::set_apart(source);
    let content = &escape_literal_signs(source);
    let written = |range: std::ops::Range<usize>| content.get(range).unwrap_or_default();
    let mut reader = Reader::new(html::closed_tags(content), stats, pictures);
    let parser = Parser::new_ext(content, OPTIONS);
    for (_, definition) in parser.reference_definitions().iter() {
        if is_address(&definition.dest) {
            reader.leave_out(written(definition.span.clone()));
        }
    }
    let mut text_end = 0;
    let mut has_short_line = false;
    for (event, range) in parser.into_offset_iter() {
        match event {
            // What follows the text of a link is its target.
            Event::End(TagEnd::Link | TagEnd::Image) => {
                let target = written(text_end..range.end);
                let is_reference = target.ends_with(']');
                // In `[2+3](4)` it is a figure.
                if is_reference || target.contains(char::is_alphabetic) {
                    reader.leave_out(target);
                }
            }
            Event::Start(Tag::Paragraph) => {
                let lines = written(range.clone()).lines();
                has_short_line = lines.rev().skip(1).any(|it| it.chars().count() < 40);
            }
            Event::End(TagEnd::Paragraph) => has_short_line = false,
            Event::SoftBreak => {
                let before = content.get(..range.start);
                let after = content.get(range.end..);
                let line = before.and_then(|it| it.rsplit('\n').next());
                let next = after.and_then(|it| it.lines().next());
                if has_short_line || !is_wrapped(line.unwrap_or_default(), next.unwrap_or_default())
                {
                    reader.push("\n");
                    continue;
                }
            }
            _ => {}
        }
        text_end = match event {
            Event::Start(_) => range.start,
            _ => range.end,
        };
        reader.read(event, written(range))?;
    }
    Ok(reader.finish(source))
}

/// Whether an editor broke a paragraph between these lines. CommonMark joins all lines, but those of an address, a memo's head or a
/// signature are meant.
fn is_wrapped(line: &str, next: &str) -> bool {
    let next = next.trim_start_matches([' ', '>']);
    let is_label = next
        .split(' ')
        .take(2)
        .any(|word| word.trim_end_matches('*').ends_with(':'));
    let after_number = next.trim_start_matches(|it: char| it.is_ascii_digit());
    // An escaped sign begins a line of a sum, a line to sign on, or a clause.
    let is_own_line = [". ", ") ", "\\"]
        .iter()
        .any(|mark| after_number.starts_with(mark));
    match line.chars().count() {
        _ if is_own_line => false,
        ..40 => false,
        40..60
            if next.starts_with("www.")
                || next
                    .split(' ')
                    .next()
                    .is_some_and(|it| it.contains(['@', '/'])) =>
        {
            false
        }
        _ if next.starts_with(char::is_lowercase) => true,
        40..60 => false,
        60..=100 => !is_label,
        _ => !is_label && !line.trim_end().ends_with(['.', '!', '?', ':']),
    }
}

/// The kind of an open Markdown container, such as a list or a quotation.
enum Kind {
    Root,
    Quote,
    List {
        is_numbered: bool,
        items: Vec<list::Item>,
    },
    /// An item, with its written number.
    Item(Option<String>),
}

struct Frame {
    kind: Kind,
    blocks: Vec<Block>,
}

struct Reader<'n> {
    frames: Vec<Frame>,
    /// For each open container, whether it has a frame, or is too deep and is flattened into its parent.
    open: Vec<bool>,
    spans: Vec<Span>,
    text_style: TextStyle,
    strong: usize,
    emphasis: usize,
    strike: usize,
    links: Vec<Option<String>>,
    code: Option<(Option<String>, String)>,
    table: Option<Table>,
    row: Vec<Vec<Span>>,
    /// For each open picture, its address if it is embedded, and the spans before it.
    open_pictures: Vec<(Option<String>, Vec<Span>)>,
    pictures: &'n mut Pictures,
    /// Whether the open paragraph is a footnote's label, which the footnote's first paragraph continues.
    is_label: bool,
    /// The levels of the open headings, as they are written.
    levels: Vec<u8>,
    /// The lines of the open HTML block.
    html_block: String,
    /// What precedes the next text if that is a number, which is then an exponent or an index.
    index_mark: Option<char>,
    /// The names of the content's end tags.
    closed_tags: BTreeSet<String>,
    /// The parts of the source that are not meant to be printed, such as tags and the targets of links.
    unprinted: String,
    stats: &'n mut ParseStats,
}

impl<'n> Reader<'n> {
    fn new(
        closed_tags: BTreeSet<String>,
        stats: &'n mut ParseStats,
        pictures: &'n mut Pictures,
    ) -> Self {
        Self {
            frames: vec![Frame {
                kind: Kind::Root,
                blocks: Vec::new(),
            }],
            open: Vec::new(),
            spans: Vec::new(),
            text_style: TextStyle::default(),
            strong: 0,
            emphasis: 0,
            strike: 0,
            links: Vec::new(),
            code: None,
            table: None,
            row: Vec::new(),
            open_pictures: Vec::new(),
            pictures,
            is_label: false,
            levels: Vec::new(),
            html_block: String::new(),
            index_mark: None,
            closed_tags,
            unprinted: String::new(),
            stats,
        }
    }

    fn read(&mut self, event: Event<'_>, source: &str) -> Result<(), ExportError> {
        match event {
            Event::Start(Tag::Item) => self.start_item(source),
            Event::Start(tag) => self.start(tag)?,
            Event::End(tag) => self.end(tag),
            Event::Text(text) => match &mut self.code {
                Some((_, code)) => code.push_str(&text),
                None => self.push(&text),
            },
            Event::Code(text) => {
                self.text_style.code = true;
                self.push(&text);
                self.text_style.code = false;
            }
            Event::Html(line) => self.html_block.push_str(&line),
            Event::InlineHtml(tag) => self.read_html(&tag),
            Event::InlineMath(text) | Event::DisplayMath(text) => self.push(&text),
            Event::FootnoteReference(label) => self.push(&format!("[{label}]")),
            Event::SoftBreak => self.push(" "),
            Event::HardBreak => self.push("\n"),
            Event::Rule => {
                self.flush();
                self.put(Block::Rule);
            }
            Event::TaskListMarker(done) => self.push(if done { "[x] " } else { "[ ] " }),
        }
        Ok(())
    }

    fn start(&mut self, tag: Tag<'_>) -> Result<(), ExportError> {
        match tag {
            Tag::Strong => self.strong += 1,
            Tag::Emphasis => self.emphasis += 1,
            Tag::Strikethrough => self.strike += 1,
            Tag::Link {
                link_type,
                dest_url,
                title,
                ..
            } => self.link(link_type, &dest_url, &title),
            Tag::Image { dest_url, .. } => {
                let address = self.pictures.add(&dest_url);
                self.open_pictures
                    .push((address, std::mem::take(&mut self.spans)));
            }
            Tag::FootnoteDefinition(label) => {
                self.flush();
                self.stats.footnotes += 1;
                self.push(&format!("[{label}] "));
                self.is_label = true;
            }
            Tag::Paragraph if self.is_label => {}
            Tag::List(start) => self.nest(Kind::List {
                is_numbered: start.is_some(),
                items: Vec::new(),
            }),
            Tag::BlockQuote(_) => self.nest(Kind::Quote),
            Tag::CodeBlock(kind) => {
                self.flush();
                let language = match kind {
                    CodeBlockKind::Fenced(name) => {
                        name.split_whitespace().next().map(str::to_owned)
                    }
                    CodeBlockKind::Indented => None,
                };
                self.leave_out(language.as_deref().unwrap_or_default());
                self.code = Some((language, String::new()));
            }
            Tag::Table(columns) => {
                self.flush();
                if columns.len() > COLUMNS_MAX {
                    return Err(ExportError::TooLarge {
                        field: "a table",
                        unit: "columns",
                        max: COLUMNS_MAX,
                    });
                }
                let columns = columns.into_iter().map(align).collect();
                self.table = Some(Table {
                    columns,
                    head: Vec::new(),
                    rows: Vec::new(),
                });
            }
            Tag::TableHead | Tag::TableRow => self.row.clear(),
            Tag::TableCell => self.spans.clear(),
            _ => self.flush(),
        }
        self.update_style();
        Ok(())
    }

    fn start_item(&mut self, source: &str) {
        let number = match self.frames.last().map(|frame| &frame.kind) {
            Some(Kind::List {
                is_numbered: true, ..
            }) => list::written_number(source),
            _ => None,
        };
        self.nest(Kind::Item(number));
    }

    fn link(&mut self, kind: LinkType, target: &str, title: &str) {
        let scheme = if kind == LinkType::Email {
            "mailto:"
        } else {
            ""
        };
        let target = safe_link(&format!("{scheme}{target}"));
        self.stats.links_dropped += usize::from(target.is_none());
        self.stats.link_titles += usize::from(!title.is_empty());
        self.links.push(target);
    }

    fn end(&mut self, tag: TagEnd) {
        match tag {
            TagEnd::Strong => self.strong = self.strong.saturating_sub(1),
            TagEnd::Emphasis => self.emphasis = self.emphasis.saturating_sub(1),
            TagEnd::Strikethrough => self.strike = self.strike.saturating_sub(1),
            TagEnd::Link => drop(self.links.pop()),
            TagEnd::Image => self.end_picture(),
            TagEnd::List(_) | TagEnd::Item | TagEnd::BlockQuote(_) => self.unnest(),
            TagEnd::CodeBlock => {
                if let Some((language, text)) = self.code.take() {
                    let text = text.trim_suffix('\n').to_owned();
                    self.put(Block::Code { language, text });
                }
            }
            TagEnd::Heading(level) => {
                let written = heading_number(level);
                self.levels.retain(|outer| *outer < written);
                let outer = self.levels.last().copied().unwrap_or(0);
                self.stats.levels_skipped += usize::from(written > outer + 1);
                let depth = u8::try_from(self.levels.len()).unwrap_or(LEVEL_MAX);
                let level = (LEVEL_MIN + depth).min(LEVEL_MAX);
                self.levels.push(written);
                let spans = trim_spans(std::mem::take(&mut self.spans));
                if !spans.is_empty() {
                    self.put(Block::Heading { level, spans });
                }
            }
            TagEnd::HtmlBlock => {
                let html = std::mem::take(&mut self.html_block);
                self.read_html(&html);
                self.flush();
            }
            TagEnd::TableCell => self.row.push(trim_spans(std::mem::take(&mut self.spans))),
            TagEnd::TableHead => {
                let row = std::mem::take(&mut self.row);
                if let Some(table) = &mut self.table {
                    table.head = row;
                }
            }
            TagEnd::TableRow => {
                let row = std::mem::take(&mut self.row);
                if let Some(table) = &mut self.table {
                    table.rows.push(row);
                }
            }
            TagEnd::Table => {
                if let Some(table) = self.table.take() {
                    self.put(Block::Table(table));
                }
            }
            _ => self.flush(),
        }
        self.update_style();
    }

    fn end_picture(&mut self) {
        let (address, before) = self.open_pictures.pop().unwrap_or_default();
        let description = plain(&std::mem::replace(&mut self.spans, before));
        self.stats.pictures_undescribed += usize::from(description.is_empty());
        if address.is_none() {
            self.stats.pictures += 1;
            return self.push(&description);
        }
        self.stats.links_dropped += usize::from(matches!(self.links.last(), Some(Some(_))));
        self.spans.push(Span {
            link: address,
            ..Span::of(description)
        });
    }

    fn update_style(&mut self) {
        self.text_style = TextStyle {
            strong: self.strong > 0,
            emphasis: self.emphasis > 0,
            strike: self.strike > 0,
            code: false,
        };
    }

    /// Adds text in the current style to the open paragraph.
    fn push(&mut self, text: &str) {
        if let Some(mark) = self.index_mark.take_if(|_| !text.is_empty())
            && !text.starts_with(char::is_alphabetic)
        {
            self.push(&mark.to_string());
        }
        let link = self.links.last().cloned().flatten();
        if let Some(last) = self.spans.last_mut()
            && last.look == self.text_style
            && last.link == link
        {
            last.text.push_str(text);
        } else if !text.is_empty() {
            self.spans.push(Span {
                text: text.to_owned(),
                look: self.text_style,
                link,
            });
        }
    }

    fn flush(&mut self) {
        self.is_label = false;
        let spans = trim_spans(std::mem::take(&mut self.spans));
        if !spans.is_empty() {
            self.put(Block::Paragraph { spans });
        }
    }

    fn put(&mut self, block: Block) {
        if let Some(frame) = self.frames.last_mut() {
            frame.blocks.push(block);
        }
    }

    fn nest(&mut self, kind: Kind) {
        self.flush();
        // An item belongs to its list: it has a frame exactly where the list has one.
        let list_has_frame = matches!(
            self.frames.last(),
            Some(Frame {
                kind: Kind::List { .. },
                ..
            })
        );
        let has_frame = match kind {
            Kind::Item(_) => list_has_frame && self.open.last() == Some(&true),
            _ => self.frames.len() <= 2 * DEPTH_MAX && self.open.last() != Some(&false),
        };
        self.stats.flattened += usize::from(!has_frame && self.open.last() != Some(&false));
        self.open.push(has_frame);
        if has_frame {
            self.frames.push(Frame {
                kind,
                blocks: Vec::new(),
            });
        }
    }

    fn unnest(&mut self) {
        self.flush();
        if self.open.pop() == Some(true)
            && let Some(frame) = self.frames.pop()
        {
            match frame.kind {
                Kind::Quote if !frame.blocks.is_empty() => self.put(Block::Quote {
                    blocks: frame.blocks,
                }),
                Kind::List { items, .. } => self.end_list(items),
                Kind::Item(number) => {
                    if let Some(Frame {
                        kind: Kind::List { items, .. },
                        ..
                    }) = self.frames.last_mut()
                    {
                        let blocks = frame.blocks;
                        items.push(list::Item { number, blocks });
                    }
                }
                _ => {}
            }
        }
    }

    fn end_list(&mut self, mut items: Vec<list::Item>) {
        if list::is_left_to_count(&items) {
            for (number, item) in (1_usize..).zip(&mut items) {
                item.number = Some(number.to_string());
                // The count takes the place of the written number.
                self.leave_out("1");
                self.stats.figures.push(number.to_string());
            }
        }
        for block in list::blocks(items) {
            self.put(block);
        }
    }

    /// Notes a part of the source that no reader is meant to see, so that its figures are not missed.
    fn leave_out(&mut self, source: &str) {
        self.unprinted
            .extend(source.chars().filter(|it| *it != '\\'));
        self.unprinted.push('\n');
    }

    fn finish(mut self, source: &str) -> Vec<Block> {
        self.flush();
        let figures_of = |text| figures::of(&html_escape::decode_html_entities(text));
        let printed = figures::missing(&figures_of(source), &figures_of(&self.unprinted));
        self.stats.figures.extend(printed);
        let root = self.frames.into_iter().next();
        root.map(|root| root.blocks).unwrap_or_default()
    }
}

const fn heading_number(level: pulldown_cmark::HeadingLevel) -> u8 {
    match level {
        pulldown_cmark::HeadingLevel::H1 => 1,
        pulldown_cmark::HeadingLevel::H2 => 2,
        pulldown_cmark::HeadingLevel::H3 => 3,
        pulldown_cmark::HeadingLevel::H4 => 4,
        pulldown_cmark::HeadingLevel::H5 => 5,
        pulldown_cmark::HeadingLevel::H6 => 6,
    }
}

const fn align(alignment: Alignment) -> Align {
    match alignment {
        Alignment::None | Alignment::Left => Align::Start,
        Alignment::Center => Align::Center,
        Alignment::Right => Align::End,
    }
}

/// Whether a definition's target is that of a link or a picture. A line such as `[Invoice]: F-2027-001` only looks like a definition.
fn is_address(target: &str) -> bool {
    safe_link(target).is_some() || target.starts_with("data:")
}

/// Returns the link target if it is a safe `http`, `https` or `mailto` address.
pub(crate) fn safe_link(target: &str) -> Option<String> {
    /// The longest target that browsers reliably support.
    const TARGET_BYTES_MAX: usize = 2048;
    let lower = target.to_ascii_lowercase();
    let is_known = ["http://", "https://", "mailto:"]
        .iter()
        .any(|scheme| lower.starts_with(scheme));
    let is_plain = target.len() <= TARGET_BYTES_MAX
        && !target.chars().any(|letter| {
            letter.is_whitespace() || letter.is_control() || "<>\"\\{}^`|".contains(letter)
        });
    (is_known && is_plain).then(|| target.to_owned())
}

/// Trims whitespace at both ends of a paragraph and drops empty spans.
fn trim_spans(mut spans: Vec<Span>) -> Vec<Span> {
    if let Some(first) = spans.first_mut() {
        first.text = first.text.trim_start().to_owned();
    }
    if let Some(last) = spans.last_mut() {
        last.text = last.text.trim_end().to_owned();
    }
    spans.retain(|span| !span.text.is_empty() || span.picture().is_some());
    spans
}

#[cfg(test)]
mod tests;
