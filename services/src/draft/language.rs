//! Decides which language an order is to be answered in.

use crate::analysis::{OutputLanguage, Text, language_tag};

/// The languages that can be guessed: the tag, and the names in English and Spanish.
const LANGUAGES: [[&str; 3]; 6] = [
    ["es", "Spanish", "español"],
    ["en", "English", "inglés"],
    ["pt", "Portuguese", "portugués"],
    ["fr", "French", "francés"],
    ["it", "Italian", "italiano"],
    ["de", "German", "alemán"],
];
/// Other languages that an order may name.
const OTHER_NAMES: &str = "arabic basque catalan chinese dutch hebrew hindi japanese korean polish russian swedish turkish \
    árabe castellano catalán chino euskera gallego ingles japonés ruso";
const SAMPLE_CHARACTERS: usize = 5000;

/// How a prompt names the language to write in: the one that the caller prefers, or else that of the request's text. If that text
/// speaks of another language, as in "write it in German", the model decides.
#[must_use]
pub fn language_name(request: &str, preferred: Option<OutputLanguage>) -> &'static str {
    let sample: String = request.chars().take(SAMPLE_CHARACTERS).collect();
    let tag = match preferred {
        Some(OutputLanguage::Spanish) => return "Spanish",
        Some(OutputLanguage::English) => return "English",
        None => Text::new(&without_names(&sample))
            .ok()
            .and_then(|it| language_tag(&it)),
    };
    let words = Vec::from_iter(
        sample
            .split(|it: char| !it.is_alphabetic())
            .map(str::to_lowercase),
    );
    let is_other = |name: &str| {
        LANGUAGES.iter().any(|[own, english, spanish]| {
            Some(*own) != tag && (english.eq_ignore_ascii_case(name) || *spanish == name)
        }) || OTHER_NAMES.split_whitespace().any(|it| it == name)
    };
    if words.windows(2).any(|pair| matches!(pair, [word, name] if ["in", "into", "to", "en", "al"].contains(&&**word) && is_other(name))) {
        return "the language that the request asks for, or else its own";
    }
    let known = LANGUAGES.iter().find(|[own, ..]| Some(*own) == tag);
    known.map_or("the language of the request", |[_, name, _]| name)
}

/// The tag of a language that is given by its name, or by a tag such as `es-MX`.
#[must_use]
pub fn tag_of(language: &str) -> Option<&str> {
    let named = LANGUAGES.iter().find(|names| {
        names
            .iter()
            .any(|it| it.to_lowercase() == language.to_lowercase())
    });
    let is_tag = language.split('-').count() <= 2
        && language
            .split('-')
            .all(|it| it.len() == 2 && it.bytes().all(|it| it.is_ascii_alphabetic()))
        || language.eq_ignore_ascii_case("es-419");
    named.map(|[tag, ..]| *tag).or(is_tag.then_some(language))
}

/// A text without names such as "Banco de la Nación", which tell nothing about its language.
fn without_names(text: &str) -> String {
    let mut kept = Vec::new();
    for line in text.lines() {
        let mut name_end = None;
        for (at, word) in line.split_whitespace().enumerate() {
            if at == 0 || !word.starts_with(char::is_uppercase) {
                kept.push(word);
                continue;
            }
            // Up to two words between capitalized ones belong to the name.
            let end = name_end
                .filter(|end| kept.len() <= end + 2)
                .unwrap_or(kept.len());
            kept.truncate(end);
            name_end = Some(end);
        }
    }
    kept.join(" ")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn neither_a_name_nor_the_own_language_of_an_order_misleads() {
        for (order, expected) in [
            (
                "Write a proposal for El Corte Inglés de la Castellana",
                "English",
            ),
            (
                "Redacta en español una carta para The Bank of England",
                "Spanish",
            ),
            (
                "Write a memo in Spanish about the new hours",
                "the language that the request asks for, or else its own",
            ),
            (
                "Redacta en inglés una carta para el cliente",
                "the language that the request asks for, or else its own",
            ),
            ("Q3 budget 2027", "the language of the request"),
        ] {
            assert_eq!(language_name(order, None), expected, "{order}");
        }
        assert_eq!(
            ["Español", "es-MX", "Klingon", ""].map(tag_of),
            [Some("es"), Some("es-MX"), None, None]
        );
    }
}
