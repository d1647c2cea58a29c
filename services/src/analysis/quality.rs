//! A text's quality score, and suggestions to improve it.
//!
//! `quality = 0.35 ease + 0.35 freshness + 0.15 variety + 0.15 rhythm`, each 0..100:
//!
//! - *ease*: readability, or 50 if the language has no formula;
//! - *freshness*: `100 (1 − min(1, 2 redundancy))`, so a text that is half repetition scores 0;
//! - *variety*: distinct words relative to what is usual for the text's length, `min(1, V / (1.3 n^0.75))`, following Herdan's
//!   and Heaps' law;
//! - *rhythm*: 100 up to a mean of 20 words per sentence, 0 from 45, and linear in between.
//!
//! Noise would do well on all four, so the score is then limited:
//!
//! - to 79 (*good*) if readability is not measured;
//! - to 59 (*fair*) if a text in Latin script has almost no stop words, or almost nothing else;
//! - to 39 (*poor*) if it ends with a word such as "the";
//! - linearly down to 0 as the share of words that look like random letters grows from 20 % to 50 %.
//!
//! The weights and limits are this project's own choice.

use serde::Serialize;

use super::language::Language;
use super::prepared::Prepared;
use super::readability::{Readability, sentence_lengths};
use super::work::{real, share};

/// A quality rating on a four-level scale.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize)]
#[serde(rename_all = "snake_case")]
pub enum Rating {
    /// A quality score below 40 out of 100.
    Poor,
    /// A quality score from 40 to below 60.
    Fair,
    /// A quality score from 60 to below 80.
    Good,
    /// A quality score of 80 or more.
    Excellent,
}

impl Rating {
    /// The rating of a score 0..100.
    #[must_use]
    pub fn of(score: f64) -> Self {
        match score {
            score if score >= 80.0 => Self::Excellent,
            score if score >= 60.0 => Self::Good,
            score if score >= 40.0 => Self::Fair,
            _ => Self::Poor,
        }
    }
}

/// A way to improve a text. Programs use the code, and readers get [`Suggestion::message`].
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize)]
#[serde(rename_all = "snake_case")]
pub enum Suggestion {
    /// The text has no words, or mostly random letters.
    AddWords,
    /// Suggested if the text has fewer than 50 words.
    AddDetail,
    /// Suggested if more than a fifth of the text's shingles (word n-grams) repeat.
    RemoveRepetition,
    /// Suggested if the text has fewer than half the distinct words that are usual for its length.
    VaryVocabulary,
    /// Suggested if sentences have more than 25 words on average.
    ShortenSentences,
    /// Suggested if a sentence has more than 50 words.
    SplitLongestSentence,
    /// Suggested if words average more than two syllables (English) or two and a half (Spanish).
    UseSimplerWords,
    /// Suggested if paragraphs have more than 200 words on average.
    SplitParagraphs,
    /// Suggested if most of the text's letters are capitals.
    AvoidCapitals,
    /// Reported if there is no readability formula for the text's language.
    LanguageUnknown,
}

/// A quality score, with suggestions to raise it.
#[derive(Clone, Debug, PartialEq)]
pub(crate) struct Quality {
    pub(crate) score: f64,
    pub(crate) suggestions: Vec<Suggestion>,
}

impl Quality {
    pub(crate) fn of(
        prepared: &Prepared,
        distinct: usize,
        stop_words: usize,
        redundancy: f64,
        language: Language,
        readability: Option<&Readability>,
    ) -> Self {
        let words = prepared.words.len();
        if words == 0 {
            return Self {
                score: 0.0,
                suggestions: vec![Suggestion::AddWords],
            };
        }
        let (mean, longest) = sentence_lengths(prepared);
        let variety = (real(distinct) / (1.3 * real(words).powf(0.75))).min(1.0);
        let ease = readability.map_or(50.0, |readability| readability.score);
        let freshness = 100.0 * (1.0 - (2.0 * redundancy).min(1.0));
        let rhythm = (100.0 * (45.0 - mean) / 25.0).clamp(0.0, 100.0);
        let syllables_many = if language == Language::Spanish {
            2.5
        } else {
            2.0
        };
        let tests = [
            (2 * prepared.noise_words > words, Suggestion::AddWords),
            (words < 50, Suggestion::AddDetail),
            (redundancy > 0.2, Suggestion::RemoveRepetition),
            (variety < 0.5, Suggestion::VaryVocabulary),
            (mean > 25.0, Suggestion::ShortenSentences),
            (longest > 50, Suggestion::SplitLongestSentence),
            (
                readability.is_some_and(|found| found.syllables_per_word > syllables_many),
                Suggestion::UseSimplerWords,
            ),
            (
                share(words, prepared.paragraphs) > 200.0,
                Suggestion::SplitParagraphs,
            ),
            (
                prepared.letters > 20 && share(prepared.capitals, prepared.letters) > 0.5,
                Suggestion::AvoidCapitals,
            ),
            (language == Language::Other, Suggestion::LanguageUnknown),
        ];
        let score = 0.35 * ease + 0.35 * freshness + 0.15 * 100.0 * variety + 0.15 * rhythm;
        Self {
            score: score.min(score_max(prepared, stop_words, readability.is_some())),
            suggestions: tests
                .into_iter()
                .filter_map(|(applies, suggestion)| applies.then_some(suggestion))
                .collect(),
        }
    }
}

/// The highest score that the evidence of real language in a text allows.
fn score_max(prepared: &Prepared, stop_words: usize, has_readability: bool) -> f64 {
    let words = prepared.words.len();
    let is_latin = 2 * prepared.non_latin_words < words;
    let is_prose = !is_latin || (0.05..=0.9).contains(&share(stop_words, words));
    let limit = match (is_prose, has_readability) {
        (true, true) => 100.0,
        (true, false) => 79.0,
        (false, _) => 59.0,
    };
    // A single odd word is no evidence, however short the text is.
    let noise = match prepared.noise_words {
        1 if words > 1 => 0.0,
        count => share(count, words),
    };
    limit * ((0.5 - noise) / 0.3).clamp(0.0, 1.0)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn ratings_follow_the_score() {
        let rows = [
            (0.0, Rating::Poor),
            (39.9, Rating::Poor),
            (40.0, Rating::Fair),
            (60.0, Rating::Good),
            (80.0, Rating::Excellent),
            (100.0, Rating::Excellent),
        ];
        for (score, expected) in rows {
            assert_eq!(Rating::of(score), expected, "{score}");
        }
    }
}
