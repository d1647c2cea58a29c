//! Compares the table of error codes in `docs/errors.md`, and their Spanish texts, with the sources, which it reads as text.

use std::collections::{BTreeMap, BTreeSet};
use std::fs;

use crate::tidy::{assert_none, files, root, shown};

/// The calls whose first string literal is an error code.
const CONSTRUCTORS: [&str; 9] = [
    "Problem::new(",
    "Problem::bad_request(",
    "Problem::not_found(",
    "Problem::unavailable(",
    "Problem::internal(",
    " forbidden(",
    "unauthorized(",
    " too_large(",
    "Fault::new(",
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

/// The codes that are passed to `constructor` as a literal, after the status if it takes one.
fn literal_codes<'a>(sources: &'a str, constructor: &str) -> Vec<&'a str> {
    let code = |arguments: &'a str| {
        let mut arguments = arguments.split(',').map(str::trim_start);
        let first = arguments.find(|argument| !argument.starts_with("StatusCode::"))?;
        first.strip_prefix('"')?.split('"').next()
    };
    sources.split(constructor).filter_map(code).collect()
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
    let page = read("docs/errors.md");
    let spanish = read("gateway/core/src/problem/spanish.txt");
    let rows = page.lines().filter_map(|line| {
        let (code, cells) = line.strip_prefix("| `")?.split_once("` | ")?;
        Some((code, cells.strip_suffix(" |")?.rsplit(" | ").next()?))
    });
    let documented: BTreeMap<&str, &str> = rows.collect();
    let lines = spanish.lines().filter_map(|line| line.split(" | ").next());
    let translated: BTreeSet<&str> = lines.collect();
    let sources = sources(&["gateway", "cluster", "actors", "cache", "wire", "services"]);

    let mut used = codes_of_types(&sources);
    assert!(!used.is_empty(), "no type converts into a problem");
    for constructor in CONSTRUCTORS {
        let codes = literal_codes(&sources, constructor);
        assert!(!codes.is_empty(), "nothing calls {constructor}");
        used.extend(codes);
    }
    let mut found = Vec::new();
    // The faults of tasks are documented with the services. Only operators read those of webhooks.
    let faults = literal_codes(&sources, "Fault::new(");
    for code in used.iter().chain(documented.keys()) {
        if !documented.contains_key(code) && !faults.contains(code) {
            found.push(format!("{code}: no row in docs/errors.md"));
        }
        if !translated.contains(code) && !(faults.contains(code) && code.starts_with("webhook_")) {
            found.push(format!("{code}: no line in spanish.txt"));
        }
    }
    let unused = translated.iter();
    let unused = unused.filter(|code| !sources.contains(&format!("\"{code}\"")));
    found.extend(unused.map(|code| format!("{code}: not in the sources")));
    // As the compiler joins the lines of a string.
    let joined: String = sources.split("\\\n").map(str::trim_start).collect();
    let joined = joined.replace("\\\"", "\"");
    for (code, hints) in documented {
        for hint in hints.replace("\\|", "|").split(" / ") {
            if hint != "as given in the response" && !joined.contains(hint) {
                found.push(format!("{code}: the sources lack the hint \"{hint}\""));
            }
        }
    }
    assert_none("error codes that differ from their tables", &found);
}
