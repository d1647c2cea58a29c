//! Checks the floors of `cluster/src` against the table in that crate's module comment.

use std::collections::BTreeMap;
use std::fs;

use crate::{assert_none, product_sources, root};

/// The names that `cluster` gives to the crates below it.
const REEXPORTED_CRATES: [&str; 1] = ["prompt"];

fn floors() -> BTreeMap<String, u8> {
    let text = fs::read_to_string(root().join("cluster/src/lib.rs")).expect("the source");
    let mut floors = BTreeMap::new();
    for row in text.lines().filter_map(|line| line.strip_prefix("//! | ")) {
        let cells = Vec::from_iter(row.split(" | "));
        let Ok(floor) = cells[0].parse() else {
            continue;
        };
        for module in cells[1].split(", ") {
            floors.insert(module.trim_matches('`').to_owned(), floor);
        }
    }
    floors
}

/// The first name of each path that begins with `crate::`, outside comments.
fn imports(text: &str) -> Vec<&str> {
    let mut names = Vec::new();
    for line in text.lines().filter(|line| !line.trim().starts_with("//")) {
        for rest in line.split("crate::").skip(1) {
            let paths = match rest.strip_prefix('{') {
                Some(list) => Vec::from_iter(list.split(", ")),
                None => vec![rest],
            };
            for path in paths {
                names.extend(
                    path.split(|it: char| !it.is_alphanumeric() && it != '_')
                        .next(),
                );
            }
        }
    }
    names
}

#[test]
fn the_clusters_modules_import_only_from_lower_floors() {
    let floors = floors();
    let top = floors["handle"];
    let mut found = Vec::new();
    for (path, text) in product_sources() {
        let Some(file) = path.strip_prefix("cluster/src/") else {
            continue;
        };
        let module = file.split(['/', '.']).next().unwrap_or_default();
        if module == "lib" {
            continue;
        }
        let Some(&own) = floors.get(module) else {
            found.push(format!("{path}: its module is on no floor"));
            continue;
        };
        for name in imports(&text) {
            let is_below = floors.get(name).is_some_and(|floor| *floor < own);
            if !is_below && own < top && name != module && !REEXPORTED_CRATES.contains(&name) {
                found.push(format!("{path}: crate::{name}"));
            }
        }
    }
    assert_none("imports from the same floor or a higher one", &found);
}
