//! Decides what a cell means that has two readings, such as `1.200` or `03/04/2027`.
//!
//! Texts with only one reading are *evidence*. That of the cell's column decides first, then the caller's locale, then the evidence of the
//! whole document. If the locale and the document contradict each other, or nothing decides, the cell is ambiguous.

use std::collections::BTreeSet;

use super::date;
use super::number::{Amount, Kind, Number};
use crate::export::block::{Block, plain, walk};
use crate::export::document::Document;
use crate::export::locale::{self, DateOrder};

const MARKS: [char; 2] = ['.', ','];
const ORDERS: [DateOrder; 2] = [DateOrder::DayFirst, DateOrder::MonthFirst];

pub(super) enum Reading {
    Value(Number),
    Ambiguous,
    Text,
}

/// The decimal marks and the orders of dates that some texts use.
#[derive(Default)]
pub(super) struct Evidence {
    /// Each with the kind of number that it was seen in; `None` for a number with several marks, which speaks for all kinds.
    marks: BTreeSet<(Option<Kind>, char)>,
    orders: BTreeSet<DateOrder>,
}

impl Evidence {
    /// Adds a cell of a column.
    pub(super) fn add(&mut self, text: &str) {
        if let Some(amount) = Amount::of(text)
            && let Some(mark) = only_choice(MARKS, |mark| amount.read(mark))
        {
            let kind = (amount.digits.matches(MARKS).count() == 1).then(|| amount.kind());
            self.marks.insert((kind, mark));
        }
        let whole = date::with_century(text).filter(|_| date::lacks_century(text));
        self.orders.extend(only_choice(ORDERS, |order| {
            date::read(whole.as_deref().unwrap_or(text), order)
        }));
    }

    /// The decimal marks of one kind of number. People write `3.5 %` beside `45.000 €`.
    fn marks_of(&self, kind: Kind) -> BTreeSet<char> {
        let own = self
            .marks
            .iter()
            .filter(|(its, _)| its.is_none_or(|its| its == kind));
        own.map(|(_, mark)| *mark).collect()
    }

    /// Adds a cell or a paragraph from anywhere in the document. There, a bare `2.1` may be the number of a clause, and `1,2` a list.
    fn add_prose(&mut self, text: &str) {
        const PUNCTUATION: [char; 6] = ['(', ')', '.', ',', ';', ':'];
        let words = Vec::from_iter(text.split_whitespace().chain([""]));
        for pair in words.windows(2) {
            let word = pair.first().map_or("", |it| it.trim_matches(PUNCTUATION));
            let has_several_marks = word.matches(['.', ',', '/', '-']).count() > 1;
            if has_several_marks || has_unit(word) {
                self.add(word);
            }
            let has_one_number = !pair
                .iter()
                .all(|word| word.contains(|it: char| it.is_ascii_digit()));
            let pair = pair.join(" ");
            let pair = pair.trim_matches(PUNCTUATION);
            if has_one_number && has_unit(pair) {
                self.add(pair);
            }
        }
    }
}

fn has_unit(text: &str) -> bool {
    Amount::of(text).is_some_and(|it| it.has_unit())
}

/// The choice with which a text can be read, if there is only one.
fn only_choice<T: Copy>([one, other]: [T; 2], read: impl Fn(T) -> Option<Number>) -> Option<T> {
    read(one).map(|_| one).xor(read(other).map(|_| other))
}

/// What is known of how a document writes numbers and dates.
pub(super) struct Notation<'a> {
    given: &'a str,
    preferred: &'a str,
    evidence: Evidence,
}

impl<'a> Notation<'a> {
    pub(super) fn of(document: &'a Document) -> Self {
        let mut evidence = Evidence::default();
        for section in &document.sections {
            walk(&section.blocks, &mut |block| match block {
                Block::Heading { spans, .. } | Block::Paragraph { spans } => {
                    evidence.add_prose(&plain(spans))
                }
                Block::Table(table) => table
                    .rows
                    .iter()
                    .flatten()
                    .for_each(|cell| evidence.add_prose(&plain(cell))),
                _ => {}
            });
        }
        Self {
            given: document.locale.given.as_deref().unwrap_or_default(),
            preferred: document.locale.preferred.as_deref().unwrap_or_default(),
            evidence,
        }
    }

