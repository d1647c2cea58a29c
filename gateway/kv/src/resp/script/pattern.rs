//! Lua's patterns (reference manual 5.1, section 5.4.1). The interpreter's own matcher cannot be interrupted, and a short pattern
//! can keep it busy for years.

use mlua::{Error, Lua, LuaString, MultiValue, Value};
use ultrakv_base::DebugUnwrap as _;

use super::lua::stop;

const CAPTURES_MAX: usize = 32;
/// The recursion limit of Lua pattern matching. Each capture and each repetition takes a level.
const DEPTH_MAX: usize = 200;
/// Bytes compared between two deadline checks.
const STEPS_PER_CHECK: usize = 1 << 16;

#[derive(Clone, Copy)]
enum Capture {
    Open(usize),
    Closed(usize, usize),
    Position(usize),
}

struct Matcher<'a> {
    text: &'a [u8],
    captures: Vec<Capture>,
    depth: usize,
    steps: usize,
    is_stopped: &'a dyn Fn() -> bool,
}

/// The offset at which a Lua pattern's match ends, if there is a match.
type Matched = mlua::Result<Option<usize>>;

/// Implements `string.find`, from a zero-based offset.
pub(super) fn search(
    lua: &Lua,
    (text, pattern, from, is_plain): (LuaString, LuaString, usize, bool),
    is_stopped: &dyn Fn() -> bool,
) -> mlua::Result<MultiValue> {
    let text = text.as_bytes();
    let pattern = pattern.as_bytes();
    let number = |at: usize| Value::Integer(i64::try_from(at).debug_unwrap_or(0));
    let nothing = MultiValue::from_vec(vec![Value::Nil]);
    if is_plain {
        let found = text
            .get(from..)
            .and_then(|rest| memchr::memmem::find(rest, &pattern));
        let bounds = |at: usize| [from + at + 1, from + at + pattern.len()].map(number);
        return Ok(found.map_or(nothing, |at| bounds(at).into_iter().collect()));
    }
    let anchored = pattern.strip_prefix(b"^");
    let mut matcher = Matcher {
        text: &text,
        captures: Vec::new(),
        depth: 0,
        steps: 0,
        is_stopped,
    };
    for start in from..=anchored.map_or(text.len(), |_| from.min(text.len())) {
        let Some(end) = matcher.run(start, anchored.unwrap_or(&pattern))? else {
            continue;
        };
        let mut values = vec![number(start + 1), number(end)];
        for capture in matcher.captures {
            values.push(match capture {
                Capture::Open(_) => return Err(Error::runtime("unfinished capture")),
                Capture::Closed(start, end) => {
                    Value::String(lua.create_string(text.get(start..end).unwrap_or_default())?)
                }
                Capture::Position(at) => number(at + 1),
            });
        }
        return Ok(MultiValue::from_vec(values));
    }
    Ok(nothing)
}

