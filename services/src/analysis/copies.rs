//! Finds copied passages: those that a text shares with its possible sources, and those that it contains twice.

use std::collections::{BTreeMap, BTreeSet};

use super::prepared::Prepared;
use super::report::Options;
use super::text::{AnalysisError, Text};
use super::work::{Work, share};

/// Words in a row that count as a copy within one text. Ordinary writing repeats shorter phrases.
const PASSAGE_WORDS: usize = 8;
/// The minimum passage length, for texts too short to contain a longer passage twice.
const PASSAGE_WORDS_MIN: usize = 3;
/// Words of consecutive repeated sentences that count as a pasted paragraph, however long the text is.
const PARAGRAPH_WORDS: usize = 20;

/// How much of a text is found in its possible sources.
#[derive(Clone, Debug, PartialEq)]
pub struct Containment {
    /// The share of the text's words that are found in any source, 0..1.
    pub overall: f64,
    /// The share of the text's words that are found in each source.
    pub by_source: Vec<f64>,
}

/// Measures the share of a text's words that lie in a shingle that a source has too. Unlike similarity, it does not fall when the
/// source has additional text.
pub fn containment(
    text: &Text,
    sources: &[Text],
    options: &Options,
) -> Result<Containment, AnalysisError> {
    options.check()?;
    let work = &mut Work::default();
    let mut anywhere = BTreeSet::new();
    let mut by_source = Vec::new();
    let mut total = 0;
    for source in sources {
        let mut vocabulary = Prepared::vocabulary(&[text, source], options.table_seed);
        let prepared = [text, source].map(|text| Prepared::of(text, &mut vocabulary, work));
        let [ours, theirs] = prepared.map(|text| vocabulary.ignoring_accents(&text.words, work));
        total = ours.len();
        let width = options.width.words().min(total).max(1);
        let known: BTreeSet<&[u32]> = theirs.windows(width).collect();
        let found = covered(&ours, width, |shingle| known.contains(shingle));
        by_source.push(share(found.len(), total));
        anywhere.extend(found);
    }
    Ok(Containment {
        overall: share(anywhere.len(), total),
        by_source,
    })
}

/// The share of words that lie in a passage that occurs more than once, counting every occurrence: 1 for a text pasted twice.
pub(crate) fn duplicated_share(words: &[u32], work: &mut Work) -> f64 {
    let width = (words.len() / 2).clamp(PASSAGE_WORDS_MIN, PASSAGE_WORDS);
    work.add(words.len() * width);
    let mut is_repeated = BTreeMap::new();
    for passage in words.windows(width) {
        let entry = is_repeated.entry(passage);
        entry.and_modify(|again| *again = true).or_insert(false);
    }
    let repeats = |passage: &[u32]| is_repeated.get(passage) == Some(&true);
    share(covered(words, width, repeats).len(), words.len())
}

/// Whether the text has a pasted paragraph: consecutive sentences, [`PARAGRAPH_WORDS`] words or more in total, that each repeat an earlier
/// one word for word.
pub(crate) fn repeats_a_paragraph(
    words: &[u32],
    sentence_words: &[usize],
    work: &mut Work,
) -> bool {
    work.add(words.len());
    let mut seen = BTreeSet::new();
    let mut start = 0_usize;
    let mut run = 0_usize;
    for length in sentence_words {
        let is_new = seen.insert(words.get(start..start + length));
        start += length;
        run = if is_new { 0 } else { run + length };
        if run >= PARAGRAPH_WORDS {
            return true;
        }
    }
    false
}

/// The positions of the words that lie in a matching window of `width` words, in order.
fn covered(words: &[u32], width: usize, matches: impl Fn(&[u32]) -> bool) -> Vec<usize> {
    let mut positions = Vec::new();
    let mut end = 0;
    for (start, window) in words.windows(width).enumerate() {
        if matches(window) {
            positions.extend(start.max(end)..start + width);
            end = start + width;
        }
    }
    positions
}
