//! Interns case-folded words as small integers, in linear time.
//!
//! The word table here and the shingle table in [`super::shingle`] both use [`Table`]: open addressing, with one exact comparison
//! per probe. The hash only selects the position, so results never depend on it.

use std::collections::BTreeMap;

use ultrakv_base::to_usize;
use unicode_normalization::UnicodeNormalization;
use xxhash_rust::xxh3::xxh3_64_with_seed;

use super::work::Work;

/// An open-addressing hash table of ids, whose values are stored elsewhere.
#[derive(Debug)]
pub(crate) struct Table {
    slots: Vec<u32>,
    used: usize,
}

const EMPTY: u32 = u32::MAX;

impl Table {
    /// Creates a table for up to `capacity` items. It never grows, and is at most half full.
    pub(crate) fn with_capacity(capacity: usize) -> Self {
        let slots = capacity.saturating_mul(2).next_power_of_two().max(2);
        Self {
            slots: vec![EMPTY; slots],
            used: 0,
        }
    }

    /// Returns the id of an equal item, or inserts `number` and returns `None`.
    pub(crate) fn find_or_insert(
        &mut self,
        hash: u64,
        number: u32,
        mut is_equal: impl FnMut(u32) -> bool,
        work: &mut Work,
    ) -> Option<u32> {
        let mask = self.slots.len() - 1;
        let mut at = to_usize(hash & 0xffff_ffff) & mask;
        // Half the slots stay empty, so that probing terminates.
        assert!(
            self.used * 2 < self.slots.len() + 1,
            "the table was made for fewer things"
        );
        loop {
            work.add(1);
            let slot = self.slots.get_mut(at)?;
            if *slot == EMPTY {
                *slot = number;
                self.used += 1;
                return None;
            }
            if is_equal(*slot) {
                return Some(*slot);
            }
            at = (at + 1) & mask;
        }
    }
}

/// The distinct folded words of one or two texts, numbered in order of first use.
#[derive(Debug)]
pub(crate) struct Vocabulary {
    words: Vec<Box<str>>,
    table: Table,
    seed: u64,
}

impl Vocabulary {
    /// Creates a vocabulary for at most `words_max` words in total. The seed affects only positions in the table; a secret seed
    /// keeps callers from choosing colliding words.
    pub(crate) fn new(words_max: usize, seed: u64) -> Self {
        Self {
            words: Vec::new(),
            table: Table::with_capacity(words_max),
            seed,
        }
    }

    /// Case-folds and interns a word, and returns its id.
    pub(crate) fn number(&mut self, word: &str, work: &mut Work) -> u32 {
        let folded = fold(word);
        work.add(folded.len());
        let next = u32::try_from(self.words.len()).unwrap_or(EMPTY - 1);
        let hash = xxh3_64_with_seed(folded.as_bytes(), self.seed);
        let words = &self.words;
        let is_equal = |number| at(words, number) == Some(folded.as_str());
        if let Some(known) = self.table.find_or_insert(hash, next, is_equal, work) {
            return known;
        }
        self.words.push(folded.into_boxed_str());
        next
    }

    /// Returns the case-folded word with this id.
    pub(crate) fn word(&self, number: u32) -> &str {
        at(&self.words, number).unwrap_or_default()
    }

    /// Returns `words`, each replaced by the first word of the vocabulary that differs from it at most in accents.
    pub(crate) fn ignoring_accents(&self, words: &[u32], work: &mut Work) -> Vec<u32> {
        let mut first = BTreeMap::new();
        let numbered = (0_u32..).zip(&self.words);
        let merged: Vec<u32> = numbered
            .map(|(number, word)| {
                work.add(word.len());
                *first.entry(unaccented(word)).or_insert(number)
            })
            .collect();
        work.add(words.len());
        let merge = |word: &u32| merged.get(usize::try_from(*word).ok()?).copied();
        words.iter().filter_map(merge).collect()
    }

    /// How many distinct words there are.
    pub(crate) fn len(&self) -> usize {
        self.words.len()
    }
}

fn at(words: &[Box<str>], number: u32) -> Option<&str> {
    let index = usize::try_from(number).ok()?;
    words.get(index).map(AsRef::as_ref)
}

/// Full case folding, composed again: "Straße" and "STRASSE" are one word, "CANCIÓN" and "canción" too.
///
/// # Source
/// The Unicode Standard, section 3.13, default case folding.
pub(crate) fn fold(word: &str) -> String {
    if word.is_ascii() {
        return word.to_ascii_lowercase();
    }
    caseless::default_case_fold_str(word).nfc().collect()
}

/// A text as typed on a plain keyboard: without diacritics and soft hyphens, and with straight apostrophes. The marks of other
/// scripts than Latin, Greek and Cyrillic stay, because they are often vowels.
pub(crate) fn unaccented(text: &str) -> String {
    text.nfd()
        .filter(|letter| !matches!(letter, '\u{300}'..='\u{36f}' | '\u{ad}'))
        .map(|letter| if letter == '’' { '\'' } else { letter })
        .collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn words_that_differ_in_case_or_form_share_an_id() {
        let rows = [
            ("CANCIÓN", "canción"),
            ("Straße", "STRASSE"),
            ("ΌΣΟΣ", "όσος"),
            ("ÑANDÚ", "n\u{303}andu\u{301}"),
            ("Word", "wORD"),
        ];
        let mut work = Work::default();
        for seed in [0, 1, u64::MAX] {
            let mut vocabulary = Vocabulary::new(64, seed);
            for (one, other) in rows {
                let other: String = other.nfc().collect();
                assert_eq!(
                    vocabulary.number(one, &mut work),
                    vocabulary.number(&other, &mut work),
                    "{one}"
                );
            }
            assert_eq!(vocabulary.len(), rows.len());
            assert_eq!(vocabulary.word(1), "strasse");
        }
    }

    #[test]
    fn accents_distinguish_words() {
        let mut vocabulary = Vocabulary::new(8, 0);
        let mut work = Work::default();
        let (si, sí) = (
            vocabulary.number("si", &mut work),
            vocabulary.number("sí", &mut work),
        );
        assert_ne!(si, sí);
    }

    #[test]
    fn a_full_table_still_finds_everything() {
        let mut vocabulary = Vocabulary::new(1000, 7);
        let mut work = Work::default();
        for round in 0..2 {
            for word in 0..1000_u32 {
                assert_eq!(
                    vocabulary.number(&format!("w{word}"), &mut work),
                    word,
                    "{round}"
                );
            }
        }
    }
}