    pub(super) fn read(&self, text: &str, column: &Evidence) -> Reading {
        if date::lacks_century(text) {
            let whole = date::with_century(text).zip(locale::date_order(self.given));
            let date = whole.and_then(|(text, order)| {
                date::read(&text, order).filter(|_| self.date_order(column) == Some(order))
            });
            return date.map_or(Reading::Ambiguous, Reading::Value);
        }
        let as_date = resolve(
            ORDERS,
            |order| date::read(text, order),
            || self.date_order(column),
        );
        match (as_date, Amount::of(text)) {
            (Reading::Text, Some(amount)) => resolve(
                MARKS,
                |mark| amount.read(mark),
                || self.decimal_mark(&amount, column),
            ),
            // A credit is positive on a bank's statement, and negative on an invoice.
            (Reading::Text, None) if has_side(text) => Reading::Ambiguous,
            (reading, _) => reading,
        }
    }

    fn date_order(&self, column: &Evidence) -> Option<DateOrder> {
        // Many browsers send `en-US` wherever they are.
        let preferred = locale::date_order(self.preferred)
            .filter(|it| *it == DateOrder::DayFirst && self.given.is_empty());
        choose(
            &column.orders,
            locale::date_order(self.given),
            &self.evidence.orders,
            preferred,
        )
    }

    fn decimal_mark(&self, amount: &Amount<'_>, column: &Evidence) -> Option<char> {
        let given = locale::decimal_mark(self.given);
        let preferred = locale::decimal_mark(self.preferred);
        let in_column = column.marks_of(amount.kind());
        let in_document = self.evidence.marks_of(amount.kind());
        let mark = choose(
            &in_column,
            given,
            &in_document,
            self.hinted_mark(amount, preferred),
        )?;
        let Some((whole, fraction)) = amount.digits.split_once(mark) else {
            return Some(mark);
        };
        // Three decimals are rare. In money or with two zeros, they are more often thousands in another notation.
        let is_money = amount.kind() == Kind::Money;
        let is_round = fraction.ends_with("00");
        let is_supported = match given {
            Some(_) if is_money => {
                in_column.contains(&mark)
                    || self.given.contains(['-', '_']) && !(is_round && whole.len() > 1)
            }
            Some(_) => true,
            None => {
                !is_round && (in_column.contains(&mark) || in_document.contains(&mark) && !is_money)
            }
        };
        let is_disputed = in_document
            .into_iter()
            .chain(given.or(preferred))
            .any(|it| it != mark);
        (is_supported && !is_disputed).then_some(mark)
    }

    /// The decimal mark on which all weaker signs agree: other kinds of numbers, and the caller's preferences.
    fn hinted_mark(&self, amount: &Amount<'_>, preferred: Option<char>) -> Option<char> {
        let is_of_spain = self.given.eq_ignore_ascii_case("es") && amount.is_euros();
        let seen = self.evidence.marks.iter();
        // A percentage with a point is common in every country.
        let seen = seen
            .filter(|it| **it != (Some(Kind::Percentage), '.'))
            .map(|(_, mark)| *mark);
        only(
            &seen
                .chain(preferred)
                .chain(is_of_spain.then_some(','))
                .collect(),
        )
    }
}

fn only<T: Copy + Ord>(choices: &BTreeSet<T>) -> Option<T> {
    choices.first().copied().filter(|_| choices.len() == 1)
}

/// Reads a text in both ways, and asks `decide` if they differ.
fn resolve<T: Copy>(
    choices: [T; 2],
    read: impl Fn(T) -> Option<Number>,
    decide: impl FnOnce() -> Option<T>,
) -> Reading {
    match choices.map(&read) {
        [Some(one), Some(other)] if one.value != other.value => decide()
            .and_then(read)
            .map_or(Reading::Ambiguous, Reading::Value),
        [one, other] => one.or(other).map_or(Reading::Text, Reading::Value),
    }
}

fn choose<T: Copy + Ord>(
    column: &BTreeSet<T>,
    given: Option<T>,
    document: &BTreeSet<T>,
    preferred: Option<T>,
) -> Option<T> {
    match given {
        _ if !column.is_empty() => only(column),
        _ if document.is_empty() => given.or(preferred),
        Some(given) => document.contains(&given).then_some(given),
        None => only(document),
    }
}

