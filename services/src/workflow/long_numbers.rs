//! Carries numbers that a JSON value would round, such as ids of 24 digits, through a workflow.
//!
//! # Format, version 1
//! Definitions, inputs and runs have such a number as the object `{"$ultrakv.number":"DIGITS"}`. JSON that enters a workflow is
//! [wrapped](wrap), and JSON that leaves it is [unwrapped](unwrap). `serde_json`'s `arbitrary_precision` would do the same, but for
//! every crate of the build.

use serde_json::Number;

/// The only field of a wrapped number.
pub(super) const FIELD: &str = "$ultrakv.number";
/// A float keeps any number with this many digits.
const FLOAT_DIGITS: usize = 15;

/// Wraps each long number of a JSON text. Anything else stays as it is, valid or not.
#[must_use]
pub fn wrap(json: &[u8]) -> Vec<u8> {
    let mut wrapped = Vec::with_capacity(json.len());
    let mut rest = json;
    while let Some((token, after)) = rest.split_at_checked(token_bytes(rest)) {
        match str::from_utf8(token) {
            Ok(number) if is_long(number) => {
                wrapped.extend(format!(r#"{{"{FIELD}":"{number}"}}"#).bytes());
            }
            _ => wrapped.extend(token),
        }
        rest = after;
    }
    wrapped
}

/// Restores each wrapped number in the compact JSON text of a value.
#[must_use]
pub fn unwrap(json: &str) -> String {
    unwrap_between(json, &format!(r#"{{"{FIELD}":""#), r#""}"#)
}

/// Restores each wrapped number in a list or an object as Jinja prints it.
pub(super) fn unwrap_printed(text: &str) -> String {
    unwrap_between(text, &format!("{{'{FIELD}': '"), "'}")
}

fn unwrap_between(text: &str, start: &str, end: &str) -> String {
    let mut pieces = text.split(start);
    let mut restored = pieces.next().unwrap_or_default().to_owned();
    for piece in pieces {
        match piece.split_once(end) {
            Some((number, after)) if is_long(number) => restored.extend([number, after]),
            _ => restored.extend([start, piece]),
        }
    }
    restored
}

/// The length of the string or number with which JSON begins, and otherwise 1.
fn token_bytes(json: &[u8]) -> usize {
    let is_in_number = |byte: &&u8| byte.is_ascii_digit() || b"+-.eE".contains(byte);
    let Some(text) = json.strip_prefix(b"\"") else {
        return json.iter().take_while(is_in_number).count().max(1);
    };
    let mut is_escaped = false;
    let end = text.iter().position(|byte| {
        let is_end = *byte == b'"' && !is_escaped;
        is_escaped = *byte == b'\\' && !is_escaped;
        is_end
    });
    end.map_or(json.len(), |end| end + 2)
}

/// Whether a text is a JSON number without an exponent that neither an integer of 64 bits nor a float keeps.
pub(super) fn is_long(text: &str) -> bool {
    let is_plain = |byte: u8| byte.is_ascii_digit() || b"-.".contains(&byte);
    if text.len() <= FLOAT_DIGITS || !text.bytes().all(is_plain) {
        return false;
    }
    let Ok(number) = text.parse::<Number>() else {
        return false;
    };
    let Some(float) = number.as_f64().filter(|_| number.is_f64()) else {
        return false;
    };
    !text.contains('.') || float.to_string() != text.trim_end_matches('0').trim_suffix('.')
}

#[cfg(test)]
mod tests {
    use serde_json::Value;

    use super::*;

    #[test]
    fn version_1_wraps_only_what_would_be_rounded() {
        let sent = r#"[123456789012345678901234,-12345678901234567.89,18446744073709551615,0.30000000000000004,"a\\","\"100000000000000000000000"]"#;
        let wrapped = wrap(sent.as_bytes());
        assert_eq!(wrapped, include_bytes!("tests/long-numbers-v1.json"));
        let value: Value = serde_json::from_slice(&wrapped).unwrap();
        assert_eq!(unwrap(&value.to_string()), sent);
    }

    #[test]
    fn nothing_but_a_number_is_unwrapped() {
        let forged = r#"{"$ultrakv.number":"1,\"admin\":true"}"#;
        assert_eq!(unwrap(forged), forged);
    }
}
