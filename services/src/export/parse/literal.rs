//! Escapes the signs that CommonMark would take for markup, but that people mean as text: those of a sum, a comparison, a date or a
//! blank to fill in. In doubt a sign stays text, because a stray asterisk is seen and a missing one is not.

use std::collections::BTreeSet;
use std::ops::Range;

use pulldown_cmark::{Event, LinkType, Parser, Tag};

use super::{OPTIONS, is_address};
use crate::export::figures::begins_with_limit;

/// The content with a backslash before each sign that is text.
pub(crate) fn escape_literal_signs(content: &str) -> String {
    let mut verbatim = verbatim_ranges(content).peekable();
    let labels = false_definitions(content);
    let mut paragraph = Paragraph::default();
    let mut escaped = String::with_capacity(content.len());
    let mut at = 0;
    while at < content.len() {
        let (before, rest) = content.split_at(at);
        if let Some(range) = verbatim.next_if(|range| range.start <= at) {
            let kept = &rest[..range.end.saturating_sub(at)];
            escaped.push_str(kept);
            at += kept.len();
            continue;
        }
        if at >= paragraph.end {
            paragraph = Paragraph::at(at, rest);
        }
        let (run, after) = rest.split_at(run_bytes(rest));
        if labels.contains(&at) || paragraph.is_text(before, run, after) {
            escaped.extend(run.chars().flat_map(|sign| ['\\', sign]));
        } else {
            escaped.push_str(run);
        }
        at += run.len();
    }
    escaped
}

/// Where the lines begin that Markdown would hide as definitions of links, although they have no address.
fn false_definitions(content: &str) -> BTreeSet<usize> {
    let parser = Parser::new_ext(content, OPTIONS);
    let definitions = parser.reference_definitions().iter().map(|(_, it)| it);
    let others = definitions.filter(|it| !is_address(&it.dest));
    others.map(|it| it.span.start).collect()
}

/// Code, HTML and addresses in angle brackets, where a backslash would be printed.
pub(super) fn verbatim_ranges(content: &str) -> impl Iterator<Item = Range<usize>> {
    let events = Parser::new_ext(content, OPTIONS).into_offset_iter();
    events.filter_map(|(event, range)| match event {
        Event::Code(_)
        | Event::InlineHtml(_)
        | Event::Start(
            Tag::CodeBlock(_)
            | Tag::HtmlBlock
            | Tag::Link {
                link_type: LinkType::Autolink | LinkType::Email,
                ..
            },
        ) => Some(range),
        _ => None,
    })
}

/// The length of what Markdown reads as one: a run of delimiters, an escaped sign, or else a character.
fn run_bytes(text: &str) -> usize {
    let mut letters = text.chars();
    match letters.next() {
        Some(sign @ ('*' | '_' | '~')) => text.len() - text.trim_start_matches(sign).len(),
        Some('\\') if letters.next().is_some_and(|it| it.is_ascii_punctuation()) => 2,
        first => first.map_or(0, char::len_utf8),
    }
}

/// What the lines between two empty ones show about their signs.
#[derive(Default)]
struct Paragraph {
    /// The offset at which it ends.
    end: usize,
    /// Whether its lines are the terms of a sum, so that `- 200` is no item of a list.
    is_sum: bool,
    has_plus_bullets: bool,
    /// Whether its lines are limits, as in `> 100 kg` above `> 500 kg`, and no quotation.
    has_limits: bool,
    /// Whether it has several asterisks between digits. One alone may end or begin an emphasis, as in `*Q1* 2027`.
    has_products: bool,
    is_asterisk_open: bool,
    /// The phrases that underscores have opened and not closed.
    open_underscores: usize,
}

impl Paragraph {
    /// Reads the paragraph with which `rest` begins, at the offset `start`.
    fn at(start: usize, rest: &str) -> Self {
        let text = rest.split_inclusive("\n\n").next().unwrap_or_default();
        let after = |sign| {
            let lines = text.lines().map(str::trim);
            lines.filter_map(move |line| line.strip_prefix(sign))
        };
        let has_plus_bullets = !after("+ ").all(starts_with_figure);
        let has_operator = after("+ ").chain(after("= ")).any(starts_with_figure);
        let follows_figure = text.lines().next().is_some_and(|first| {
            !first.starts_with(['-', ' ']) && first.trim_end_matches([' ', '€']).ends_with(is_digit)
        });
        let are_bare = after("- ").all(|term| !term.contains(char::is_alphabetic));
        let limits = after("> ")
            .chain(after("< "))
            .filter(|it| begins_with_limit(it));
        let is_quotation = after(">").any(|it| it.trim_matches(['>', ' ']).is_empty())
            && !after(">").next().is_some_and(begins_with_limit);
        let pieces = Vec::from_iter(text.split('*'));
        let around_asterisks = pieces.iter().zip(pieces.iter().skip(1));
        let products = around_asterisks.filter(|(before, after)| is_between_numbers(before, after));
        Self {
            end: start + text.len(),
            is_sum: has_operator && !has_plus_bullets || follows_figure && are_bare,
            has_plus_bullets,
            has_limits: limits.count() > 1 && !is_quotation,
            has_products: products.count() > 1,
            ..Self::default()
        }
    }