/// Whether a text is an amount with `CR` or `DR` in place of a sign.
fn has_side(text: &str) -> bool {
    let mut sides = ["CR", "DR", "Cr", "Dr"].into_iter();
    let amount = sides.find_map(|side| text.strip_suffix(side));
    amount.is_some_and(|it| Amount::of(it.trim_end()).is_some())
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::export::{Locale, SectionSource, Source};

    /// The value of the first of a column's cells, or `?`. A locale after `~` is only preferred.
    fn first_value(locale: &str, prose: &str, cells: &[&str]) -> String {
        let content = format!("Este es el presupuesto de la empresa. {prose}");
        let sections = vec![SectionSource {
            heading: String::new(),
            content,
        }];
        let source = Source {
            title: "Plan".to_owned(),
            sections,
            ..Source::default()
        };
        let (given, preferred) = locale.split_once('~').unwrap_or((locale, ""));
        let locale = Locale {
            given: Some(given.to_owned()),
            preferred: Some(preferred.to_owned()),
        };
        let document = Document::read(&source).unwrap().with_locale(locale);
        let mut column = Evidence::default();
        cells.iter().for_each(|cell| column.add(cell));
        match Notation::of(&document).read(cells[0], &column) {
            Reading::Value(number) => number.value,
            Reading::Ambiguous => "?".to_owned(),
            Reading::Text => "text".to_owned(),
        }
    }

    #[test]
    fn only_evidence_or_the_callers_locale_decides() {
        let rows: [(&str, &str, &[&str], &str); _] = [
            ("", "", &["$180,000", "$800"], "?"),
            ("es", "", &["$180,000"], "?"),
            ("es-419", "", &["$180,000"], "?"),
            ("es-MX", "", &["$180,000"], "180000"),
            ("~es-MX", "", &["$180,000"], "180000"),
            ("~es-ES", "", &["$180,000"], "?"),
            ("~en-US", "", &["1,250"], "?"),
            ("es", "", &["1.200 €"], "1200"),
            ("es-ES", "", &["1,459 €"], "1.459"),
            ("", "", &["1,459 €", "0,989 €"], "1.459"),
            ("", "Son $1,275,000.", &["$180,000"], "180000"),
            ("", "Son 12,50 €.", &["45.000"], "45000"),
            ("", "Véase 2.1.", &["1.250"], "?"),
            ("", "Sube un 3.5 %.", &["45.000 €"], "?"),
            ("es-ES", "Son $1,275,000.", &["$180,000"], "?"),
            ("es-ES", "", &["$180,000", "$1,275,000"], "180000"),
            ("", "", &["1.250", "2.5", "2,5"], "?"),
            ("", "", &["$1'250.000"], "?"),
            ("", "", &["2027-04-03"], "46480"),
            ("", "", &["3 de abril de 2027"], "46480"),
            ("", "", &["Apr 3, 2027"], "46480"),
            ("", "", &["03/04/2027"], "?"),
            ("en", "", &["03/04/2027"], "?"),
            ("en-US", "", &["4/3/2027"], "46480"),
            ("de-DE", "", &["03.04.2027"], "46480"),
            ("", "Hasta el 25/04/2027.", &["03/04/2027"], "46480"),
            ("es-ES", "", &["03/04/27"], "46480"),
            ("es-ES", "", &["03/04/27", "04/25/27"], "?"),
            ("es-ES", "", &["03/04/65"], "?"),
            ("", "", &["25/04/27"], "?"),
            ("", "", &["April 3rd, 2027"], "46480"),
            ("", "", &["45.250 €", "3.5 %"], "?"),
            ("", "Fase 2: 150.000€, un 3.5 % más.", &["1.250"], "?"),
            (
                "es-ES",
                "Fase 2: 150.000€, un 3.5 % más.",
                &["45.000 €"],
                "45000",
            ),
            ("es-ES", "", &["1,459 €", "3.5 %"], "1.459"),
            ("", "Sube un 3.5 %.", &["1,459 €"], "?"),
            ("es-AR", "Punto 2.1: $ 500 ; 3.5 %", &["$ 45.000"], "45000"),
            ("es-CO", "", &["$180,000"], "?"),
            ("en", "", &["45.250 €"], "?"),
            ("es-ES", "", &["30/02/2027"], "text"),
        ];
        for (locale, prose, cells, expected) in rows {
            assert_eq!(
                first_value(locale, prose, cells),
                expected,
                "{locale} {prose} {cells:?}"
            );
        }
    }
}
