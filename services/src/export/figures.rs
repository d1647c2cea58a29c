//! Compares the figures of two texts, so that none changes or vanishes unnoticed between a source and its document.
//!
//! A figure is a number with the marks in it, such as `1.200,50`, `15/03/2027` or `2*150`, or a blank to fill in. This file does not
//! know Markdown, so it does not share the parser's mistakes.

use std::collections::BTreeMap;

/// The marks that join two digits into one figure.
const MARKS: [char; 10] = ['.', ',', '\'', '’', '/', ':', '-', '+', '*', '~'];
/// The shortest blank. Fewer underscores may be emphasis, and so may these beside a word.
const BLANK: &str = "___";
const CURRENCIES: &str = "$ € £ ¥ ₹ ₡ ₲ ₽ ₺ ₩ ₪ US$ U$S U$D MX$ AR$ COL$ RD$ R$ C$ S/ S/. Bs Bs. Fr. Kč kr zł ARS AUD BOB BRL CAD CHF CLP \
    CNY COP CRC CZK DKK DOP EUR GBP GTQ HUF INR JPY MXN NOK PEN PLN PYG RUB SEK USD UYU Euro euros pesos dólares dollars M.N. M/CTE";

/// Whether a text is a currency, or empty.
pub(super) fn may_be_currency(unit: &str) -> bool {
    let mut known = CURRENCIES.split(' ');
    unit.is_empty() || known.any(|it| it.eq_ignore_ascii_case(unit))
}

/// The figures of a source, in their order.
pub(super) fn of(text: &str) -> Vec<String> {
    read(text, true)
}

/// The figures of a text without markup, which has no quotations.
pub(super) fn of_shown(text: &str) -> Vec<String> {
    read(text, false)
}

fn read(text: &str, has_quotations: bool) -> Vec<String> {
    let mut figures = Vec::new();
    let mut was_quoted = false;
    // Such a line is a rule.
    for line in text.lines().filter(|line| line.trim() != BLANK) {
        let mut own = Vec::new();
        add_line(line, was_quoted, &mut own);
        // One asterisk between figures may end an emphasis, as in `*Q1* 2027`.
        if let [only] =
            Vec::from_iter(own.iter_mut().filter(|it| it.starts_with('*'))).as_mut_slice()
        {
            only.remove(0);
        }
        figures.append(&mut own);
        was_quoted = has_quotations && line.trim_start().starts_with('>');
    }
    figures
}

fn add_line(line: &str, was_quoted: bool, figures: &mut Vec<String>) {
    let mut rest = line;
    while let Some(start) = rest.find(|it: char| it.is_numeric() || it == '_') {
        let is_first = rest.len() == line.len();
        let (gap, from_start) = rest.split_at(start);
        let (figure, after) = from_start.split_at(figure_bytes(from_start));
        rest = after;
        if figure.starts_with('_') {
            let touches_word =
                gap.ends_with(char::is_alphabetic) || after.starts_with(char::is_alphabetic);
            if figure.len() > BLANK.len() || figure == BLANK && !touches_word {
                figures.push(BLANK.to_owned());
            }
            continue;
        }
        // Only these two signs are also markup where they stand before a number.
        let is_limit = || {
            line.trim_start()
                .strip_prefix('>')
                .is_some_and(begins_with_limit)
        };
        let sign = match gap.trim() {
            "*" if !is_first => "*",
            _ if is_first && !was_quoted && is_limit() => ">",
            _ => "",
        };
        figures.push(format!("{sign}{figure}"));
    }
}

/// Whether what follows a `>` makes that a comparison: a number, with at most a currency or a minus, that is not an item's.
pub(super) fn begins_with_limit(text: &str) -> bool {
    let text = text.trim_start_matches(' ');
    let Some((start, _)) = text.char_indices().take(12).find(|(_, it)| it.is_numeric()) else {
        return false;
    };
    let (unit, number) = text.split_at(start);
    let after = &number[figure_bytes(number)..];
    let is_item = unit.starts_with("- ") || after.starts_with(". ") || after.starts_with(") ");
    may_be_currency(unit.trim_matches([' ', '-', '−'])) && !is_item
}

/// The length of the number or the run of underscores with which a text begins.
fn figure_bytes(text: &str) -> usize {
    if text.starts_with('_') {
        return text.len() - text.trim_start_matches('_').len();
    }
    let mut rest = text.trim_start_matches(char::is_numeric);
    while let Some(next) = rest.strip_prefix(MARKS)
        && next.starts_with(char::is_numeric)
    {
        rest = next.trim_start_matches(char::is_numeric);
    }
    text.len() - rest.len()
}

/// The figures of `written` that `shown` lacks. A figure that markup had divided, such as `**9**-**17**`, is found by its parts.
pub(super) fn missing(written: &[String], shown: &[String]) -> Vec<String> {
    let mut whole = Counts::default();
    for figure in shown {
        whole.add(figure, 1);
    }
    let unmatched = Vec::from_iter(written.iter().filter(|figure| !whole.take(figure)));
    let mut spare = Counts::default();
    for (figure, count) in whole.0 {
        for part in parts(figure) {
            spare.add(part, count);
        }
    }
    let lacks_part = |figure: &&String| !parts(figure).all(|part| spare.take(part));
    unmatched.into_iter().filter(lacks_part).cloned().collect()
}

/// The sign before a figure, and its runs of digits.
fn parts(figure: &str) -> impl Iterator<Item = &str> {
    let number = figure.trim_start_matches(['*', '>']);
    let sign = &figure[..figure.len() - number.len()];
    let parts = std::iter::once(sign).chain(number.split(MARKS));
    parts.filter(|part| !part.is_empty())
}

/// A multiset of texts.
#[derive(Default)]
struct Counts<'a>(BTreeMap<&'a str, usize>);

impl<'a> Counts<'a> {
    fn add(&mut self, text: &'a str, count: usize) {
        *self.0.entry(text).or_default() += count;
    }

    /// Removes one occurrence, and returns whether there was one.
    fn take(&mut self, text: &str) -> bool {
        match self.0.get_mut(text) {
            Some(count) if *count > 0 => {
                *count -= 1;
                true
            }
            _ => false,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_figure_that_changed_or_vanished_is_named() {
        let rows: [(&str, &str, &[&str]); _] = [
            (
                "2*150 + 3*200 = 900",
                "2150 + 3200 = 900",
                &["2*150", "3*200"],
            ),
            ("2 *150 + 3* 200", "2 150 + 3 200", &["*150", "*200"]),
            ("3. a\n7. b\n12. c", "3. a\n4. b\n5. c", &["7", "12"]),
            ("Fecha: ___/___/___", "Fecha: //___", &["___", "___"]),
            ("> 1.000 €: 5 %", "1.000 €: 5 %", &[">1.000"]),
            ("007. Bond", "7. Bond", &["007"]),
            ("1.200,50 y 1.200,50", "1.200,50", &["1.200,50"]),
            ("**9:00**-**17:00**, 10<b>-20</b>", "9:00-17:00, 10-20", &[]),
            (
                "* 3 mesas\n* 4 sillas\n___\n__5__",
                "3 mesas\n4 sillas\n5",
                &[],
            ),
            ("> 1. Uno\n> 90 % más", "1. Uno\n90 % más", &[]),
        ];
        for (written, shown, expected) in rows {
            assert_eq!(missing(&of(written), &of(shown)), expected, "{written}");
        }
    }
}
