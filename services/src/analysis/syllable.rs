//! Syllable counting for the supported languages.

mod english;
mod spanish;

use super::language::Language;

/// Counts the syllables of a case-folded word, at least 1; `None` if the language has no rules. Each digit counts as one syllable,
/// which is about its reading time.
pub(crate) fn count(word: &str, language: Language) -> Option<usize> {
    let digits = word.chars().filter(char::is_ascii_digit).count();
    let syllables = match language {
        Language::Spanish => spanish::count(word),
        Language::English => english::count(word),
        Language::Other => return None,
    };
    Some((syllables + digits).max(1))
}
