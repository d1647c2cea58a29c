//! Tells the identifiers in a table from its amounts: numbers of telephones, accounts, articles and clauses. They stay text.
//!
//! The values of a column decide, and a heading only where they cannot. In doubt a cell stays text, which shows it as it was written.

use std::collections::BTreeSet;

use super::date;
use super::number::{Amount, SPACES};
use crate::export::block::{Table, plain};
use crate::export::locale::DateOrder;

/// A telephone number has this many digits. An amount of that size has a currency, is round, or has smaller ones beside it.
const LONG_DIGITS_MIN: usize = 9;
/// People group the digits of an amount of a million or more.
const MILLION_DIGITS: usize = 7;
/// A shorter whole number has no groups, so a spreadsheet cannot show it in another way.
const THOUSAND_DIGITS: usize = 4;
/// The words of headings, in lower case and in the singular.
const IDENTIFIER_WORDS: &str = "tel tlf tfno teléfono telefono telefon telephone phone móvil movil celular mobile mobil handy whatsapp \
    fax contacto contact kontakt documento cédula cedula pasaporte passport id dni nif nit ruc cc código codigo code cp zip plz \
    postleitzahl sku ean isbn ref referencia reference serial tracking telefonnummer kontonummer kundennummer";
const AMOUNT_WORDS: &str = "importe monto total precio coste costo saldo venta ingreso gasto presupuesto amount price cost \
    balance sale revenue budget betrag preis kosten summe umsatz";
/// These head amounts, but also the mixed values of a table with a name in each row.
const VALUE_WORDS: &str = "valor value wert";
/// These count only as a whole heading: `Nº de horas` is no clause.
const CLAUSE_HEADINGS: &str = "apartado cláusula clausula clause sección seccion section abschnitt versión version art nº no nr pos punto";

/// What a column shows about its identifiers.
pub(super) struct Identifiers {
    heading: Heading,
    /// Whether `2.1` is the number of a clause.
    has_clauses: bool,
    /// The numbers of digits of the cells that can only be identifiers.
    code_lengths: BTreeSet<usize>,
    /// The group marks of the cells that are plainly amounts.
    amount_marks: BTreeSet<Option<char>>,
    /// Whether all long numbers are multiples of a hundred.
    are_round: bool,
}

/// What a column's heading says that it holds.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Heading {
    Identifiers,
    Amounts,
    /// It names neither, or both, as `Sales phone`.
    Unknown,
}

/// A whole number without a sign or a unit.
struct Whole {
    digits: usize,
    group_mark: Option<char>,
    is_round: bool,
}

impl Identifiers {
    pub(super) fn of(table: &Table, at: usize) -> Self {
        let head = plain(table.cell(&table.head, at).0);
        let names_amount = has_word(&head, AMOUNT_WORDS) || head.contains(['€', '$', '£']);
        let heading = match (is_named_by(&head), names_amount) {
            (true, false) if !has_word(&head, VALUE_WORDS) => Heading::Identifiers,
            (false, true) => Heading::Amounts,
            _ => Heading::Unknown,
        };
        let names_clause = is_listed(&head.trim_end_matches('.').to_lowercase(), CLAUSE_HEADINGS);
        let cells = table.rows.iter().map(|row| plain(table.cell(row, at).0));
        let cells = Vec::from_iter(cells);
        let codes = cells.iter().filter(|cell| is_code(cell));
        let wholes = cells.iter().filter_map(|cell| Whole::of(cell));
        let (long, short): (Vec<_>, Vec<_>) = wholes.partition(Whole::is_long);
        let amounts = short.iter().filter(|it| it.digits >= THOUSAND_DIGITS);
        Self {
            heading,
            has_clauses: names_clause || heading != Heading::Amounts && is_outline(&cells),
            code_lengths: codes.map(|cell| count_digits(cell)).collect(),
            amount_marks: amounts.map(|it| it.group_mark).collect(),
            are_round: long.iter().all(|it| it.is_round),
        }
    }