    fn is_text(&mut self, before: &str, run: &str, after: &str) -> bool {
        let precedes_term = || after.strip_prefix(' ').is_some_and(starts_with_figure);
        match run {
            "*" => self.is_asterisk_text(before, after),
            "**" | "***" => before.ends_with(is_digit) && after.starts_with(is_digit),
            // The hidden digits of a card or an account.
            _ if run.starts_with('*') => before.ends_with(is_digit) || after.starts_with(is_digit),
            _ if run.starts_with('_') => self.is_blank(before, run, after),
            "~" => starts_with_figure(after),
            "+" => !self.has_plus_bullets && precedes_term(),
            "-" => self.is_sum && before.trim_end_matches(' ').ends_with('\n') && precedes_term(),
            ">" if starts_with_figure(after) || after.starts_with('=') => true,
            ">" => {
                let marks = ["- ", "* ", ". ", ") "];
                let begins_item = marks.iter().any(|mark| before.ends_with(mark));
                begins_with_limit(after)
                    && (begins_item || self.has_limits || would_begin_quotation(before))
            }
            // The day of `15. 3. 2027`.
            "." => {
                let month = after
                    .strip_prefix(' ')
                    .filter(|it| starts_with_list_number(it));
                let year = month.and_then(|month| month.split_once(' '));
                before.ends_with(is_digit) && year.is_some_and(|(_, it)| it.starts_with(is_digit))
            }
            _ => false,
        }
    }

    fn is_asterisk_text(&mut self, before: &str, after: &str) -> bool {
        let touches_digits = before.ends_with(is_digit) && after.starts_with(is_digit);
        if touches_digits || self.has_products && is_between_numbers(before, after) {
            return true;
        }
        // As in `(2+3)*(4+5)`, `30cm*40cm` and `Kund*innen`.
        let is_in_word = before.ends_with(|it| is_latin(it) || matches!(it, ')' | '%' | '€'))
            && after.starts_with(|it| is_latin(it) || it == '(');
        // But `*Datenschutz*erklärung` has an emphasis.
        let may_close = self.is_asterisk_open && before.ends_with(char::is_alphabetic);
        if is_in_word && (!may_close || after.starts_with(is_digit)) {
            return true;
        }
        let begins_word = before.is_empty() || before.ends_with(char::is_whitespace);
        self.is_asterisk_open = begins_word && after.starts_with(char::is_alphanumeric);
        false
    }

    /// Tells the blanks of a form, such as `__/__/20__`, from the underscores around an emphasized phrase.
    fn is_blank(&mut self, before: &str, run: &str, after: &str) -> bool {
        if run.len() > 3 || before.ends_with(" 20") {
            return true;
        }
        let precedes_word = after.starts_with(char::is_alphanumeric);
        let follows_word = before.ends_with(char::is_alphanumeric);
        // Markdown leaves `snake_case` alone, and three underscores on a line of their own are a rule.
        if follows_word && precedes_word || run.len() == 3 && is_alone_on_line(before, after) {
            return false;
        }
        if self.open_underscores > 0 && !before.ends_with(char::is_whitespace) && !precedes_word {
            self.open_underscores -= 1;
            return false;
        }
        let begins_phrase = match run.len() {
            3 => after.starts_with(char::is_alphabetic),
            _ if starts_with_figure(after) => true,
            _ => after.starts_with(|it: char| !it.is_whitespace() && !"/.,:;-–)]%€$£".contains(it)),
        };
        if begins_phrase && !follows_word {
            self.open_underscores += 1;
            return false;
        }
        true
    }
}

fn would_begin_quotation(before: &str) -> bool {
    let before = before.trim_end_matches(' ');
    let above = before
        .strip_suffix('\n')
        .and_then(|it| it.rsplit('\n').next());
    above.map_or(before.is_empty(), |line| {
        !line.trim_start().starts_with('>')
    })
}

fn is_between_numbers(before: &str, after: &str) -> bool {
    before.trim_end_matches(' ').ends_with(is_digit)
        && after.trim_start_matches(' ').starts_with(is_digit)
}

fn is_alone_on_line(before: &str, after: &str) -> bool {
    let before = before.trim_end_matches(' ');
    let after = after.trim_start_matches(' ');
    (before.is_empty() || before.ends_with('\n')) && (after.is_empty() || after.starts_with('\n'))
}

fn starts_with_list_number(text: &str) -> bool {
    text.starts_with(is_digit) && text.trim_start_matches(is_digit).starts_with(". ")
}

const fn is_digit(letter: char) -> bool {
    letter.is_ascii_digit()
}

/// Scripts without spaces, such as Chinese, do have emphasis between letters.
fn is_latin(letter: char) -> bool {
    letter.is_alphanumeric() && letter < '\u{250}'
}

fn starts_with_figure(text: &str) -> bool {
    let amount = text.trim_prefix(['€', '$', '£']);
    amount.starts_with(is_digit)
}
