//! Parses a model name: `org/name`, with an optional `@revision`.

use std::fmt;
use std::str::FromStr;

/// The longest model name that a hub allows.
const NAME_CHARS_MAX: usize = 96;
/// The revision that is used if none is given.
const REVISION_DEFAULT: &str = "main";

/// A model's id and revision.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct ModelName {
    /// The model's id, as `org/name`.
    pub(super) id: String,
    /// The model's revision: a branch, a tag or a commit.
    pub(super) revision: String,
}

impl FromStr for ModelName {
    type Err = &'static str;

    fn from_str(text: &str) -> Result<Self, Self::Err> {
        let (id, revision) = text.split_once('@').unwrap_or((text, REVISION_DEFAULT));
        let Some((organisation, name)) = id.split_once('/') else {
            return Err("a model name has two parts, such as HuggingFaceTB/SmolLM2-135M-Instruct");
        };
        if id.len() > NAME_CHARS_MAX || !is_part(organisation) || !is_part(name) {
            return Err("this is not a valid model name on a hub");
        }
        if !revision.split('/').all(is_plain) {
            return Err("the @ must be followed by a branch, a tag or a commit");
        }
        Ok(Self {
            id: id.to_owned(),
            revision: revision.to_owned(),
        })
    }
}

impl fmt::Display for ModelName {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        out.write_str(&self.id)?;
        if self.revision != REVISION_DEFAULT {
            write!(out, "@{}", self.revision)?;
        }
        Ok(())
    }
}

/// Whether `revision` is a full commit hash, whose meaning never changes.
pub(super) fn is_commit(revision: &str) -> bool {
    revision.len() == 40 && revision.bytes().all(|byte| byte.is_ascii_hexdigit())
}

/// Whether `text` is a safe file name, and not that of a hidden file.
pub(super) fn is_plain(text: &str) -> bool {
    let fits = |byte: u8| byte.is_ascii_alphanumeric() || b"-_.".contains(&byte);
    !text.is_empty() && !text.starts_with('.') && text.bytes().all(fits)
}

/// Whether `text` is a valid half of `org/name` by the hub's rules. `--` is refused because cache folder names use it for the slash.
fn is_part(text: &str) -> bool {
    is_plain(text)
        && !text.starts_with('-')
        && !text.ends_with(['-', '.'])
        && !text.contains("--")
        && !text.contains("..")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn names_are_distinguished_from_folders() {
        let parts = |text: &str| {
            let name: ModelName = text.parse().ok()?;
            assert_eq!(name.to_string(), text.trim_end_matches("@main"));
            Some((name.id, name.revision))
        };
        let named = |id: &str, revision: &str| Some((id.to_owned(), revision.to_owned()));
        let smol = "HuggingFaceTB/SmolLM2-135M-Instruct";
        assert_eq!(parts(smol), named(smol, "main"));
        assert_eq!(parts("a/b@main"), named("a/b", "main"));
        assert_eq!(parts("a/b_1.5@v1.0"), named("a/b_1.5", "v1.0"));
        assert_eq!(parts("a/b@refs/pr/7"), named("a/b", "refs/pr/7"));
        let long = format!("a/{}", "b".repeat(NAME_CHARS_MAX));
        for no_name in [
            "",
            "llama",
            "./llama",
            "../llama",
            "~/llama",
            "/models/llama",
            "models/a/b",
            "a/",
            "/b",
            "a/b/",
            "a/b c",
            "a/b--c",
            "a/-b",
            "a/b.",
            "a/b..c",
            "a/b@",
            "a/b@/x",
            "a/b@../x",
            "a/b@x//y",
            "a/b@.git",
            "a/b@x@y",
            "a/é",
            long.as_str(),
        ] {
            assert_eq!(parts(no_name), None, "{no_name}");
        }
    }

    #[test]
    fn only_a_whole_digest_is_a_commit() {
        assert!(is_commit("12fd25f77366fa6b3b4b768ec3050bf629380bac"));
        assert!(!is_commit("12fd25f"));
        assert!(!is_commit(&"g".repeat(40)));
    }
}
