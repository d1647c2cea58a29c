//! The catalogue of error codes: what to do about each, in English and Spanish. Its rows are in `errors.txt`.

use std::collections::BTreeMap;
use std::sync::LazyLock;

/// What the catalogue says about one code. A text that it lacks is empty.
#[derive(Clone, Copy, Debug, Default)]
pub struct Row {
    /// The HTTP statuses with which the APIs return it, separated by commas.
    pub statuses: &'static str,
    original: &'static str,
    /// What to do about it.
    pub hint: &'static str,
    /// Its message in Spanish.
    pub spanish_detail: &'static str,
    /// Its hint in Spanish.
    pub spanish_hint: &'static str,
}

impl Row {
    /// The original system's code for this error with an HTTP status.
    #[must_use]
    pub const fn original_code(&self, status: u16) -> Option<&'static str> {
        match status {
            _ if !self.original.is_empty() => Some(self.original),
            401 | 403 => Some("A001"),
            404 => Some("A003"),
            429 => Some("S004"),
            400..=499 => Some("A002"),
            502..=504 | 507 => Some("S001"),
            _ => None,
        }
    }
}

/// All rows, by their codes.
pub static CATALOGUE: LazyLock<BTreeMap<&str, Row>> = LazyLock::new(|| {
    let lines = include_str!("errors.txt").lines();
    lines.filter(|it| !it.starts_with('#')).map(parse).collect()
});

fn parse(line: &'static str) -> (&'static str, Row) {
    let mut cells = line.split('|').map(str::trim);
    let mut next = || cells.next().unwrap_or_default();
    let code = next();
    let row = Row {
        statuses: next(),
        original: next(),
        hint: next(),
        spanish_detail: next(),
        spanish_hint: next(),
    };
    (code, row)
}

/// The row of a code, which is empty for an unknown one.
#[must_use]
pub fn row(code: &str) -> Row {
    CATALOGUE.get(code).copied().unwrap_or_default()
}

/// What to do about an error with this code.
#[must_use]
pub fn hint(code: &str) -> &'static str {
    row(code).hint
}
