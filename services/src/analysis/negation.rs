//! Finds a negation that one of two texts has and the other lacks: a word such as `sin`, or a prefix as in `invalid`.
//!
//! Words are without case and accents. Negations are counted, so `not valid` and `invalid` do not conflict.

use std::collections::{BTreeMap, BTreeSet};

use super::wording::Wording;

const NEGATIONS: &str = "not no non never cannot none neither nobody nothing nowhere without except excluding unless \
    dont doesnt didnt isnt arent wasnt werent cant wont hasnt havent shouldnt wouldnt couldnt mustnt \
    lacks sin excepto salvo carece carecen nao sem pas sans nicht kein keine ohne 不";
/// Words that negate by themselves, but only repeat a negation that comes shortly before them, as in `no tiene ninguna`.
const CONCORDANT: &str =
    "nor ni nunca jamas jamais tampoco nada nadie ningun ninguno ninguna ningunos ningunas";
/// The words after a negation that it applies to.
const SCOPE_WORDS: usize = 6;
/// Words that begin a clause, which an earlier negation does not reach.
const CONJUNCTIONS: [&str; 2] = ["and", "y"];
/// Words after which a text affirms again.
const AFFIRMING: [&str; 5] = ["with", "but", "con", "pero", "sino"];
/// The beginnings of a word and of its opposite.
const PREFIXES: [(&str, &str); 11] = [
    ("", "un"),
    ("", "non"),
    ("", "dis"),
    ("", "des"),
    ("", "in"),
    ("", "im"),
    ("l", "il"),
    ("l", "ill"),
    ("r", "irr"),
    ("inclu", "exclu"),
    ("en", "dis"),
];
/// The shortest word that a prefix negates. It keeps `to` and `into` apart.
const STEM_BYTES_MIN: usize = 4;

/// The negations of one text.
#[derive(Default)]
struct Negations<'a> {
    /// Each negation, with the word that follows it.
    found: Vec<(&'a str, &'a str)>,
    /// The words that a negation applies to.
    scope: BTreeSet<&'a str>,
    /// For the other words of each clause, the negations in it.
    clauses: BTreeMap<Vec<&'a str>, Vec<&'a str>>,
}

impl<'a> Negations<'a> {
    fn of(text: &'a Wording) -> Self {
        let plain = BTreeSet::from_iter(NEGATIONS.split_whitespace());
        let concordant = BTreeSet::from_iter(CONCORDANT.split_whitespace());
        let mut negations = Self::default();
        for clause in clauses(text) {
            negations.add_clause(clause, &plain, &concordant);
        }
        negations
    }

    fn add_clause(
        &mut self,
        words: &'a [String],
        plain: &BTreeSet<&str>,
        concordant: &BTreeSet<&str>,
    ) {
        let mut scope_end = 0;
        let mut is_affirmed = false;
        let mut own = Vec::new();
        let mut others = Vec::new();
        for (index, word) in words.iter().map(String::as_str).enumerate() {
            let is_in_scope = index < scope_end;
            // `a salvo` means "safe".
            let is_idiom = word == "salvo" && others.last() == Some(&"a");
            let is_plain = word.ends_with("n't") || plain.contains(word) && !is_idiom;
            let is_concordant = concordant.contains(word);
            if is_plain || is_concordant && !is_in_scope {
                let next = words.get(index + 1).map_or("", String::as_str);
                self.found.push((word, next));
                own.push(word);
            }
            if is_plain || is_concordant {
                scope_end = index + 1 + SCOPE_WORDS;
                is_affirmed = false;
                continue;
            }
            others.push(word);
            if AFFIRMING.contains(&word) {
                is_affirmed = true;
            } else if is_in_scope && !is_affirmed {
                self.scope.insert(word);
            }
        }
        self.clauses.entry(others).or_default().extend(own);
    }

    /// A negation of a clause that the other text has without one.
    fn negated_clause(&self, other: &Self) -> Option<&'a str> {
        self.clauses.iter().find_map(|(words, own)| {
            let is_affirmed = other.clauses.get(words)?.is_empty();
            own.first().copied().filter(|_| is_affirmed)
        })
    }

    /// A negation of a word that the other text affirms.
    fn unmatched(&self, other: &Self, other_words: &[String]) -> Option<&'a str> {
        let mut affirmed = BTreeSet::from_iter(other_words.iter().map(String::as_str));
        affirmed.retain(|word| !other.scope.contains(word));
        let found = self.found.iter().find(|(_, next)| affirmed.contains(next));
        found.map(|(word, _)| *word)
    }
}

/// The words of each sentence, divided at conjunctions.
fn clauses(text: &Wording) -> Vec<&[String]> {
    let mut clauses = Vec::new();
    let mut start = 0;
    for &end in text.sentence_starts.iter().chain([&text.words.len()]) {
        let sentence = text.words.get(start..end).unwrap_or_default();
        clauses.extend(sentence.split(|word| CONJUNCTIONS.contains(&word.as_str())));
        start = end;
    }
    clauses
}

