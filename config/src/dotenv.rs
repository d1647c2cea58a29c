//! Parser for `.env` files, which reads them as Docker Compose does. `tests/show/fuzzers/env-files` compares the two.
//!
//! Unlike Compose, it accepts known, prefixed names in any letter case.
//!
//! # Source
//! Docker's manual, "Set, use, and manage variables in a Compose file with interpolation", section ".env file syntax".

mod expand;

use std::collections::BTreeMap;

use self::expand::Expander;
use crate::problem::{Origin, Problem, Warning};
use crate::source::Collector;

/// The limit on all values together, since each reference can double one.
const VALUES_BYTES_MAX: usize = 4 << 20;

/// A variable that an environment file sets.
#[derive(Debug, PartialEq, Eq)]
pub(crate) struct Variable {
    /// The index of its file among those that were read.
    pub(crate) file: usize,
    pub(crate) origin: Origin,
    pub(crate) name: String,
    /// The value, without quotes and with its references expanded.
    pub(crate) value: String,
}

/// Reads environment files in order. A reference finds the process's variables first, and then those of earlier lines and files.
pub(crate) struct Reader<'a> {
    process: &'a [(String, String)],
    /// The last value of each name, as the name was written.
    values: BTreeMap<String, String>,
    variables: Vec<Variable>,
    bytes_left: usize,
}

/// A variable's name, and its value with the references in it.
struct Assignment<'t> {
    name: &'t str,
    template: String,
    /// Whether a `#` in the value looks like the beginning of a comment.
    has_false_comment: bool,
}

impl<'a> Reader<'a> {
    pub(crate) const fn new(process: &'a [(String, String)]) -> Self {
        Self {
            process,
            values: BTreeMap::new(),
            variables: Vec::new(),
            bytes_left: VALUES_BYTES_MAX,
        }
    }

    /// Reads the file `path`, whose content is `text`.
    pub(crate) fn read(&mut self, file: usize, path: &str, text: &str, collector: &mut Collector) {
        let mut rest = text;
        let mut line = 1;
        while !rest.is_empty() {
            let before = rest;
            let outcome = match statement(&mut rest) {
                Ok(Some(assignment)) => self.assign(&assignment, (file, path, line), collector),
                Ok(None) => Ok(()),
                Err(reason) => Err(reason.to_owned()),
            };
            if let Err(reason) = outcome {
                collector.problems.push(problem(path, line, reason));
            }
            let read = before.bytes().take(before.len() - rest.len());
            line += read.map(|byte| u64::from(byte == b'\n')).sum::<u64>();
        }
    }

    fn assign(
        &mut self,
        assignment: &Assignment<'_>,
        (file, path, line): (usize, &str, u64),
        collector: &mut Collector,
    ) -> Result<(), String> {
        let look_up = |name: &str| {
            let own = self.process.iter().find(|(it, _)| it == name);
            own.map(|(_, value)| value)
                .or(self.values.get(name))
                .map(String::as_str)
        };
        let mut expander = Expander::new(&look_up, self.bytes_left);
        let value = expander.expand(&assignment.template)?;
        let name = setting_name(assignment.name);
        let origin = Origin::EnvFile {
            path: path.to_owned(),
            line,
            name: name.clone(),
        };
        let mut warn = |code, message: String, hint: &str| {
            collector.warnings.push(Warning {
                code,
                key: name.clone(),
                origin: origin.clone(),
                message,
                hint: Some(hint.to_owned()),
            });
        };
        if let Some(unset) = expander.first_unset {
            let message = format!("refers to {unset}, which is not set and counts as empty");
            let hint =
                "set it on an earlier line; for a literal `$`, put the value in single quotes";
            warn("config.unset_variable", message, hint);
        }
        if assignment.has_false_comment && crate::key::find_variable(&name).is_some() {
            let message = "has a `#` that is part of its value, as it is for Compose".to_owned();
            warn(
                "config.comment_in_value",
                message,
                "put the comment on a line of its own",
            );
        }
        if value.contains(char::is_control) && crate::key::find_variable(&name).is_some() {
            let message = "has a control character, which may come from a backslash".to_owned();
            let hint = "put a value with backslashes in single quotes";
            warn("config.control_character", message, hint);
        }
        self.bytes_left = self.bytes_left.saturating_sub(value.len());
        self.values
            .insert(assignment.name.to_owned(), value.clone());
        self.variables.push(Variable {
            file,
            origin,
            name,
            value,
        });
        Ok(())
    }

