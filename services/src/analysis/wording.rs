//! Decides how far one text is a copy of another, by their words and pairs of adjacent words.
//!
//! The score is the mean of the Dice coefficients of both. Changing one word in ten costs about 0.15, where it costs the Jaccard
//! similarity of word triples 0.46. A *conflict* is a small difference that changes the meaning: a figure's sign or unit, a suffix as in `C++`, or a
//! negation. One divides the score by `1 + (16 / words)²`, so it decides about a sentence and not about a paragraph.

use std::collections::BTreeMap;

use super::negation;
use super::restore::restored;
use super::tokens::{self, JOINT, SIGNS, UNITS};
use super::vocabulary::unaccented;
use super::work::{real, share};

const CONFLICT_WORDS: f64 = 16.0;
/// The most conflicts that a comparison names.
const CONFLICTS_MAX: usize = 20;

/// The words of a text, without case, accents and the marks of copying.
#[derive(Clone, Debug)]
pub struct Wording {
    pub(super) words: Vec<String>,
    /// The words as a [`super::Fingerprint`] hashes them.
    pub(super) indexed: Vec<String>,
    /// The indices of the words that follow the end of a sentence, in ascending order.
    pub(super) sentence_starts: Vec<usize>,
}

/// How far two texts have the same wording.
#[derive(Clone, Debug, PartialEq)]
pub struct Comparison {
    /// From 0 to 1, with the conflicts.
    pub score: f64,
    /// What the conflicts multiply a score by.
    pub factor: f64,
    /// For each conflict, the word in either text. A missing negation is an empty word.
    pub conflicts: Vec<[String; 2]>,
}

impl Wording {
    /// Finds the words of a text, in linear time.
    #[must_use]
    pub fn of(text: &str) -> Self {
        // Without its stroke, which counts as an accent, `≠` would be `=`.
        let text = restored(text).replace('≠', "!=");
        let folded = unaccented(&caseless::default_case_fold_str(&text));
        let mut words = Vec::new();
        let mut indexed = Vec::<String>::new();
        let mut sentence_starts = Vec::new();
        for token in tokens::of(&folded) {
            let is_figure = token.indexed.starts_with(|it: char| it.is_ascii_digit());
            for last in [words.last_mut(), indexed.last_mut()].into_iter().flatten() {
                if is_figure && last == "no" {
                    "number".clone_into(last);
                }
            }
            sentence_starts.extend(token.begins_sentence.then_some(words.len()));
            words.extend(Some(token.word.replace(JOINT, "")).filter(|it| !it.is_empty()));
            indexed.push(token.indexed);
        }
        if indexed.is_empty() {
            words.extend(folded.split_whitespace().map(str::to_owned));
            indexed.clone_from(&words);
        }
        Self {
            words,
            indexed,
            sentence_starts,
        }
    }

    /// What the conflicts of signs and suffixes multiply the share of this text by that occurs in a source.
    #[must_use]
    pub fn factor_within(&self, source: &Self) -> f64 {
        let words = surplus([self, source].map(|it| it.words.iter().map(String::as_str)));
        factor(conflicts(&words).len(), real(self.words.len().max(1)))
    }

    /// Compares two texts. The result does not depend on their order, except for that within each conflict.
    #[must_use]
    pub fn compare(&self, other: &Self) -> Comparison {
        let sides = [&self.words, &other.words];
        let total = self.words.len() + other.words.len();
        let words = surplus(sides.map(|words| words.iter().map(String::as_str)));
        let pairs = surplus(sides.map(|words| words.windows(2)));
        let dice = |unmatched: usize, total: usize| 1.0 - share(unmatched, total);
        let of_words = dice(words.values().map(|it| it.unsigned_abs()).sum(), total);
        let of_pairs = match total.saturating_sub(2) {
            0 => of_words,
            total => dice(
                pairs
                    .values()
                    .map(|it| it.unsigned_abs())
                    .sum::<usize>()
                    .min(total),
                total,
            ),
        };
        let mut conflicts = conflicts(&words);
        conflicts.extend(negation::conflict([self, other], &words));
        let factor = factor(conflicts.len(), real(total.max(1)) / 2.0);
        conflicts.truncate(CONFLICTS_MAX);
        Comparison {
            score: f64::midpoint(of_words, of_pairs) * factor,
            factor,
            conflicts,
        }
    }
}

