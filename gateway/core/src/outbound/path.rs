//! Normalizes the paths of outbound calls, so that none escapes its target's URL.

use percent_encoding::percent_decode_str;

/// Normalizes a path's percent-encoding: `%6fwn` becomes `own`, and `%2f` becomes `%2F`.
///
/// # Source
/// RFC 3986, sections 6.2.2.1 and 6.2.2.2.
pub(super) fn normal(path: &str) -> String {
    let mut parts = path.split('%');
    let mut normal = parts.next().unwrap_or_default().to_owned();
    for part in parts {
        let escape = part.split_at_checked(2);
        let escape =
            escape.filter(|(digits, _)| digits.bytes().all(|digit| digit.is_ascii_hexdigit()));
        let Some((digits, rest)) = escape else {
            normal.push('%');
            normal.push_str(part);
            continue;
        };
        match u8::from_str_radix(digits, 16) {
            Ok(byte) if byte.is_ascii_alphanumeric() || b"-._~".contains(&byte) => {
                normal.push(char::from(byte));
            }
            _ => {
                normal.push('%');
                normal.push_str(&digits.to_ascii_uppercase());
            }
        }
        normal.push_str(rest);
    }
    normal
}

/// Whether a path traverses upwards on a server that decodes escaped slashes, or that ignores what follows a `;` in a segment, as
/// many Java servers do. The URL parser has already resolved plain `..` segments.
pub(super) fn has_traversal(path: &str) -> bool {
    let read: Vec<u8> = percent_decode_str(path).collect();
    let mut parts = read.split(|byte| b"/\\".contains(byte));
    parts.any(|part| part == b".." || part.starts_with(b"..;"))
}

/// Whether a path and its query can be sent as they are: they need no escaping, and cannot lead upwards.
pub(super) fn is_plain(path: &str) -> bool {
    let (path, query) = path.split_once('?').unwrap_or((path, ""));
    path.starts_with('/')
        && path
            .bytes()
            .all(|byte| byte.is_ascii_alphanumeric() || b"/_-".contains(&byte))
        && query
            .bytes()
            .all(|byte| byte.is_ascii_graphic() && byte != b'#')
}
