//! Compares the catalogue of errors with the sources, which it reads as text, and generates `docs/reference/errors.md` from it.
//! Also checks that the log's warnings and errors have codes.

use std::collections::BTreeSet;
use std::fs;

use http::StatusCode;
use ultrakv_base::errors::{self, CATALOGUE};

use crate::{assert_none, files, root, shown};

const PAGE: &str = "docs/reference/errors.md";
const TABLE_HEAD: &str = "| code | status | original | what to do |\n|---|---|---|---|\n";
/// The folders of the product's crates.
const PRODUCT: [&str; 12] = [
    "actors", "cache", "cluster", "config", "disk", "gateway", "gpu", "lab", "model", "node",
    "services", "wire",
];

/// The calls whose first string literal is an error code, with the status that they give it. `Problem::new` names its status.
const CONSTRUCTORS: [(&str, &str); 9] = [
    ("Problem::new(", ""),
    ("Problem::bad_request(", "BAD_REQUEST"),
    ("Problem::not_found(", "NOT_FOUND"),
    ("Problem::unavailable(", "SERVICE_UNAVAILABLE"),
    ("Problem::internal(", "INTERNAL_SERVER_ERROR"),
    ("forbidden(", "FORBIDDEN"),
    ("unauthorized(", "UNAUTHORIZED"),
    ("too_large(", "PAYLOAD_TOO_LARGE"),
    ("no_such(", "BAD_REQUEST"),
];

/// The product code in these folders, without its tests.
fn sources(folders: &[&str]) -> String {
    let mut all = String::new();
    for path in files("rs") {
        let name = shown(&path);
        if folders.iter().any(|folder| name.starts_with(folder)) && !name.contains("/tests") {
            let text = fs::read_to_string(path).expect("the source is readable");
            all.extend(text.split("\nmod tests {").next());
        }
    }
    all
}

/// The codes that are passed to `constructor` as a literal, each with the name of the status that precedes it, if any.
fn literal_codes<'a>(sources: &'a str, constructor: &str) -> BTreeSet<(&'a str, Option<&'a str>)> {
    let code = |arguments: &'a str| {
        let mut arguments = arguments.split(',').map(str::trim_start);
        let first = arguments.next()?;
        let status = first.strip_prefix("StatusCode::");
        let literal = status.map_or(Some(first), |_| arguments.next())?;
        Some((literal.strip_prefix('"')?.split('"').next()?, status))
    };
    let codes: BTreeSet<_> = sources.split(constructor).filter_map(code).collect();
    assert!(!codes.is_empty(), "nothing calls {constructor}");
    codes
}

/// The name of a status's constant, such as `NOT_FOUND` for "404".
fn status_name(number: &str) -> Option<String> {
    let reason = number.parse::<StatusCode>().ok()?.canonical_reason()?;
    Some(reason.replace(' ', "_").to_uppercase())
}

/// The codes that the types' `code()` returns, each with whether its type converts into a problem.
fn codes_of_types(product: &str) -> Vec<(&str, bool)> {
    let gateway = sources(&["gateway"]);
    let mut codes = Vec::new();
    for block in product.split("\nimpl ") {
        let Some((name, body)) = block
            .split("\n}\n")
            .next()
            .and_then(|it| it.split_once(" {"))
        else {
            continue;
        };
        let Some((_, method)) = body.split_once("fn code(") else {
            continue;
        };
        // Such a type has hints of its own.
        if body.contains("fn hint(") {
            continue;
        }
        let conversion = format!("From<{name}> for Problem");
        let is_problem = body.contains("fn problem(") || gateway.contains(&conversion);
        let method = method.split("\n    }").next().unwrap_or_default();
        let literals = method.split('"').skip(1).step_by(2);
        codes.extend(literals.map(|code| (code, is_problem)));
    }
    codes
}

