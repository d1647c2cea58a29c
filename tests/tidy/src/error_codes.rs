//! Compares the table of error codes in `docs/reference/errors.md`, and their Spanish texts, with the sources, which it reads as text.
//! Also checks that the log's warnings and errors have codes.

use std::collections::{BTreeMap, BTreeSet};
use std::fs;

use http::StatusCode;

use crate::{assert_none, files, root, shown};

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

/// The codes that `code()` returns, for the types that convert into a problem.
fn codes_of_types(sources: &str) -> Vec<&str> {
    let blocks = sources.split("\nimpl ");
    let methods = blocks.filter_map(|block| {
        let (name, body) = block.split("\n}\n").next()?.split_once(" {")?;
        let (method, _) = body.split_once("fn code(")?.1.split_once("\n    }")?;
        let conversion = format!("From<{name}> for Problem");
        (body.contains("fn problem(") || sources.contains(&conversion)).then_some(method)
    });
    let literals = methods.flat_map(|method| method.split('"').skip(1).step_by(2));
    literals.collect()
}

#[test]
fn error_codes_are_documented_and_translated() {
    let read = |file: &str| fs::read_to_string(root().join(file)).expect("the file is readable");
    let page = read("docs/reference/errors.md");
    let spanish = read("gateway/core/src/problem/spanish.txt");
    let rows = page.lines().filter_map(|line| {
        let (code, cells) = line.strip_prefix("| `")?.split_once("` | ")?;
        let mut cells = cells.strip_suffix(" |")?.split(" | ");
        Some((code, (cells.next()?, cells.last()?)))
    });
    let documented: BTreeMap<&str, (&str, &str)> = rows.collect();
    let lines = spanish.lines().filter_map(|line| line.split(" | ").next());
    let translated: BTreeSet<&str> = lines.collect();
    let sources = sources(&["gateway", "cluster", "actors", "cache", "wire", "services"]);

    let mut found = Vec::new();
    let typed = codes_of_types(&sources);
    assert!(!typed.is_empty(), "no type converts into a problem");
    let absent = typed.iter().filter(|code| !documented.contains_key(**code));
    found.extend(absent.map(|code| format!("{code}: no row in docs/reference/errors.md")));
    for (constructor, implied) in CONSTRUCTORS {
        for (code, status) in literal_codes(&sources, constructor) {
            let status = status.unwrap_or(implied);
            let listed = documented.get(code).map_or("", |(statuses, _)| statuses);
            if !listed
                .split(", ")
                .filter_map(status_name)
                .any(|name| name == status)
            {
                found.push(format!(
                    "{code}: no row with {status} in docs/reference/errors.md"
                ));
            }
        }
    }
    // The faults of tasks are documented with the services. Only operators read those of webhooks.
    let faults = literal_codes(&sources, "Fault::new(")
        .into_iter()
        .map(|(code, _)| code);
    let faults = faults.filter(|code| !code.starts_with("webhook_"));
    let untranslated = faults
        .chain(documented.keys().copied())
        .filter(|code| !translated.contains(code));
    found.extend(untranslated.map(|code| format!("{code}: no line in spanish.txt")));
    let unused = translated
        .iter()
        .filter(|code| !sources.contains(&format!("\"{code}\"")));
    found.extend(unused.map(|code| format!("{code}: not in the sources")));
    // As the compiler joins the lines of a string.
    let joined: String = sources.split("\\\n").map(str::trim_start).collect();
    let joined = joined.replace("\\\"", "\"");
    for (code, (_, hints)) in documented {
        for hint in hints.replace("\\|", "|").split(" / ") {
            if hint != "as given in the response" && (hint.is_empty() || !joined.contains(hint)) {
                found.push(format!("{code}: the sources lack the hint \"{hint}\""));
            }
        }
    }
    assert_none("error codes that differ from their tables", &found);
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
    let sources = sources(&[
        "actors", "cluster", "config", "disk", "gateway", "gpu", "model", "node", "services",
    ]);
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
