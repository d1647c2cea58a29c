//! Finds a document's title in its text, or makes one of its order.

use pulldown_cmark::{Event, HeadingLevel, Parser, Tag};

use crate::export::escape_literal_signs;

const TITLE_CHARACTERS_MAX: usize = 200;
const WORKING_TITLE_CHARACTERS_MAX: usize = 70;
/// The words that an order begins with before it names its subject, in lower case.
const ORDER_WORDS: &str = "please write draft create prepare make generate compose me \
    por favor redacta redacte redactar escribe escriba escribir crea cree crear prepara preparar haz haga genera elabora";
const ARTICLES: &str = "a an the un una el la";
/// The words that a letter's salutation begins with, in lower case.
const SALUTATIONS: &str = "dear|hello|hi|to whom|estimado|estimada|querido|querida|apreciado|apreciada|distinguido|distinguida|\
    muy señor|hola|buenos días|buenas tardes|sr.|sra.|señor|good morning|a quien corresponda|sehr geehrte|liebe";
/// The lines of addresses, date and subject that may come before a salutation.
const LETTERHEAD_LINES_MAX: usize = 16;

/// A text's title, and the text below it.
fn split_title(text: &str) -> Option<(String, &str)> {
    let text = text.trim_start();
    let (first, rest) = text.split_once('\n')?;
    let labelled = after_label(first.trim_start_matches(['#', ' ']), &["Title:", "Título:"]);
    labelled.map(|it| (it, rest)).or_else(|| heading(text))
}

/// The first block as plain text, if it is a bold line or a heading that outranks all others.
fn heading(text: &str) -> Option<(String, &str)> {
    let mut events = Parser::new(text).into_offset_iter();
    let (first, range) = events.next()?;
    let (source, rest) = text.split_at_checked(range.end)?;
    let bold = source
        .trim_end()
        .strip_prefix("**")
        .and_then(|it| it.strip_suffix("**"));
    let own = match first {
        Event::Start(Tag::Heading { level, .. }) => level,
        _ if bold.is_some_and(|it| !it.contains(['*', '\n']) && !it.ends_with([',', ':', '.']))
            && !rest.contains("\n**") =>
        {
            HeadingLevel::H2
        }
        _ => return None,
    };
    let mut title = String::new();
    for event in Parser::new(&escape_literal_signs(source)) {
        match event {
            Event::Start(Tag::Image { .. }) | Event::SoftBreak => return None,
            Event::Text(text) | Event::Code(text) | Event::InlineHtml(text) => {
                title.push_str(&text)
            }
            _ => {}
        }
    }
    // A lower heading with text of its own, and further headings after that, is a section's.
    let has_sections = own == HeadingLevel::H1 || rest.trim_start().starts_with('#');
    let is_rival = |(event, _)| matches!(event, Event::Start(Tag::Heading { level, .. }) if level <= own || !has_sections);
    (!events.any(is_rival)).then_some((fitting(&title)?, rest))
}

fn after_label(line: &str, labels: &[&str]) -> Option<String> {
    let rest = labels
        .iter()
        .find_map(|label| line.trim_start_matches('*').strip_prefix(label))?;
    fitting(rest.trim_matches(['*', ' ', '"', '\r']))
}

fn fitting(title: &str) -> Option<String> {
    (1..=TITLE_CHARACTERS_MAX)
        .contains(&title.chars().count())
        .then(|| title.to_owned())
}

/// The title that a text gives itself: its heading, or the subject of a letter or memo.
#[must_use]
pub fn title(text: &str) -> Option<String> {
    let subject = || {
        text.lines()
            .take(12)
            .find_map(|line| after_label(line, &["Subject:", "Asunto:"]))
    };
    split_title(text).map(|(title, _)| title).or_else(subject)
}

/// The text without its heading, if that is `title` and more follows.
pub(crate) fn without_title<'a>(text: &'a str, title: &str) -> &'a str {
    match split_title(text) {
        Some((own, rest))
            if own.to_lowercase() == title.to_lowercase() && !rest.trim().is_empty() =>
        {
            rest
        }
        _ => text,
    }
}

/// Whether a plain text opens as a letter does, with a line such as "Dear Ana,".
pub(crate) fn has_salutation(text: &str) -> bool {
    let lines = text.lines().map(str::trim).filter(|line| !line.is_empty());
    let mut short = lines
        .take(LETTERHEAD_LINES_MAX)
        .take_while(|line| line.len() <= 120);
    short.any(|line| {
        let line = line.to_lowercase();
        let mut rests = SALUTATIONS
            .split('|')
            .filter_map(|it| line.strip_prefix(it));
        // Spanish and German salutations have endings for gender and number.
        let is_word = |rest: &str| {
            let mut rests = ["", "a", "as", "es", "r", "s"]
                .iter()
                .filter_map(|it| rest.strip_prefix(it));
            rests.any(|it| it.starts_with([' ', ',', ':', '/']))
        };
        // `Estimado para 2027:` heads a figure.
        let is_name = !line.contains(char::is_numeric) && !line.contains(" para ");
        line.ends_with([',', ':']) && is_name && rests.any(is_word)
    })
}