impl Matcher<'_> {
    fn spend(&mut self, steps: usize) -> mlua::Result<()> {
        self.steps += steps;
        if self.steps >= STEPS_PER_CHECK {
            self.steps = 0;
            if (self.is_stopped)() {
                return Err(stop());
            }
        }
        Ok(())
    }

    /// Matches `pattern` at `at`. The captures are unchanged unless it matches.
    fn run(&mut self, at: usize, pattern: &[u8]) -> Matched {
        if self.depth >= DEPTH_MAX {
            return Err(Error::runtime("pattern too complex"));
        }
        self.depth += 1;
        let end = self.items(at, pattern);
        self.depth -= 1;
        end
    }

    fn items(&mut self, mut at: usize, mut pattern: &[u8]) -> Matched {
        loop {
            self.spend(1)?;
            let next = match pattern {
                [] => return Ok(Some(at)),
                [b'$'] => return Ok((at == self.text.len()).then_some(at)),
                [b'(', b')', rest @ ..] => return self.open(Capture::Position(at), at, rest),
                [b'(', rest @ ..] => return self.open(Capture::Open(at), at, rest),
                [b')', rest @ ..] => return self.close(at, rest),
                [b'%', b'b', open, close, rest @ ..] => {
                    self.balanced(at, *open, *close)?.zip(Some(rest))
                }
                [b'%', b'f', rest @ ..] if rest.starts_with(b"[") => {
                    let (class, rest) = split_class(rest)?;
                    self.spend(class.len())?;
                    let has = |at: Option<usize>| {
                        is_in(
                            class,
                            at.and_then(|at| self.text.get(at)).map_or(0, |it| *it),
                        )
                    };
                    (!has(at.checked_sub(1)) && has(Some(at))).then_some((at, rest))
                }
                [b'%', digit @ b'0'..=b'9', rest @ ..] => {
                    self.repeated(at, *digit)?.zip(Some(rest))
                }
                _ => match split_class(pattern)? {
                    (class, [quantifier @ (b'*' | b'+' | b'-' | b'?'), rest @ ..]) => {
                        return self.repetition(at, class, *quantifier, rest);
                    }
                    (class, rest) => self.accepts(class, at)?.then_some((at + 1, rest)),
                },
            };
            let Some(next) = next else {
                return Ok(None);
            };
            (at, pattern) = next;
        }
    }

    fn accepts(&mut self, class: &[u8], at: usize) -> mlua::Result<bool> {
        self.spend(class.len())?;
        Ok(self.text.get(at).is_some_and(|byte| is_in(class, *byte)))
    }

    fn repetition(&mut self, at: usize, class: &[u8], quantifier: u8, rest: &[u8]) -> Matched {
        let mut count = 0;
        if quantifier == b'-' {
            loop {
                let end = self.run(at + count, rest)?;
                if end.is_some() || !self.accepts(class, at + count)? {
                    return Ok(end);
                }
                count += 1;
            }
        }
        while (quantifier != b'?' || count == 0) && self.accepts(class, at + count)? {
            count += 1;
        }
        for count in (usize::from(quantifier == b'+')..=count).rev() {
            if let Some(end) = self.run(at + count, rest)? {
                return Ok(Some(end));
            }
        }
        Ok(None)
    }

    fn open(&mut self, capture: Capture, at: usize, rest: &[u8]) -> Matched {
        if self.captures.len() >= CAPTURES_MAX {
            return Err(Error::runtime("too many captures"));
        }
        self.captures.push(capture);
        let end = self.run(at, rest)?;
        if end.is_none() {
            self.captures.pop();
        }
        Ok(end)
    }

    fn close(&mut self, at: usize, rest: &[u8]) -> Matched {
        let before = self.captures.clone();
        let last = self
            .captures
            .iter_mut()
            .rev()
            .find_map(|capture| match *capture {
                Capture::Open(start) => Some((capture, start)),
                _ => None,
            });
        let (capture, start) = last.ok_or_else(|| Error::runtime("invalid pattern capture"))?;
        *capture = Capture::Closed(start, at);
        let end = self.run(at, rest)?;
        if end.is_none() {
            self.captures = before;
        }
        Ok(end)
    }

    /// Matches a back-reference, `%1` to `%9`.
    fn repeated(&mut self, at: usize, digit: u8) -> Matched {
        let index = usize::from(digit.wrapping_sub(b'1'));
        let Some(&Capture::Closed(start, end)) = self.captures.get(index) else {
            return Err(Error::runtime("invalid capture index"));
        };
        self.spend(end - start)?;
        let after = at + end - start;
        Ok((self.text.get(at..after) == self.text.get(start..end)).then_some(after))
    }

    /// Matches a balanced pair, `%b`.
    fn balanced(&mut self, at: usize, open: u8, close: u8) -> Matched {
        let Some(rest) = self.text.get(at..).and_then(|it| it.strip_prefix(&[open])) else {
            return Ok(None);
        };
        let mut level = 1_usize;
        let length = rest.iter().position(|byte| {
            level = if *byte == close {
                level - 1
            } else {
                level + usize::from(*byte == open)
            };
            level == 0
        });
        self.spend(length.unwrap_or(rest.len()))?;
        Ok(length.map(|length| at + length + 2))
    }
}

/// The character class at the start of a pattern, and the rest.
fn split_class(pattern: &[u8]) -> mlua::Result<(&[u8], &[u8])> {
    let width = |at: usize| if pattern.get(at) == Some(&b'%') { 2 } else { 1 };
    let mut length = width(0);
    if pattern.starts_with(b"[") {
        // The first member may be a bracket.
        length += usize::from(pattern.get(1) == Some(&b'^'));
        length += width(length);
        while pattern.get(length).is_some_and(|byte| *byte != b']') {
            length += width(length);
        }
        length += 1;
    }
    pattern
        .split_at_checked(length)
        .ok_or_else(|| Error::runtime("malformed pattern"))
}

fn is_in(class: &[u8], byte: u8) -> bool {
    match class {
        [b'.'] => true,
        [b'%', name] => is_named(*name, byte),
        [b'[', b'^', members @ .., b']'] => !is_member(members, byte),
        [b'[', members @ .., b']'] => is_member(members, byte),
        _ => class == [byte],
    }
}

fn is_member(mut members: &[u8], byte: u8) -> bool {
    loop {
        let is_found;
        (is_found, members) = match members {
            [] => return false,
            [b'%', name, rest @ ..] => (is_named(*name, byte), rest),
            [low, b'-', high, rest @ ..] => ((*low..=*high).contains(&byte), rest),
            [one, rest @ ..] => (*one == byte, rest),
        };
        if is_found {
            return true;
        }
    }
}

/// Whether a byte is in a class such as `%d`. A capital letter names the complement, and any other character matches itself.
fn is_named(name: u8, byte: u8) -> bool {
    let is_in = match name.to_ascii_lowercase() {
        b'a' => byte.is_ascii_alphabetic(),
        b'c' => byte.is_ascii_control(),
        b'd' => byte.is_ascii_digit(),
        b'l' => byte.is_ascii_lowercase(),
        b'p' => byte.is_ascii_punctuation(),
        b's' => matches!(byte, b' ' | b'\t'..=b'\r'),
        b'u' => byte.is_ascii_uppercase(),
        b'w' => byte.is_ascii_alphanumeric(),
        b'x' => byte.is_ascii_hexdigit(),
        b'z' => byte == 0,
        _ => return name == byte,
    };
    is_in != name.is_ascii_uppercase()
}
