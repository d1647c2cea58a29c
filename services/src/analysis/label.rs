//! Reads a label, such as a sentiment, from a model's response.

use std::collections::BTreeMap;

use unicode_segmentation::UnicodeSegmentation;

use super::vocabulary::{fold, unaccented};

/// The only words that may precede a label, in English and Spanish. Any other could negate it.
const LEAD_WORDS: &str = "the this it its it's text message review sentiment tone label answer overall is a of \
                          el la este esta texto mensaje sentimiento tono etiqueta respuesta es un del de";

/// The label that an answer names, if it names exactly one, and neither negates nor questions it. `labels` maps each label to its
/// other spellings.
#[must_use]
pub fn named_label<'a>(
    response: &str,
    labels: &'a BTreeMap<String, Vec<String>>,
) -> Option<&'a str> {
    let response_words = spaced(response);
    let mut named = labels.iter().filter_map(|(label, others)| {
        let spellings = others.iter().chain([label]);
        let positions = spellings.filter_map(|spelling| response_words.find(&spaced(spelling)));
        Some((label.as_str(), positions.min()?))
    });
    let (label, position) = named.next()?;
    let mut before = response_words.get(..position)?.split(' ');
    let may_be_negated =
        before.any(|word| !word.is_empty() && !LEAD_WORDS.split(' ').any(|lead| lead == word));
    (named.next().is_none() && !may_be_negated && !response.contains('?')).then_some(label)
}

/// A text's words in plain lower case, each between spaces, so that only whole words match.
fn spaced(text: &str) -> String {
    let plain = unaccented(&fold(text)).replace('_', " ");
    format!(" {} ", Vec::from_iter(plain.unicode_words()).join(" "))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_response_that_names_one_label_is_that_label() {
        let labels = BTreeMap::from([
            ("positive".to_owned(), vec!["positivo".to_owned()]),
            ("negative".to_owned(), Vec::new()),
            ("not_sure".to_owned(), Vec::new()),
        ]);
        for (response, expected) in [
            (" Negative\n", Some("negative")),
            ("The text is **positive**.", Some("positive")),
            ("Es POSITIVO.", Some("positive")),
            ("Negative: the guest will not return", Some("negative")),
            (r#"{"label":"not_sure"}"#, Some("not_sure")),
            ("Not sure.", Some("not_sure")),
            ("positive or negative", None),
            ("It is not positive.", None),
            ("It isn’t negative.", None),
            ("Is it positive?", None),
            ("Far from positive.", None),
            ("Nada positivo.", None),
            ("positively so", None),
            ("she had b", None),
            ("", None),
        ] {
            assert_eq!(named_label(response, &labels), expected, "{response}");
        }
    }
}
