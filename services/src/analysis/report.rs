//! The two reports on a single text, [`analyze`] and [`quality`], and their options.

use md5::{Digest, Md5};
use serde::Serialize;

use super::copies::{duplicated_share, repeats_a_paragraph};
use super::language::{Language, stop_words};
use super::prepared::Prepared;
use super::quality::{Quality, Rating, Suggestion};
use super::readability::{Readability, complexity, lix, sentence_lengths};
use super::shingle::{Shingles, Width};
use super::similarity::{CommonWord, most_common};
use super::text::{AnalysisError, Text};
use super::vocabulary::Vocabulary;
use super::work::{Work, share};
use crate::draft::ends_with_open_word;

/// The highest quality score of a text that was cut off.
const CUT_OFF_MAX: f64 = 39.0;

/// The maximum number of repeated passages in a report.
pub(crate) const REPEATED_MAX: usize = 5;
/// The default threshold, as documented by the original service.
pub const THRESHOLD_DEFAULT: f64 = 0.8;

/// The options of an analysis.
#[derive(Clone, Copy, Debug, PartialEq)]
pub struct Options {
    /// Words per shingle.
    pub width: Width,
    /// The score at or above which a text is redundant, or two texts are similar: 0..1.
    pub threshold: f64,
    /// The text's language; guessed where it is not given.
    pub language: Option<Language>,
    /// The seed of the hash tables. It does not affect results. With untrusted callers, use a per-process secret so that they
    /// cannot choose colliding words.
    pub table_seed: u64,
    /// The seed of MinHash signatures, which are comparable only if their seeds are equal.
    pub signature_seed: u64,
}

impl Default for Options {
    fn default() -> Self {
        Self {
            width: Width::default(),
            threshold: THRESHOLD_DEFAULT,
            language: None,
            table_seed: 0,
            signature_seed: 0x756c_7472_616b_7631,
        }
    }
}

impl Options {
    pub(crate) fn check(&self) -> Result<(), AnalysisError> {
        if (0.0..=1.0).contains(&self.threshold) {
            return Ok(());
        }
        Err(AnalysisError::BadThreshold {
            threshold: self.threshold,
        })
    }
}

/// A text's counts and redundancy.
#[derive(Clone, Debug, PartialEq, Serialize)]
pub struct Analysis {
    /// MD5 of the composed text in UTF-8, as documented by the original service. It is an identifier, not a security measure.
    pub content_hash: String,
    /// The number of words.
    pub word_count: usize,
    /// Characters as a reader counts them.
    pub character_count: usize,
    /// The number of sentences.
    pub sentence_count: usize,
    /// The number of paragraphs.
    pub paragraph_count: usize,
    /// Distinct words, case and form disregarded.
    pub unique_words: usize,
    /// The fraction of shingles that already occurred, 0..1.
    pub redundancy_score: f64,
    /// Whether the text is redundant: its redundancy score, or the share of words in passages that occur twice, reaches the threshold; or a
    /// paragraph is repeated word for word.
    pub is_redundant: bool,
    /// The redundancy threshold that was applied.
    pub threshold: f64,
    /// Words per shingle.
    pub shingle_words: usize,
    /// The most repeated shingles.
    pub repeated: Vec<CommonWord>,
    /// The most used words, function words left out.
    pub common_words: Vec<CommonWord>,
    /// The language given or guessed.
    pub language: Language,
    /// The number of elementary steps that the analysis took, a machine-independent measure of its cost.
    pub steps: u64,
}

/// A report on a text's readability and quality.
#[derive(Clone, Debug, PartialEq, Serialize)]
pub struct QualityReport {
    /// Reading ease, 0..100; `None` where the language has no formula here.
    pub readability_score: Option<f64>,
    /// The details of the readability score.
    pub readability: Option<Readability>,
    /// The complexity of the prose, 0..1: LIX divided by 80.
    pub complexity_score: f64,
    /// The text's LIX readability index: words per sentence, plus the percentage of long words.
    pub lix: f64,
    /// The text's quality score, 0..100, from which its rating follows.
    pub quality_score: f64,
    /// The text's quality rating, on a four-level scale.
    pub quality_rating: Rating,
    /// Suggestions to raise the score.
    pub suggestions: Vec<Suggestion>,
    /// The fraction of shingles that already occurred, 0..1.
    pub redundancy_score: f64,
    /// The mean number of words per sentence.
    pub sentence_words_mean: f64,
    /// Words of the longest sentence.
    pub sentence_words_max: usize,
    /// Distinct words over words, 0..1.
    pub unique_ratio: f64,
    /// The language given or guessed.
    pub language: Language,
    /// The number of elementary steps that the analysis took, a machine-independent measure of its cost.
    pub steps: u64,
}