    /// Whether a cell of the column is an identifier. `is_row_named` says that the first cell of its row names one.
    pub(super) fn contains(&self, text: &str, is_row_named: bool) -> bool {
        let is_named = self.heading == Heading::Identifiers;
        let is_clause = self.has_clauses && text.contains('.') && clause(text).is_some();
        if is_clause || is_named && date::lacks_century(text) {
            return true;
        }
        let Some(whole) = Whole::of(text) else {
            return false;
        };
        if self.heading == Heading::Amounts {
            // Nobody writes billions without groups, but `Sales order` heads such numbers.
            return whole.group_mark.is_none() && whole.digits > LONG_DIGITS_MIN;
        }
        if self.code_lengths.contains(&whole.digits) {
            return true;
        }
        // `Mobile` may also head a column of sales such as `12,500`, and `Phone` a row of costs such as `1200`.
        if (is_named || is_row_named) && whole.digits >= MILLION_DIGITS {
            return true;
        }
        if is_named && whole.group_mark.is_none() && whole.digits >= THOUSAND_DIGITS {
            return true;
        }
        // A company's telephone number may be round, and has spaces.
        let has_spaces = whole.group_mark.is_some_and(|mark| SPACES.contains(&mark));
        let is_amount =
            self.amount_marks.contains(&whole.group_mark) || self.are_round && !has_spaces;
        whole.is_long() && !is_amount
    }
}

impl Whole {
    fn of(text: &str) -> Option<Self> {
        let group_mark = text.chars().find(|it| !it.is_ascii_digit());
        let is_mark = |mark| matches!(mark, '.' | ',') || SPACES.contains(&mark);
        let mut groups = text.split(|it| Some(it) == group_mark);
        let first = groups.next()?;
        let is_group = |group: &str| group.len() == 3 && count_digits(group) == 3;
        let is_whole = match group_mark {
            Some(mark) => is_mark(mark) && (1..=3).contains(&first.len()) && groups.all(is_group),
            None => !first.is_empty(),
        };
        is_whole.then(|| Self {
            digits: count_digits(text),
            group_mark,
            is_round: text.ends_with("00"),
        })
    }

    const fn is_long(&self) -> bool {
        match self.group_mark {
            Some(_) => self.digits >= LONG_DIGITS_MIN,
            None => self.digits >= MILLION_DIGITS,
        }
    }
}

/// Whether a heading, or the first cell of a row, names an identifier.
pub(super) fn is_named_by(label: &str) -> bool {
    has_word(label, IDENTIFIER_WORDS)
}

fn has_word(label: &str, list: &str) -> bool {
    let label = label.to_lowercase();
    label.split(|it: char| !it.is_alphabetic()).any(|word| {
        let singulars = ["", "s", "es"].map(|ending| word.strip_suffix(ending));
        singulars
            .into_iter()
            .flatten()
            .any(|it| is_listed(it, list))
    })
}

fn is_listed(word: &str, list: &str) -> bool {
    list.split(' ').any(|it| it == word)
}

fn count_digits(text: &str) -> usize {
    text.bytes().filter(u8::is_ascii_digit).count()
}

/// Whether a cell can only be an identifier, as `08001`, `91 123 45 67` and `B12345678`.
fn is_code(text: &str) -> bool {
    let is_amount = Amount::of(text).is_some_and(|it| it.read('.').or(it.read(',')).is_some());
    let is_numeric = text
        .chars()
        .all(|it| it.is_ascii_digit() || " +()".contains(it));
    let is_lettered = text.starts_with(char::is_uppercase)
        && !text.contains(' ')
        && count_digits(text) >= THOUSAND_DIGITS;
    !is_amount && (is_numeric || is_lettered)
}

/// The parts of a clause's number, such as `2.10`.
fn clause(text: &str) -> Option<Vec<u8>> {
    let part = |part: &str| part.parse().ok().filter(|_| part.len() <= 2);
    let is_date = date::lacks_century(text) || date::read(text, DateOrder::DayFirst).is_some();
    let parts = text.split('.').map(part).collect::<Option<_>>()?;
    (!is_date).then_some(parts)
}

