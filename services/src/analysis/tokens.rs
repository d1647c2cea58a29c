//! Divides a text into words, for every score. A sign or a symbol beside a figure belongs to that figure.

use std::ops::Range;

use unicode_normalization::char::is_combining_mark;

/// Stands in a word for a hyphen between letters, which may come from a line's end.
pub(super) const JOINT: char = '\u{2010}';
/// What a word can have before its figure.
pub(super) const SIGNS: [char; 9] = ['+', '-', '±', '<', '>', '≤', '≥', '≠', '≈'];
/// What a word can have after its figure.
pub(super) const UNITS: [char; 8] = ['%', '‰', '°', '€', '$', '£', '¥', '₹'];
/// How a relation is written before a figure, and its sign. An arrow is none.
const RELATIONS: [(&str, &str); 12] = [
    ("->", ""),
    ("=>", ""),
    ("<=", "≤"),
    (">=", "≥"),
    ("!=", "≠"),
    ("~", "≈"),
    ("≈", "≈"),
    ("≠", "≠"),
    ("≤", "≤"),
    ("≥", "≥"),
    ("<", "<"),
    (">", ">"),
];
/// The words after a figure that stand for a symbol.
const UNIT_WORDS: [(char, &[&str]); 4] = [
    ('%', &["percent", "per cent", "por ciento"]),
    ('€', &["eur"]),
    ('$', &["usd", "dollar", "dolar", "dólar"]),
    ('£', &["gbp", "pound", "libra"]),
];

pub(super) struct Token {
    /// The word. A figure has its relation and sign before it, and its unit after it, wherever they were written. It is empty
    /// for a sign alone.
    pub(super) word: String,
    /// The word with only a `+` or `-` that touches its figure. Stored indexes hold hashes of these, so they must not change.
    pub(super) indexed: String,
    pub(super) begins_sentence: bool,
    /// Where it stands among the text's characters.
    place: Range<usize>,
}

/// Finds the words of a text, in linear time.
pub(super) fn of(text: &str) -> Vec<Token> {
    let plain = |letter| match letter {
        '−' | '–' => '-',
        '\u{a0}' | '\u{202f}' | '\u{2009}' => ' ',
        other => other,
    };
    let letters = Vec::from_iter(text.chars().map(plain));
    let mut tokens = divide(&letters);
    let mut gap_start = 0;
    let mut follows_figure = false;
    for token in &mut tokens {
        let digits = token.indexed.trim_start_matches(['+', '-']);
        if digits.is_empty() {
            // The sign of `-€ 5` goes to the figure that follows.
            token.word.clear();
            continue;
        }
        let is_figure = digits.starts_with(|it: char| it.is_ascii_digit());
        let mut end = token.place.end;
        if is_figure {
            let start = token.place.end - from_first_digit(&letters, token.place.clone());
            let before = String::from_iter(letters.get(gap_start..start).unwrap_or_default());
            let after = String::from_iter(letters.iter().skip(end).take(12));
            let context = (gap_start == 0, follows_figure);
            let (word, taken) = figure(&before, &token.indexed, &after, context);
            token.word = word;
            end += taken;
        }
        gap_start = end;
        follows_figure = is_figure;
    }
    tokens
}

/// The characters of a figure from its first digit on.
fn from_first_digit(letters: &[char], place: Range<usize>) -> usize {
    let own = letters.get(place).unwrap_or_default().iter();
    own.skip_while(|it| !it.is_ascii_digit()).count()
}

fn divide(letters: &[char]) -> Vec<Token> {
    let mut tokens = Vec::new();
    let mut word = String::new();
    let mut start = 0;
    let mut begins_sentence = false;
    let at = |index: Option<usize>| index.and_then(|it| letters.get(it)).copied().unwrap_or(' ');
    for (index, &letter) in letters.iter().chain([&' ']).enumerate() {
        let previous = at(index.checked_sub(1));
        let next = at(Some(index + 1));
        let is_between_letters = previous.is_alphabetic() && next.is_alphabetic();
        let belongs = match letter {
            '-' | JOINT if is_between_letters => {
                word.extend((!word.is_empty()).then_some(JOINT));
                continue;
            }
            '\'' => is_between_letters,
            '+' | '-' if word.is_empty() && previous != '%' => {
                next.is_ascii_digit() || "$€£".contains(next)
            }
            '+' | '#' => word.starts_with(char::is_alphabetic) && !next.is_alphabetic(),
            '$' | '€' | '£' if matches!(&*word, "+" | "-") => continue,
            '.' | ',' => previous.is_ascii_digit() && next.is_ascii_digit(),
            _ => !is_word_alone(letter) && (letter.is_alphanumeric() || is_combining_mark(letter)),
        };
        if belongs {
            word.push(letter);
            continue;
        }
        let ended = (std::mem::take(&mut word), start..index);
        let alone = is_word_alone(letter).then(|| (letter.to_string(), index..index + 1));
        for (word, place) in std::iter::once(ended).chain(alone) {
            let indexed = word.replace(JOINT, "");
            if !indexed.is_empty() {
                tokens.push(Token {
                    word,
                    indexed,
                    begins_sentence: std::mem::take(&mut begins_sentence),
                    place,
                });
            }
        }
        begins_sentence |= matches!(letter, '.' | ';' | '!' | '?');
        start = index + 1;
    }
    tokens
}