    /// The last assignment of each variable, in the order of the files.
    pub(crate) fn finish(self) -> impl Iterator<Item = Variable> {
        let names = self.variables.iter().map(|it| it.name.clone());
        let last = BTreeMap::from_iter(names.zip(0_usize..));
        let all = self.variables.into_iter().enumerate();
        all.filter(move |(index, it)| last.get(&it.name) == Some(index))
            .map(|(_, it)| it)
    }
}

fn problem(path: &str, line: u64, reason: String) -> Problem {
    Problem {
        code: "config.bad_env_file",
        key: String::new(),
        origin: Origin::File {
            path: path.to_owned(),
            line,
            column: 1,
        },
        given: None,
        reason,
        hint: Some(
            "write `NAME=value`, with `${NAME}` for a reference, and single quotes around a literal `$` or backslash".to_owned(),
        ),
    }
}

/// Other programs share such files, so only a name that is certainly ours may be in any case.
fn setting_name(written: &str) -> String {
    let upper = written.to_ascii_uppercase();
    if crate::environment::is_prefixed(&upper) && crate::key::find_variable(&upper).is_some() {
        upper
    } else {
        written.to_owned()
    }
}

/// Takes one statement from the text: a line, or an assignment up to its closing quote. It also advances after an error.
fn statement<'t>(rest: &mut &'t str) -> Result<Option<Assignment<'t>>, &'static str> {
    let whole = *rest;
    let (line, after) = whole.split_once('\n').unwrap_or((whole, ""));
    *rest = after;
    if line.trim().is_empty() || line.trim_start().starts_with('#') {
        return Ok(None);
    }
    // A name alone takes its value from the process, whose variables are read anyway.
    let Some((head, value)) = line.split_once(['=', ':']) else {
        return name_in(line)
            .map(|_| None)
            .map_err(|_| "the line has no `=`");
    };
    let name = name_in(head)?;
    let value = value.trim_start();
    let Some(quote) = value.chars().next().filter(|it| matches!(it, '"' | '\'')) else {
        let plain = value.split(" #").next().unwrap_or_default().trim_end();
        return Ok(Some(Assignment {
            name,
            template: plain.to_owned(),
            has_false_comment: plain.starts_with('#') || plain.contains("\t#"),
        }));
    };
    let inside = whole
        .get(line.len() - value.len() + 1..)
        .unwrap_or_default();
    // Without a closing quote, the rest of the file is inside the value.
    *rest = "";
    let (template, after) = quoted(inside, quote).ok_or("the quote is not closed")?;
    *rest = after;
    Ok(Some(Assignment {
        name,
        template,
        has_false_comment: false,
    }))
}

fn name_in(head: &str) -> Result<&str, &'static str> {
    let head = head.trim_start();
    let exported = head
        .strip_prefix("export")
        .filter(|it| it.starts_with(char::is_whitespace));
    let name = exported.unwrap_or(head).trim();
    if name.is_empty()
        || !name
            .chars()
            .all(|it| it.is_alphanumeric() || "_.-[]".contains(it))
    {
        return Err("the text before `=` is not a valid variable name");
    }
    Ok(name)
}

/// Returns the template of a quoted value, in which a literal `$` is doubled, and the text after the closing quote.
fn quoted(inside: &str, quote: char) -> Option<(String, &str)> {
    let mut template = String::new();
    let mut letters = inside.chars();
    loop {
        let mut letter = letters.next()?;
        if letter == quote {
            return Some((template, letters.as_str()));
        }
        let mut is_literal = quote == '\'';
        if letter == '\\' {
            letter = letters.next()?;
            is_literal = true;
            match unescaped(letter, &mut letters, quote) {
                Some(meant) => letter = meant,
                None => template.push('\\'),
            }
        }
        if letter == '$' && is_literal {
            template.push('$');
        }
        template.push(letter);
    }
}