/// Whether the cells are numbered as clauses.
fn is_outline(cells: &[String]) -> bool {
    let clauses = Vec::from_iter(cells.iter().filter_map(|cell| clause(cell)));
    if clauses.iter().any(|parts| parts.len() > 2) {
        return true;
    }
    let numbers = Vec::from_iter(clauses.iter().filter_map(|parts| parts.get(1)));
    // An author of decimals who writes `1.10` also writes `1.20`, not `1.2`.
    let has_tens = numbers.iter().any(|it| **it >= 10 && **it % 10 == 0);
    let has_one_digit = |cell: &String| cell.split_once('.').is_some_and(|(_, it)| it.len() == 1);
    if has_tens && cells.iter().any(has_one_digit) {
        return true;
    }
    let mut pairs = clauses.iter().zip(clauses.iter().skip(1));
    matches!(numbers.as_slice(), [1, _, ..])
        && pairs.all(|(earlier, later)| follows(earlier, later))
}

fn follows(earlier: &[u8], later: &[u8]) -> bool {
    match (earlier, later) {
        ([section], [same, 1]) if section == same => true,
        ([section, number], [same, next]) if section == same => *next == number + 1,
        ([section, ..], [next] | [next, 1]) => *next == section + 1,
        _ => false,
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::export::block::{Align, Span};

    fn is_first_identifier(head: &str, cells: &[&str]) -> bool {
        let row = |text: &str| vec![vec![Span::of(text)]];
        let table = Table {
            columns: vec![Align::Start],
            head: row(head),
            rows: cells.iter().map(|cell| row(cell)).collect(),
        };
        Identifiers::of(&table, 0).contains(cells[0], false)
    }

    #[test]
    fn identifiers_are_known_by_their_values_or_their_heading() {
        let rows: [(&str, &[&str]); _] = [
            ("A", &["600 123 456"]),
            ("A", &["900 100 000", "-"]),
            ("A", &["600.123.456", "655.987.001"]),
            ("A", &["600 123 456", "1.200 €", "40"]),
            ("A", &["4711815"]),
            ("A", &["28013", "08001"]),
            ("A", &["12345678", "B87654321", "12000"]),
            ("A", &["1.9", "1.10", "2", "2.1"]),
            ("A", &["4.2", "7.1.3"]),
            ("Cláusula", &["4.2"]),
            ("A", &["3.1", "7.2", "12.10"]),
            ("Teléfono de ventas", &["600 123 456"]),
            ("Sales order", &["4500012345"]),
            ("Ref.", &["10.11.12"]),
            ("Valor", &["600 123 456"]),
            ("DNI", &["12.345.678"]),
            ("Código postal", &["28013"]),
        ];
        for (head, cells) in rows {
            assert!(is_first_identifier(head, cells), "{head} {cells:?}");
        }
    }

    #[test]
    fn amounts_are_no_identifiers() {
        let rows: [(&str, &[&str]); _] = [
            ("A", &["600 123 456", "1 250 300"]),
            ("A", &["600 123 456 €"]),
            ("A", &["125.000.000"]),
            ("A", &["1250300", "98000"]),
            ("A", &["28013", "41001"]),
            ("A", &["1.5", "2.25"]),
            ("A", &["40", "F-2027-15"]),
            ("A", &["4.5", "4.6", "4.7"]),
            ("A", &["4.1", "5"]),
            ("A", &["1250300", "850"]),
            ("Mobiliario", &["12500"]),
            ("Valor de referencia", &["185000"]),
            ("Ventas", &["1500", "FY2027"]),
            ("Importe", &["125.450.312"]),
            ("Mobile", &["12,500"]),
            ("Teléfono", &["45,00 €"]),
        ];
        for (head, cells) in rows {
            assert!(!is_first_identifier(head, cells), "{head} {cells:?}");
        }
    }
}
