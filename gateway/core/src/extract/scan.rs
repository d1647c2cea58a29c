//! Measures a JSON body while it arrives, so that one with too many parts is refused before it is parsed.
//!
//! A parsed document can be a hundred times larger than its text. The scan does not validate; the parser does that.

use crate::problem::Problem;

/// The most JSON values that a request body may contain; enough for a prompt of two million token ids.
const VALUES_MAX: usize = 2_000_000;
const OBJECTS_MAX: usize = 100_000;
/// The deepest nesting that `serde_json` accepts.
const DEPTH_MAX: usize = 127;
/// The estimated memory of one parsed JSON value, including the spare capacity of its list.
const VALUE_BYTES: usize = 64;
const OBJECT_BYTES: usize = 640;

#[derive(Debug, Default)]
pub(super) struct Scan {
    bytes: usize,
    values: usize,
    objects: usize,
    depth: usize,
    is_in_string: bool,
    is_escaped: bool,
}

impl Scan {
    /// Scans the next bytes of the body.
    pub(super) fn read(&mut self, mut bytes: &[u8]) -> Result<(), Problem> {
        self.bytes += bytes.len();
        loop {
            if self.is_in_string && !self.is_escaped {
                let plain = memchr::memchr2(b'"', b'\\', bytes).unwrap_or(bytes.len());
                bytes = bytes.get(plain..).unwrap_or_default();
            }
            let Some(byte) = bytes.split_off_first() else {
                break;
            };
            match byte {
                _ if self.is_escaped => self.is_escaped = false,
                b'"' => self.is_in_string = !self.is_in_string,
                b'\\' => self.is_escaped = self.is_in_string,
                b',' => self.values += 1,
                b'{' | b'[' => {
                    self.values += 1;
                    self.objects += usize::from(*byte == b'{');
                    self.depth += 1;
                    if self.depth > DEPTH_MAX {
                        let detail = format!("the body is nested deeper than {DEPTH_MAX} levels");
                        return Err(Problem::bad_request("json_invalid", detail)
                            .hint("send a flatter document"));
                    }
                }
                b'}' | b']' => self.depth = self.depth.saturating_sub(1),
                _ => {}
            }
        }
        if self.values > VALUES_MAX || self.objects > OBJECTS_MAX {
            let detail =
                format!("the body has more than {VALUES_MAX} values or {OBJECTS_MAX} objects");
            return Err(Problem::bad_request("field_invalid", detail)
                .hint("split the work into several requests"));
        }
        Ok(())
    }

    /// An estimate of the memory that the parsed document takes.
    pub(super) const fn parsed_bytes(&self) -> usize {
        self.bytes + self.values * VALUE_BYTES + self.objects * OBJECT_BYTES
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn strings_are_skipped_wherever_the_body_is_cut() {
        let body = br#"{"a\\": "[{,\"[", "b": [1, 2, {}]}"#;
        for cut in 0..body.len() {
            let mut scan = Scan::default();
            scan.read(&body[..cut]).unwrap();
            scan.read(&body[cut..]).unwrap();
            assert_eq!((scan.values, scan.objects, scan.depth), (6, 2, 0), "{cut}");
        }
    }

    #[test]
    fn each_limit_refuses_before_the_body_ends() {
        for (part, count, code) in [
            ("{},", OBJECTS_MAX, "field_invalid"),
            ("1,", VALUES_MAX, "field_invalid"),
            ("[", DEPTH_MAX, "json_invalid"),
        ] {
            let mut scan = Scan::default();
            scan.read(part.repeat(count).as_bytes()).unwrap();
            assert_eq!(
                scan.read(part.as_bytes()).unwrap_err().code(),
                code,
                "{part}"
            );
        }
    }
}