/// The word of a figure, and how many of the characters after it are its own. `before` is what follows the word before.
fn figure(
    before: &str,
    indexed: &str,
    after: &str,
    (is_first, follows_figure): (bool, bool),
) -> (String, usize) {
    let digits = indexed.trim_start_matches(['+', '-']);
    let (mut unit, mut taken) = unit_after(after);
    let mut rest = before.trim_end_matches(' ');
    let mut sign = "";
    let has_cents = digits
        .rsplit_once(['.', ','])
        .is_some_and(|(_, it)| it.len() == 2);
    // Accounting programs write a negative amount in brackets.
    if has_cents
        && unit != Some('%')
        && after.chars().nth(taken) == Some(')')
        && rest.trim_end_matches(UNITS).ends_with('(')
    {
        rest = rest.trim_suffix('(');
        sign = "-";
    }
    // The currency and the sign come in either order.
    for _ in 0..2 {
        if let Some(symbol) = rest.chars().next_back().filter(|it| UNITS.contains(it)) {
            unit = unit.or(Some(symbol));
            rest = rest.trim_end_matches(symbol).trim_end_matches(' ');
        } else if let Some(found) = ["+/-", "±", "+", "-"]
            .iter()
            .find(|it| rest.ends_with(**it))
        {
            sign = if *found == "+/-" { "±" } else { found };
            rest = rest.trim_suffix(found).trim_end_matches(' ');
        }
    }
    let is_spaced = before.ends_with(' ');
    let is_bullet =
        is_spaced && unit != Some('%') && (rest.ends_with('\n') || is_first && rest.is_empty());
    // As in `3-5`, `3 - 5` and `A-5`.
    let is_hyphen =
        before == "-" && digits == indexed || follows_figure && is_spaced && rest.is_empty();
    if sign == "-" && (is_bullet || is_hyphen) {
        sign = "";
    }
    let mut beyond = after.chars().skip(taken);
    if digits.contains(['.', ','])
        && beyond.next() == Some('-')
        && beyond.next().is_none_or(|it| " \n.,".contains(it))
    {
        // Accounting programs write the sign last.
        sign = "-";
        taken += 1;
    }
    let relation = RELATIONS.iter().find(|(it, _)| rest.ends_with(it));
    let mut word = [relation.map_or("", |(_, it)| it), sign, digits].concat();
    word.extend(unit);
    (word, taken)
}

/// The unit that follows a figure, and the characters up to its end if it is a symbol.
fn unit_after(after: &str) -> (Option<char>, usize) {
    let rest = after.trim_prefix(' ');
    let is_spaced = rest.len() < after.len();
    let mut letters = rest.chars();
    if let Some(symbol) = letters.next().filter(|it| UNITS.contains(it)) {
        // In `3 $5` it belongs to the next figure.
        return if is_spaced && letters.next().is_some_and(|it| it.is_ascii_digit()) {
            (None, 0)
        } else {
            (Some(symbol), usize::from(is_spaced) + 1)
        };
    }
    let rest = rest.to_lowercase();
    let mut units = UNIT_WORDS.iter();
    let named = units.find(|(_, words)| words.iter().any(|it| rest.starts_with(it)));
    (named.map(|(symbol, _)| *symbol), 0)
}

/// Whether a character counts as a word: those of scripts without spaces, and pictographs.
const fn is_word_alone(letter: char) -> bool {
    matches!(letter,
        '\u{e00}'..='\u{eff}' | '\u{2600}'..='\u{27bf}' | '\u{3040}'..='\u{30ff}' | '\u{3400}'..='\u{9fff}' | '\u{1f300}'..='\u{1faff}'
        | '\u{20000}'..='\u{323af}')
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_figure_has_its_signs_however_they_are_written() {
        for (text, expected) in [
            (
                "by + 5 %, by −5%, by 5 percent",
                "by +5% by -5% by 5% percent",
            ),
            ("is >= $5, is ≤ -€ 5, is € -5", "is ≥5$ is ≤-5€ is -5€"),
            ("due 1.234,50- or +/- 3°", "due -1.234,50 or ±3°"),
            (
                "3-5, 3 - 5, A-5, 5%-7%, 2027-03-15",
                "3 5 3 5 A 5 5% 7% 2027 03 15",
            ),
            ("- 5 desks\n- 3 $4 pens -> 7", "5 desks 3 4$ pens 7"),
            ("- 5 % in C++", "-5% in C++"),
            (
                "$(1,234.50), (2.50 €), (3) or -\u{a0}4",
                "-1,234.50$ -2.50€ 3 or -4",
            ),
            ("师-C++", "师 C++"),
        ] {
            let words = Vec::from_iter(
                of(text)
                    .into_iter()
                    .map(|it| it.word)
                    .filter(|it| !it.is_empty()),
            );
            assert_eq!(words.join(" "), expected);
        }
    }
}
