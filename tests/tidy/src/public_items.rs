//! Lists the public Rust items that a release promises to keep, so that a new one shows in a diff.
//!
//! It relies on rustfmt's layout, and on the lint `unreachable_pub`: every `pub` item can be reached from another crate. It
//! knows an item by its crate and its name alone, and leaves out `chaos/`. `.ci/compatibility api` compares paths and signatures.

use std::collections::BTreeSet;
use std::fs;

use crate::{assert_none, product_sources, root};

const LIST: &str = "tests/tidy/public-items.txt";
const KINDS: &[&str] = &[
    "const", "enum", "fn", "mod", "static", "struct", "trait", "type",
];

/// An item's crate, and its name behind that of its type, if it is a member of one.
type Item = (String, String);

#[derive(Default)]
struct Surface {
    visible: BTreeSet<Item>,
    /// What is declared or re-exported under `#[doc(hidden)]`. It hides its members too.
    hidden: BTreeSet<Item>,
}

/// The item at the left margin whose lines are being read.
#[derive(Default)]
struct Block {
    /// The type whose members these are; empty in a module or a function.
    owner: String,
    /// Whether the members are public without saying so, as in an enum or a trait.
    is_all_public: bool,
    is_hidden: bool,
}

fn words(text: &str) -> impl Iterator<Item = &str> {
    let parts = text.split(|it: char| !it.is_alphanumeric() && it != '_');
    parts.filter(|word| !word.is_empty())
}

/// The name of the item, field or variant that a line declares.
fn declared_name(line: &str) -> Option<&str> {
    let is_keyword =
        |word: &&str| KINDS.contains(word) || ["pub", "async", "unsafe"].contains(word);
    words(line).find(|word| !is_keyword(word))
}

/// The type of `impl<T> Type<T>`.
fn implemented_type(line: &str) -> &str {
    let mut depth = 0;
    let after_generics = line["impl".len()..].trim_start_matches(|it| {
        depth += i32::from(it == '<') - i32::from(it == '>');
        depth > 0 || it == '>'
    });
    let path = after_generics.trim_start().split([' ', '<']).next();
    path.and_then(|path| words(path).last()).unwrap_or_default()
}

/// The names that a `use` declaration brings in.
fn used_names(declaration: &str) -> impl Iterator<Item = &str> {
    let paths = declaration.split(',');
    paths.filter_map(|path| words(path).last())
}

impl Surface {
    fn add(&mut self, member: &str, name: String, is_hidden: bool) {
        let items = if is_hidden {
            &mut self.hidden
        } else {
            &mut self.visible
        };
        items.insert((member.to_owned(), name));
    }

    fn read(&mut self, member: &str, source: &str) {
        let mut block = Block::default();
        let mut has_hidden_attribute = false;
        let mut lines = source.lines();
        while let Some(line) = lines.next() {
            let code = line.trim_start();
            has_hidden_attribute |= matches!(code, "#[doc(hidden)]" | "#[cfg(test)]");
            // An earlier name is hidden from the documentation, and promised all the same.
            has_hidden_attribute &= !code.starts_with("#[deprecated");
            let is_continuation = code.starts_with("reason =") || code == "where";
            if !code.starts_with(char::is_alphabetic) || is_continuation {
                continue;
            }
            let indent = line.len() - code.len();
            let is_public = code.starts_with("pub ");
            let is_hidden = has_hidden_attribute || indent > 0 && block.is_hidden;
            has_hidden_attribute = false;
            if indent == 0 {
                block = Block::begun_by(code, is_hidden);
            }
            if code.starts_with("pub use ") {
                let mut declaration = code.to_owned();
                while !declaration.ends_with(';') {
                    declaration += lines.next().expect("the declaration ends");
                }
                for name in used_names(&declaration) {
                    self.add(member, name.to_owned(), is_hidden);
                }
            } else if (is_public || indent == 4 && block.is_all_public)
                && let Some(name) = declared_name(code)
            {
                let name = match block.owner.as_str() {
                    owner if indent > 0 && !owner.is_empty() => format!("{owner}::{name}"),
                    _ => name.to_owned(),
                };
                self.add(member, name, is_hidden);
            }
        }
    }

    fn promised(&self) -> BTreeSet<String> {
        let mut lines = BTreeSet::new();
        for (member, name) in &self.visible {
            let outermost = name.split("::").next().unwrap_or(name);
            if !self
                .hidden
                .contains(&(member.clone(), outermost.to_owned()))
            {
                lines.insert(format!("{member} {name}"));
            }
        }
        lines
    }
}

impl Block {
    fn begun_by(line: &str, is_hidden: bool) -> Self {
        let is_all_public = line.starts_with("pub enum ") || line.starts_with("pub trait ");
        let owner = if line.starts_with("impl") {
            implemented_type(line)
        } else if is_all_public || line.starts_with("pub struct ") {
            declared_name(line).unwrap_or_default()
        } else {
            ""
        };
        Self {
            owner: owner.to_owned(),
            is_all_public,
            is_hidden,
        }
    }
}

#[test]
fn members_and_aliases_are_listed_unless_they_are_hidden() {
    let source = "
#[doc(hidden)]
#[deprecated]
pub use self::{Open as Earlier};
#[doc(hidden)]
pub mod internal {
    pub use super::{
        Crossing,
    };
}
pub struct Crossing {
    pub field: u8,
}
pub enum Open {
    /// A variant.
    Variant {
        field: u8,
    },
}
impl<T: Into<u8>> Open<T> {
    pub const fn new() {}
    #[doc(hidden)]
    #[must_use]
    pub fn secret() {}
    pub(crate) fn own() {}
}";
    let mut surface = Surface::default();
    surface.read("a", source);
    let expected = ["a Earlier", "a Open", "a Open::Variant", "a Open::new"];
    assert_eq!(Vec::from_iter(surface.promised()), expected);
}

#[test]
fn the_list_has_exactly_the_public_items() {
    let mut surface = Surface::default();
    for (path, source) in product_sources() {
        if let Some((member, _)) = path.split_once("/src/") {
            surface.read(member, &source);
        }
    }
    let items = surface.promised();
    let list = fs::read_to_string(root().join(LIST)).expect("the list");
    let mut listed = BTreeSet::from_iter(list.lines().map(str::to_owned));
    if std::env::var_os("ULTRAKV_WRITE_GOLDEN").is_some() {
        // Only additions, so that a released item cannot be dropped along with another change.
        listed.extend(items.iter().cloned());
        let text = String::from_iter(listed.iter().map(|item| format!("{item}\n")));
        fs::write(root().join(LIST), text).expect("the list is writable");
    }
    let removed = Vec::from_iter(listed.difference(&items).cloned());
    let added = Vec::from_iter(items.difference(&listed).cloned());
    let problem = format!(
        "items that are no longer public; remove one from {LIST} only if it was never released"
    );
    assert_none(&problem, &removed);
    let problem =
        format!("new public items; hide them, or add them to {LIST} with ULTRAKV_WRITE_GOLDEN=1");
    assert_none(&problem, &added);
}
