//! Divides a document into slides: at each section, each rule, and each heading of the level that titles its slides.

use super::block::{Block, Span, flat_text, plain};
use super::document::{Document, Section, section_text};

/// How a paragraph of speaker notes begins, in lower case.
const NOTES_LABELS: [&str; 5] = [
    "notes:",
    "speaker notes:",
    "notas:",
    "notas del orador:",
    "notas del presentador:",
];
/// The most text that the title slide takes from the document.
const SUBTITLE_BYTES_MAX: usize = 200;

pub(crate) struct Slide<'a> {
    pub(crate) title: Vec<Span>,
    pub(crate) blocks: &'a [Block],
    pub(crate) notes: &'a [Block],
}

/// The title slide, and the others.
pub(crate) fn of(document: &Document) -> (Slide<'_>, Vec<Slide<'_>>) {
    let mut slides = Vec::new();
    for section in &document.sections {
        divide(section, &mut slides);
    }
    let title = vec![Span::of(&document.title)];
    for slide in slides.iter_mut().filter(|slide| slide.title.is_empty()) {
        slide.title.clone_from(&title);
    }
    let is_text = |block: &Block| matches!(block, Block::Paragraph { spans } if spans.iter().all(|it| it.picture().is_none()));
    let is_opening = slides.len() > 1
        && slides.first().is_some_and(|first| {
            plain(&first.title) == document.title
                && first.blocks.iter().all(is_text)
                && section_text(first.blocks).len() <= SUBTITLE_BYTES_MAX
        });
    let opening = if is_opening {
        slides.remove(0)
    } else {
        Slide {
            title,
            blocks: &[],
            notes: &[],
        }
    };
    (opening, slides)
}

fn divide<'a>(section: &'a Section, slides: &mut Vec<Slide<'a>>) {
    let blocks = section.blocks.as_slice();
    let mut title = vec![Span::of(&section.heading)];
    let mut title_level = 0;
    if section.heading.is_empty() {
        let count = |wanted: u8| {
            let is_wanted =
                |it: &&Block| matches!(it, Block::Heading { level, .. } if *level == wanted);
            blocks.iter().filter(is_wanted).count()
        };
        title = Vec::new();
        title_level = (3..=6).find(|it| count(*it) > 1).unwrap_or(3);
    }
    let mut start = 0;
    for (index, block) in blocks.iter().chain([&Block::Rule]).enumerate() {
        let lacks_title = index == start && title.is_empty();
        let is_bold_line = |spans: &[Span]| {
            spans
                .iter()
                .all(|it| it.look.strong && !it.text.contains('\n'))
        };
        let next = match block {
            Block::Rule => Vec::new(),
            Block::Heading { level, spans } if *level <= title_level || lacks_title => {
                spans.clone()
            }
            Block::Paragraph { spans } if lacks_title && is_bold_line(spans) => spans.clone(),
            _ => continue,
        };
        let own = blocks.get(start..index).unwrap_or_default();
        let title = std::mem::replace(&mut title, next);
        let notes = own.iter().position(is_notes);
        if !title.is_empty() || !own.is_empty() {
            let (blocks, notes) = own.split_at(notes.unwrap_or(own.len()));
            slides.push(Slide {
                title,
                blocks,
                notes,
            });
        }
        start = index + 1;
    }
}

fn is_notes(block: &Block) -> bool {
    matches!(block, Block::Paragraph { spans } if after_notes_label(&plain(spans)).is_some())
}

fn after_notes_label(text: &str) -> Option<&str> {
    NOTES_LABELS.iter().find_map(|label| {
        let (start, rest) = text.split_at_checked(label.len())?;
        start.eq_ignore_ascii_case(label).then_some(rest)
    })
}

impl Slide<'_> {
    /// The paragraphs of the speaker notes, without their label.
    pub(crate) fn notes(&self) -> Vec<String> {
        let text = flat_text(self.notes);
        let lines = after_notes_label(&text).unwrap_or_default().lines();
        let lines = lines.map(str::trim).filter(|line| !line.is_empty());
        lines.map(str::to_owned).collect()
    }
}

/// Rewrites slides as people and models type them into Markdown that means the same. Directly below text, `---` would underline a
/// heading and notes would continue that text. `Slide 2: Costs` is a title.
pub(crate) fn prepare(content: &str) -> String {
    let mut prepared = String::new();
    let mut is_code = false;
    for line in content.lines() {
        is_code ^= line.trim_start().starts_with("```");
        let bare = line
            .trim_start_matches(['#', '*', ' '])
            .trim_end_matches(['*', ' ']);
        let title = ["Slide ", "Diapositiva "].iter().find_map(|word| {
            let number = bare.strip_prefix(word)?;
            let rest = number.trim_start_matches(|letter: char| letter.is_ascii_digit());
            let title = rest.trim_start().strip_prefix([':', '-', '–', '—'])?;
            Some(title.trim_start_matches(['*', ' ']))
                .filter(|it| rest.len() < number.len() && !it.is_empty())
        });
        let is_rule = line.starts_with("---") && line.trim_end().trim_matches('-').is_empty();
        match title {
            Some(title) if !is_code => prepared.extend(["\n---\n## ", title]),
            _ if !is_code && (is_rule || after_notes_label(bare).is_some()) => {
                prepared.extend(["\n", line.trim_start_matches(['#', ' '])]);
            }
            _ => prepared.push_str(line),
        }
        prepared.push('\n');
    }
    prepared
}