/// A title for a document that is ordered in these words: the subject of their first clause.
#[must_use]
pub fn working_title(order: &str) -> String {
    let line = order.trim().lines().next().unwrap_or_default();
    let ends_clause = |text: &&str| {
        let word = text.rsplit(' ').next().unwrap_or_default();
        let is_abbreviation =
            word.len() <= 5 && word.starts_with(char::is_uppercase) && word.ends_with('.');
        text.len() > 20 && text.ends_with(['.', ':', ';', '?']) && !is_abbreviation
    };
    let mut starts = line.match_indices(' ').filter_map(|(at, _)| line.get(..at));
    let clause = starts.find(ends_clause).unwrap_or(line);
    let is_filler = |word: &&str| {
        let articles = ARTICLES
            .split(' ')
            .filter(|_| word.starts_with(char::is_lowercase));
        ORDER_WORDS
            .split_whitespace()
            .chain(articles)
            .any(|it| it == word.trim_end_matches(',').to_lowercase())
    };
    let mut words = Vec::from_iter(
        clause
            .split_whitespace()
            .skip_while(is_filler)
            .take(WORKING_TITLE_CHARACTERS_MAX),
    );
    if words.is_empty() {
        words = clause
            .split_whitespace()
            .take(WORKING_TITLE_CHARACTERS_MAX)
            .collect();
    }
    let length = |words: &[&str]| words.join(" ").chars().count();
    if length(&words) > WORKING_TITLE_CHARACTERS_MAX {
        // A title does not end with a short word such as "for" or "del".
        let is_short =
            |word: &&str| word.chars().count() < 5 && word.chars().all(char::is_lowercase);
        while words.len() > 1
            && (length(&words) > WORKING_TITLE_CHARACTERS_MAX || words.last().is_some_and(is_short))
        {
            words.pop();
        }
        if let Some(comma) = words
            .iter()
            .rposition(|word| word.ends_with(','))
            .filter(|at| *at >= 3)
        {
            words.truncate(comma + 1);
        }
    }
    let title = words.join(" ");
    let mut letters = title
        .trim_end_matches([',', '.', ':', ';'])
        .chars()
        .take(WORKING_TITLE_CHARACTERS_MAX);
    let first = letters.next().into_iter().flat_map(char::to_uppercase);
    Some(String::from_iter(first.chain(letters)))
        .filter(|it| !it.is_empty())
        .unwrap_or_else(|| "Document".to_owned())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_salutation_is_a_line_of_its_own() {
        for text in [
            "Vigo, 3 May\n\nDear Dr. Lee,\nText",
            "Muy señores míos:",
            "Estimado/a cliente:",
            "Hi,",
            "Buenos días, Ana:",
            "Sra. García:",
        ] {
            assert!(has_salutation(text), "{text}");
        }
        for text in [
            "Highlights:",
            "Dear prices hurt sales.",
            "Coste estimado:",
            "Hires:",
            "Estimado para 2027:",
        ] {
            assert!(!has_salutation(text), "{text}");
        }
    }

    #[test]
    fn titles_come_from_the_text_or_from_the_order() {
        for (text, expected) in [
            (
                "# **Plan**: C#\n\n## Costs\n```\n# install\n```",
                Some("Plan: C#"),
            ),
            ("# Mesas de 2*3 y 4*5\n\nText", Some("Mesas de 2*3 y 4*5")),
            ("**Spring plan**\n\nText", Some("Spring plan")),
            ("Title: \"Spring\"\nText", Some("Spring")),
            ("## Plan\n### Costs", Some("Plan")),
            ("To: all\n**Subject:** New hours\n\nText", Some("New hours")),
            ("## Summary\nText\n### Costs", None),
            ("## Costs\n\n## Dates", None),
            ("# ![Logo](a.png)\nText", None),
            ("**Dear Ana,**\n\nText", None),
        ] {
            assert_eq!(title(text).as_deref(), expected, "{text}");
        }
        for (order, expected) in [
            (
                "Please write a memo about the new hours. It goes to all.",
                "Memo about the new hours",
            ),
            (
                "Redacta una propuesta comercial de suministro de quesos curados para el restaurante La Ribera",
                "Propuesta comercial de suministro de quesos curados",
            ),
            (
                "Write a letter to our customer Dr. Lee",
                "Letter to our customer Dr. Lee",
            ),
            ("La Ribera supply contract", "La Ribera supply contract"),
            ("Write", "Write"),
            (" . ", "Document"),
        ] {
            assert_eq!(working_title(order), expected);
        }
    }
}