/// Counts a text's parts and measures how much of it repeats.
pub fn analyze(text: &Text, options: &Options) -> Result<Analysis, AnalysisError> {
    options.check()?;
    let mut work = Work::default();
    let (prepared, vocabulary, language) = tokenize(text, options, &mut work);
    let words = vocabulary.ignoring_accents(&prepared.words, &mut work);
    let shingles = Shingles::of(&words, options.width, options.table_seed, &mut work);
    let redundancy_score = shingles.redundancy();
    let share_max = redundancy_score.max(duplicated_share(&words, &mut work));
    let is_redundant = (shingles.total() > 0 && share_max >= options.threshold)
        || repeats_a_paragraph(&words, &prepared.sentence_words, &mut work);
    let repeated = shingles.repeated(REPEATED_MAX, &mut work);
    let counts = prepared.counts(vocabulary.len(), &mut work);
    work.add(text.composed().len());
    Ok(Analysis {
        content_hash: hex(&Md5::digest(text.composed().as_bytes())),
        word_count: prepared.words.len(),
        character_count: prepared.characters,
        sentence_count: prepared.sentence_words.len(),
        paragraph_count: prepared.paragraphs,
        unique_words: vocabulary.len(),
        redundancy_score,
        is_redundant,
        threshold: options.threshold,
        shingle_words: options.width.words(),
        repeated: repeated
            .into_iter()
            .map(|(shingle, count)| CommonWord {
                word: join_words(shingle, &vocabulary),
                count,
            })
            .collect(),
        common_words: most_common(&counts, &vocabulary, language, &mut work),
        language,
        steps: work.steps(),
    })
}

/// Measures how well a text reads.
pub fn quality(text: &Text, options: &Options) -> Result<QualityReport, AnalysisError> {
    options.check()?;
    let mut work = Work::default();
    let (prepared, vocabulary, language) = tokenize(text, options, &mut work);
    let words = vocabulary.ignoring_accents(&prepared.words, &mut work);
    let shingles = Shingles::of(&words, options.width, options.table_seed, &mut work);
    let redundancy_score = shingles.redundancy();
    let readability = Readability::of(&prepared, &vocabulary, language, &mut work);
    let distinct = vocabulary.len();
    let mut quality = Quality::of(
        &prepared,
        distinct,
        stop_words(&prepared, &vocabulary, &mut work),
        redundancy_score,
        language,
        readability.as_ref(),
    );
    if ends_with_open_word(text.composed()) {
        quality.score = quality.score.min(CUT_OFF_MAX);
    }
    let lix = lix(&prepared);
    let (sentence_words_mean, sentence_words_max) = sentence_lengths(&prepared);
    Ok(QualityReport {
        readability_score: readability.map(|readability| readability.score),
        readability,
        complexity_score: complexity(lix),
        lix,
        quality_score: quality.score,
        quality_rating: Rating::of(quality.score),
        suggestions: quality.suggestions,
        redundancy_score,
        sentence_words_mean,
        sentence_words_max,
        unique_ratio: share(distinct, prepared.words.len()),
        language,
        steps: work.steps(),
    })
}

fn tokenize(text: &Text, options: &Options, work: &mut Work) -> (Prepared, Vocabulary, Language) {
    let mut vocabulary = Prepared::vocabulary(&[text], options.table_seed);
    let prepared = Prepared::of(text, &mut vocabulary, work);
    let guess = |work: &mut Work| Language::of(&prepared, &vocabulary, work);
    let language = options.language.unwrap_or_else(|| guess(work));
    (prepared, vocabulary, language)
}

fn join_words(shingle: &[u32], vocabulary: &Vocabulary) -> String {
    let words: Vec<&str> = shingle.iter().map(|word| vocabulary.word(*word)).collect();
    words.join(" ")
}

fn hex(bytes: &[u8]) -> String {
    bytes.iter().map(|byte| format!("{byte:02x}")).collect()
}
