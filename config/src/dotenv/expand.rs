//! Expands the references in a value of a `.env` file: `$NAME`, `${NAME}`, and `${NAME:-default}` with its relatives.

/// The deepest nesting of references in defaults.
const DEPTH_MAX: usize = 32;
const MALFORMED: &str = "a reference that begins with `${` is malformed";

/// Expands one value.
pub(super) struct Expander<'a, 'v> {
    look_up: &'a dyn Fn(&str) -> Option<&'v str>,
    bytes_max: usize,
    depth: usize,
    /// The first variable that was not set and had no default, as a message names it.
    pub(super) first_unset: Option<String>,
}

impl<'a, 'v> Expander<'a, 'v> {
    pub(super) fn new(look_up: &'a dyn Fn(&str) -> Option<&'v str>, bytes_max: usize) -> Self {
        Self {
            look_up,
            bytes_max,
            depth: 0,
            first_unset: None,
        }
    }

    pub(super) fn expand(&mut self, template: &str) -> Result<String, String> {
        if self.depth == DEPTH_MAX {
            return Err("the references are nested too deeply".to_owned());
        }
        self.depth += 1;
        let mut value = String::new();
        let mut rest = template;
        while let Some((text, reference)) = rest.split_once('$') {
            value.push_str(text);
            rest = self.reference(reference, &mut value)?;
            if value.len() > self.bytes_max {
                return Err("the references make the file's values too long".to_owned());
            }
        }
        self.depth -= 1;
        Ok(value + rest)
    }

    /// Appends the value of the reference that `text` begins with after its `$`, and returns the text that follows it.
    fn reference<'t>(&mut self, text: &'t str, value: &mut String) -> Result<&'t str, String> {
        if let Some(inside) = text.strip_prefix('{') {
            let (braced, after) = split_at_closing_brace(inside).ok_or(MALFORMED)?;
            value.push_str(&self.braced(braced)?);
            return Ok(after);
        }
        let (name, after) = split_name(text);
        if name.is_empty() {
            value.push('$');
            return Ok(text.trim_prefix('$'));
        }
        // Without braces, the name may be the end of a password.
        value.push_str(self.value_of(name, "a variable after `$`"));
        Ok(after)
    }

    fn braced(&mut self, braced: &str) -> Result<String, String> {
        let (name, modifier) = split_name(braced);
        if name.is_empty() {
            return Err(MALFORMED.to_owned());
        }
        if modifier.is_empty() {
            return Ok(self.value_of(name, &format!("`{name:.80}`")).to_owned());
        }
        // With a colon, an empty variable counts as unset.
        let found = (self.look_up)(name).filter(|it| !it.is_empty() || !modifier.starts_with(':'));
        let operation = modifier.trim_prefix(':');
        match (operation.split_at_checked(1), found) {
            (Some(("-" | "?", _)), Some(found)) => Ok(found.to_owned()),
            (Some(("-", word)), None) | (Some(("+", word)), Some(_)) => self.expand(word),
            (Some(("+", _)), None) => Ok(String::new()),
            (Some(("?", message)), None) => {
                let reason =
                    format!("the required variable `{name:.80}` has no value: {message:.200}");
                Err(reason.trim_end_matches([':', ' ']).to_owned())
            }
            _ => Err(MALFORMED.to_owned()),
        }
    }

    fn value_of(&mut self, name: &str, shown: &str) -> &'v str {
        let found = (self.look_up)(name);
        if found.is_none() && self.first_unset.is_none() {
            self.first_unset = Some(shown.to_owned());
        }
        found.unwrap_or_default()
    }
}

/// Splits off the variable name that a text begins with, which may be empty.
fn split_name(text: &str) -> (&str, &str) {
    if text.starts_with(|it: char| it.is_ascii_digit()) {
        return ("", text);
    }
    let end = text.find(|it: char| !it.is_ascii_alphanumeric() && it != '_');
    text.split_at(end.unwrap_or(text.len()))
}

/// Splits at the brace that closes a reference within its line. If a default opens more braces than it closes, that is the last one.
fn split_at_closing_brace(inside: &str) -> Option<(&str, &str)> {
    let mut open = 1_usize;
    let mut end = None;
    for (at, letter) in inside.char_indices() {
        match letter {
            '\n' => break,
            '{' => open += 1,
            '}' => {
                open -= 1;
                end = Some(at);
            }
            _ => {}
        }
        if open == 0 {
            break;
        }
    }
    Some((inside.get(..end?)?, inside.get(end? + 1..)?))
}
