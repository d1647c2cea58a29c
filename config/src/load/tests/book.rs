//! Checks that `docs/reference/configuration.md` lists every key with its default and the description from the key table.

use super::*;
use crate::key::{self, PRESETS, TARGET_KEYS, TARGETS_PATH};

fn chapter() -> String {
    std::fs::read_to_string(concat!(
        env!("CARGO_MANIFEST_DIR"),
        "/../docs/reference/configuration.md"
    ))
    .expect("the chapter")
}

/// Returns a setting's description as it appears in the book, where references to other chapters are links.
fn linked(sentence: &str) -> String {
    let chapters = ["codecs", "limits", "policies", "security", "services"];
    let link = |sentence: String, chapter: &&str| {
        let file = format!("{chapter}.md");
        sentence.replace(&format!("docs/{file}"), &format!("[{file}](../{file})"))
    };
    chapters.iter().fold(sentence.to_owned(), link)
}

#[test]
fn the_book_names_every_setting_with_its_default() {
    let book = chapter();
    for setting in effective(&load(&Sources::default()).expect("defaults")) {
        if !setting.key.starts_with("services.") {
            let default = setting
                .text
                .map_or_else(|| "-".to_owned(), |text| format!("`{text}`"));
            let row = format!("| `{}` | {default} |", setting.key);
            assert!(book.contains(&row), "the book lacks: {row}");
        }
    }
    for preset in PRESETS {
        assert!(
            book.contains(&format!("| `{preset}` |")),
            "the book lacks {preset}"
        );
    }
}

#[test]
fn book_descriptions_match_the_key_table() {
    let book = chapter();
    let settings = key::settings().map(|key| (key.path.to_owned(), key.doc));
    let targets = TARGET_KEYS.iter();
    let targets = targets.map(|key| (format!("{TARGETS_PATH}.<name>.{}", key.name), key.doc));
    let services = key::service_keys().iter();
    let services = services.map(|key| (format!("services.<name>.{}", key.name), key.doc));
    for (path, sentence) in settings.chain(targets).chain(services) {
        let row_start = format!("| `{path}` | ");
        let row_end = format!(" | {} |", linked(sentence));
        let mut rows = book.lines().filter(|row| row.starts_with(&row_start));
        assert!(
            rows.any(|row| row.ends_with(&row_end)),
            "the book needs a row `{row_start}…{row_end}`"
        );
    }
}