#[test]
fn the_catalogue_has_the_codes_of_the_sources() {
    let sources = sources(&PRODUCT);
    let mut found = Vec::new();
    let typed = codes_of_types(&sources);
    assert!(typed.iter().any(|(_, is_problem)| *is_problem));
    for (code, is_problem) in typed {
        let row = errors::row(code);
        if row.hint.is_empty() || is_problem && row.statuses.is_empty() {
            found.push(format!("{code}: no hint, or no status"));
        }
    }
    for (constructor, implied) in CONSTRUCTORS {
        for (code, status) in literal_codes(&sources, constructor) {
            let status = status.unwrap_or(implied);
            let mut listed = errors::row(code)
                .statuses
                .split(", ")
                .filter_map(status_name);
            if !listed.any(|name| name == status) {
                found.push(format!("{code}: no status {status}"));
            }
        }
    }
    // Only operators read the faults of webhooks.
    let faults = literal_codes(&sources, "Fault::new(");
    let is_fault = |code: &str| faults.contains(&(code, None)) && !code.starts_with("webhook_");
    let mut codes = BTreeSet::from_iter(CATALOGUE.keys().copied());
    codes.extend(faults.iter().map(|(code, _)| *code));
    for code in codes {
        let row = errors::row(code);
        let needs_spanish = is_fault(code) || !row.statuses.is_empty();
        if needs_spanish && row.spanish_hint.is_empty() {
            found.push(format!("{code}: no Spanish"));
        }
        if !sources.contains(&format!("\"{code}\"")) {
            found.push(format!("{code}: not in the sources"));
        }
    }
    assert_none("error codes that differ from base/src/errors.txt", &found);
}

#[test]
fn the_page_of_errors_is_generated_from_the_catalogue() {
    let written = fs::read_to_string(root().join(PAGE)).expect("the page is readable");
    let (introduction, rest) = written
        .split_once(TABLE_HEAD)
        .expect("the page has its table");
    let (_, end) = rest
        .split_once("\n\n")
        .expect("a section follows the table");
    let mut page = format!("{introduction}{TABLE_HEAD}");
    for (code, row) in CATALOGUE.iter() {
        let Some(Ok(status)) = row.statuses.split(", ").next().map(str::parse) else {
            continue;
        };
        let original = row.original_code(status).unwrap_or_default();
        let hint = match row.hint {
            "" => "as given in the response",
            // The introduction says where the cause is.
            hint => hint.trim_suffix(" to the operator; the log has the cause"),
        };
        page += &format!("| `{code}` | {} | {original} | {hint} |\n", row.statuses);
    }
    page += &format!("\n{end}");
    if std::env::var_os("ULTRAKV_WRITE_GOLDEN").is_some() {
        fs::write(root().join(PAGE), &page).expect("the page is writable");
        return;
    }
    assert!(
        page == written,
        "run this test with ULTRAKV_WRITE_GOLDEN=1 to write {PAGE}"
    );
}

/// A message that is reworded would silently lose its translation.
#[test]
fn spanish_details_translate_existing_messages() {
    let file = root().join("gateway/core/src/problem/spanish_details.txt");
    let details = fs::read_to_string(file).expect("the file is readable");
    let sources = sources(&["config", "gateway", "services"]);
    let patterns = details.lines().filter_map(|line| line.split(" | ").next());
    let literals = patterns.flat_map(|pattern| pattern.trim_end_matches("{*}").split("{}"));
    let missing = Vec::from_iter(literals.filter(|literal| !sources.contains(literal)));
    assert!(missing.is_empty(), "no message has {missing:?}");
}

/// Operators search and group the log by these codes.
#[test]
fn every_logged_warning_and_error_has_a_code() {
    let mut found = Vec::new();
    let sources = sources(&PRODUCT);
    for call in ["warn!(", "error!("] {
        for arguments in sources.split(call).skip(1) {
            let fields = arguments.split('"').next().unwrap_or_default();
            let mut words = fields.split(|it: char| !it.is_alphanumeric() && it != '_');
            if !words.any(|word| word == "code") {
                let start: String = arguments.chars().take(120).collect();
                found.push(format!("{call}{start}"));
            }
        }
    }
    assert_none("log lines without a `code` field", &found);
}
