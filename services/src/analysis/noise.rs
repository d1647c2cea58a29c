//! Detects gibberish words, such as keyboard mashing. It checks ASCII letters only.

/// Runs of neighbouring keys. The top row is cut around `erty` and `wert`, which real words contain.
const KEY_RUNS: [&str; 4] = ["qwer", "tyuiop", "asdfghjkl", "zxcvbnm"];
/// The length of the shortest word that is checked, and of a run of keys.
const LETTERS_MIN: usize = 4;
/// Letters of the longest word in capitals that is taken for an acronym.
const ACRONYM_LETTERS_MAX: usize = 5;
/// The number of consecutive consonants that makes a word look like random letters; few real words have as many.
const CONSONANT_RUN: usize = 5;

/// Whether a word, as it was written, looks like random letters. Some real words do, so only many of them make a text noise.
pub(crate) fn is_noise(word: &str) -> bool {
    let is_acronym =
        word.len() <= ACRONYM_LETTERS_MAX && word.bytes().all(|letter| letter.is_ascii_uppercase());
    if word.len() < LETTERS_MIN
        || is_acronym
        || !word.bytes().all(|letter| letter.is_ascii_alphabetic())
    {
        return false;
    }
    let word = word.to_ascii_lowercase().into_bytes();
    let is_consonant = |letter: &u8| !b"aeiouy".contains(letter);
    let is_odd = |letters: &[u8]| match letters {
        [first, second, third] if first == second && second == third => true,
        [b'q', next, _] | [_, b'q', next] => *next != b'u' && *next != b'l',
        // Dutch writes `ij` before consonants.
        [before, b'j', next] => *before != b'i' && is_consonant(next),
        _ => false,
    };
    let is_key_run = |letters: &[u8]| {
        let mut runs = KEY_RUNS
            .iter()
            .flat_map(|run| run.as_bytes().windows(LETTERS_MIN));
        runs.any(|run| run == letters || run.iter().rev().eq(letters))
    };
    let mut runs = word.windows(CONSONANT_RUN.min(word.len()));
    runs.any(|run| run.iter().all(is_consonant))
        || word.windows(3).any(is_odd)
        || word.windows(LETTERS_MIN).any(is_key_run)
}
