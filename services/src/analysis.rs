//! Text analysis for the Content Redundancy Detector: counts, repetition, similarity, readability and quality.
//!
//! Apart from lookups in ordered sets, everything runs in linear time for any text: [`Analysis::steps`] counts the steps, and
//! a property test limits them to [`STEPS_PER_BYTE_MAX`]. Words, characters and case follow Unicode, and comparisons ignore case
//! and accents. Readability supports Spanish and English.
//!
//! ```
//! use ultrakv_services::analysis::{Options, Text, analyze};
//!
//! let text = Text::new("Más vale tarde que nunca. Más vale tarde que nunca.")?;
//! let found = analyze(&text, &Options::default())?;
//! assert_eq!((found.word_count, found.sentence_count, found.unique_words), (10, 2, 5));
//! // Of the eight shingles of three words, three already occurred.
//! assert_eq!(found.redundancy_score, 0.375);
//! # Ok::<(), ultrakv_services::analysis::AnalysisError>(())
//! ```

mod copies;
mod fingerprint;
mod label;
mod language;
mod message;
mod minhash;
mod negation;
mod noise;
mod prepared;
mod quality;
mod readability;
mod report;
mod restore;
mod shingle;
mod similarity;
mod structure;
mod syllable;
mod text;
mod tokens;
mod vocabulary;
mod wording;
mod work;

pub use copies::{Containment, containment};
pub use fingerprint::Fingerprint;
pub use label::named_label;
pub use language::Language;
pub(crate) use language::language_tag;
pub use message::OutputLanguage;
pub use quality::{Rating, Suggestion};
pub use readability::{Level, Readability};
pub use report::{Analysis, Options, QualityReport, THRESHOLD_DEFAULT, analyze, quality};
pub use restore::restored;
pub use shingle::Width;
pub use similarity::{CommonWord, Similarity, similarity};
pub(crate) use text::TEXT_CHARACTERS_MAX;
pub use text::{AnalysisError, TEXT_CHARACTERS_MIN, Text};
pub(crate) use vocabulary::unaccented;
pub use wording::{Comparison, Wording};
pub use work::Work;

/// The most steps that [`analyze`] or [`quality()`] takes per byte of text: about ten passes, hash table probes, and lookups in six
/// word lists.
#[cfg(test)]
pub(crate) const STEPS_PER_BYTE_MAX: u64 = 64;

#[cfg(test)]
mod tests;