/// The character that a backslash and `letter` stand for, if they are an escape. An octal one takes its digits from `following`.
fn unescaped(letter: char, following: &mut std::str::Chars<'_>, quote: char) -> Option<char> {
    if quote == '\'' {
        return (letter == quote).then_some(letter);
    }
    Some(match letter {
        'a' => '\x07',
        'b' => '\x08',
        'f' => '\x0c',
        'n' => '\n',
        'r' => '\r',
        't' => '\t',
        'v' => '\x0b',
        '"' | '\\' | '$' => letter,
        '0' => {
            let (digits, after) = following.as_str().split_at_checked(3)?;
            let code = u8::from_str_radix(digits, 8).ok()?;
            *following = after.chars();
            char::from(code)
        }
        _ => return None,
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Reads a text whose lines are separated by `|`.
    fn read(text: &str) -> (Vec<String>, Collector) {
        let process = [("SHELL".to_owned(), "sh".to_owned())];
        let mut reader = Reader::new(&process);
        let mut collector = Collector::default();
        reader.read(0, "x.env", &text.replace('|', "\n"), &mut collector);
        let pairs = reader
            .finish()
            .map(|it| format!("{}={}", it.name, it.value));
        (pairs.collect(), collector)
    }

    /// The expected values are those of `docker compose config`, version 5.5.1.
    #[test]
    fn values_are_those_of_compose() {
        for (text, expected) in [
            (
                "# head||A=1|export B = two words # said|C: 3|D|a.b-c=4",
                "A=1|B=two words|C=3|a.b-c=4",
            ),
            (
                "A='a # b'|B=\"q\"# c|C=x#y|D=|E= # c|F=a\t#c",
                "A=a # b|B=q|C=x#y|D=|E=# c|F=a\t#c",
            ),
            (
                "A=1|B=${A}/c|C=$A/c|D='${A}'|E=\"$A\"|F=$$A",
                "A=1|B=1/c|C=1/c|D=${A}|E=1|F=$A",
            ),
            (
                r#"A=1|B=\$A|C="\$A"|D="\\$A"|E=a$ $1 $(b)"#,
                r"A=1|B=\1|C=$A|D=\1|E=a$ $1 $(b)",
            ),
            ("E=|A=${U:-d}${U-e}${E:-f}${E-g}${E+h}${E:+i}", "E=|A=defh"),
            (
                "A=${U:-${SHELL}x}y${U:-{a}}|B=${SHELL:-${U:?no}}|C=${U:-a{b}",
                "A=shxy{a}|B=sh|C=a{b",
            ),
            ("SHELL=file|A=$SHELL|A=${A}2", "SHELL=file|A=sh2"),
            (
                r#"A="x|y\t\"\q\0101"|B='a\n\'b\\'"#,
                "A=x\ny\t\"\\qA|B=a\\n'b\\\\",
            ),
        ] {
            let (pairs, collector) = read(text);
            assert_eq!(
                (pairs.join("|").as_str(), collector.problems),
                (expected, vec![])
            );
        }
    }

    #[test]
    fn each_problem_has_its_line() {
        let text = "A='1|2'|some words|a/b=2|B=${U:?name a folder}|C=${U|D=${U:=x}|E='open|F";
        let problems = read(text).1.problems;
        let found = Vec::from_iter(
            problems
                .iter()
                .map(|it| format!("{} {}", it.origin, it.reason)),
        );
        let expected = [
            "x.env:3:1 the line has no `=`",
            "x.env:4:1 the text before `=` is not a valid variable name",
            "x.env:5:1 the required variable `U` has no value: name a folder",
            "x.env:6:1 a reference that begins with `${` is malformed",
            "x.env:7:1 a reference that begins with `${` is malformed",
            "x.env:8:1 the quote is not closed",
        ];
        assert_eq!(found, expected);
    }

    #[test]
    fn a_value_that_may_surprise_causes_a_warning_without_a_password() {
        let text = r#"A=${DATA}/x|B=pa$sword|KV_CACHE_STRATEGY= # lru|C=${U:-}|D=#fff|ULTRAKV_NODE__DATA="C:\temp""#;
        let warnings = read(text).1.warnings;
        let messages = Vec::from_iter(warnings.iter().map(|it| it.message.as_str()));
        let expected = [
            "refers to `DATA`, which is not set and counts as empty",
            "refers to a variable after `$`, which is not set and counts as empty",
            "has a `#` that is part of its value, as it is for Compose",
            "has a control character, which may come from a backslash",
        ];
        assert_eq!(messages, expected);
    }

    #[test]
    fn expansion_is_bounded() {
        let doubling = "A=x".to_owned() + &"|A=$A$A".repeat(60);
        let nested = format!("A={}{}", "${U:-".repeat(10_000), "}".repeat(10_000));
        for text in [doubling, nested] {
            assert!(read(&text).1.problems[0].reason.contains("too"));
        }
    }
}