/// The word in either text by which their negations differ; a missing one is empty. `surplus` says how much more often the first text
/// has each word.
pub(super) fn conflict(
    texts: [&Wording; 2],
    surplus: &BTreeMap<&str, isize>,
) -> Option<[String; 2]> {
    let [one, other] = texts.map(Negations::of);
    let [in_one, in_other] = [1, -1].map(|sign| opposites(surplus, sign));
    let pair = match (one.found.len() + in_one.len()).cmp(&(other.found.len() + in_other.len())) {
        std::cmp::Ordering::Greater => excess(&one, &other, &in_one)?,
        std::cmp::Ordering::Less => {
            let [negation, counterpart] = excess(&other, &one, &in_other)?;
            [counterpart, negation]
        }
        // As many negations may apply to other words: `con garantía y sin envío`, `sin garantía y con envío`.
        std::cmp::Ordering::Equal => {
            let [first, second] = texts;
            let in_one = one.unmatched(&other, &second.words);
            let in_other = other.unmatched(&one, &first.words);
            [
                in_one.or_else(|| one.negated_clause(&other))?,
                in_other.or_else(|| other.negated_clause(&one))?,
            ]
        }
    };
    Some(pair.map(str::to_owned))
}

/// Names a negation of the text that has more of them, and what the other text has in its place.
fn excess<'a>(
    more: &Negations<'a>,
    fewer: &Negations<'_>,
    opposites: &[[&'a str; 2]],
) -> Option<[&'a str; 2]> {
    let mut counts = BTreeMap::<&str, isize>::new();
    for (negations, step) in [(&more.found, 1), (&fewer.found, -1)] {
        for (word, _) in negations {
            *counts.entry(word).or_default() += step;
        }
    }
    let extra = more
        .found
        .iter()
        .find(|(word, _)| counts.get(word) > Some(&0));
    opposites
        .first()
        .copied()
        .or(extra.map(|(word, _)| [*word, ""]))
}

/// Each word that one text has with a negating prefix and the other without. The first has the surplus of this sign.
fn opposites<'a>(surplus: &BTreeMap<&'a str, isize>, sign: isize) -> Vec<[&'a str; 2]> {
    let mut pairs = Vec::new();
    for (&word, _) in surplus.iter().filter(|(_, count)| count.signum() == sign) {
        let affirmed = PREFIXES.iter().find_map(|(plain, negating)| {
            let stem = [*plain, word.strip_prefix(negating)?].concat();
            let (&stem, count) = surplus.get_key_value(stem.as_str())?;
            (count.signum() != sign && stem.len() >= STEM_BYTES_MIN).then_some(stem)
        });
        pairs.extend(affirmed.map(|stem| [word, stem]));
    }
    pairs
}

#[cfg(test)]
mod tests {
    use crate::analysis::wording::Wording;

    #[test]
    fn the_usual_negations_conflict_and_their_paraphrases_do_not() {
        let rows = "\
            se vende con garantía | se vende sin garantía | /sin
            sold without a warranty | sold with a warranty | without/
            hay alguna multa | hay ninguna multa | /ninguna
            alguien firma | nadie firma | /nadie
            either party may leave | neither party may leave | /neither
            it is refundable | it is non-refundable | refundable/nonrefundable
            el contrato es inválido | el contrato es válido | invalido/valido
            IVA incluido | IVA excluido | incluido/excluido
            no se vende con garantía | no se vende sin garantía | /sin
            con garantía y sin envío | sin garantía y con envío | sin/sin
            No hay envío. Siempre abrimos | No hay envío. Nunca abrimos | /nunca
            va con garantía y no incluye envío | va sin garantía y incluye envío | no/sin
            he is not liable and she is liable | he is liable and she is not liable | not/not
            tiene garantía | carece de garantía | /carece
            a salvo de todo | protegido de todo |
            no tiene garantía | no tiene ninguna garantía |
            no viene nunca | nunca viene |
            sin garantía ni envío | sin garantía o envío |
            it is not valid | it is invalid |
            we cannot pay | we can't pay |
            with no warranty | without a warranty |
            go to the shop | go into the shop |";
        for row in rows.lines() {
            let cells = Vec::from_iter(row.split('|').map(str::trim));
            let [one, other] = [cells[0], cells[1]].map(Wording::of);
            let found = one.compare(&other);
            let conflicts = Vec::from_iter(found.conflicts.iter().map(|pair| pair.join("/")));
            assert_eq!(conflicts.join(" "), cells[2], "{row}");
            assert_eq!(found.score, other.compare(&one).score, "{row}");
        }
    }
}