fn factor(conflicts: usize, words: f64) -> f64 {
    1.0 / (1.0 + real(conflicts) * (CONFLICT_WORDS / words).powi(2))
}

/// For each item, how much more often the first side has it than the second.
fn surplus<T: Ord>(sides: [impl Iterator<Item = T>; 2]) -> BTreeMap<T, isize> {
    let mut counts = BTreeMap::new();
    for (items, step) in sides.into_iter().zip([1, -1]) {
        items.for_each(|item| *counts.entry(item).or_default() += step);
    }
    counts.retain(|_, count| *count != 0);
    counts
}

/// The words that differ only in a sign, a unit or a suffix.
fn conflicts(surplus: &BTreeMap<&str, isize>) -> Vec<[String; 2]> {
    let mut by_stem = BTreeMap::<&str, [&str; 2]>::new();
    for (&word, &count) in surplus {
        let stem = word
            .trim_start_matches(SIGNS)
            .trim_end_matches(UNITS)
            .trim_end_matches(['+', '#']);
        let [first, second] = by_stem.entry(stem).or_default();
        *(if count > 0 { first } else { second }) = word;
    }
    let differ = |[first, second]: &[&str; 2]| {
        !first.is_empty()
            && !second.is_empty()
            && first.trim_start_matches('+') != second.trim_start_matches('+')
    };
    let all = by_stem.into_values().filter(differ);
    all.map(|pair| pair.map(str::to_owned)).collect()
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    fn compare(one: &str, other: &str) -> Comparison {
        Wording::of(one).compare(&Wording::of(other))
    }

    #[test]
    fn copies_score_high_and_small_reversals_low() {
        for (one, other) in [
            (
                "Please pay invoice No. 5 of –3 March",
                "Please pay invoice number 5 of -3 March",
            ),
            (
                "The well-known oﬃce opens on 3 March",
                "<p>THE WELL-\nKNOWN office opens on ３ March</p>",
            ),
            (
                "The printer on the second floor jams on every large job",
                "The printer on the second floor stops on every large job",
            ),
            (
                "我们公司下个月在上海开设新的仓库和办公室",
                "我们公司下个月在北京开设新的仓库和办公室",
            ),
            (
                "It rose by +5 and we don't know why it did so in May",
                "It rose by 5 and we don’t know why it did so in May",
            ),
        ] {
            let found = compare(one, other);
            assert!(
                found.score >= 0.8 && found.conflicts.is_empty(),
                "{one}: {found:?}"
            );
        }
        let sentence = |word: &str| {
            format!("We told the whole team on Monday that the answer is {word} for this year")
        };
        for (one, other) in [
            ("C++", "C#"),
            ("C", "C++"),
            ("+5", "-5"),
            ("$5", "-$5"),
            ("5", "–5"),
            ("+ 5 %", "- 5 %"),
            ("> 5 %", "< 5 %"),
            ("≥ 5", "> 5"),
            ("= 5", "≠ 5"),
            ("5 €", "$5"),
            ("5 %", "5"),
            ("not", ""),
        ] {
            let found = compare(&sentence(one), &sentence(other));
            assert!(
                found.score < 0.5 && found.conflicts.len() == 1,
                "{one}: {found:?}"
            );
        }
        let paragraph = |word| sentence(word) + &sentence("5").repeat(4);
        assert!(compare(&paragraph("not"), &paragraph("")).score > 0.9);
        assert_eq!(compare("👍👍👍 👍", "👎👎👎 👎").score, 0.0);
        assert_eq!(compare("!!!!", "....").score, 0.0);
    }

    proptest! {
        #[test]
        fn a_score_is_symmetric_and_one_for_equal_texts(one in "[a-c5+#<>&;\n -]{0,40}", other in "\\PC{0,40}") {
            let score = compare(&one, &other).score;
            prop_assert!((0.0..=1.0).contains(&score) && score == compare(&other, &one).score);
            prop_assert_eq!([compare(&one, &one).score, compare(&other, &other).score], [1.0; 2]);
        }
    }
}
