//! Appends, format 1: puts that extend an entry's value, so that replication and the log carry only the new bytes.
//!
//! ```text
//! guard mark · 'A' · second half of the key's domain · base version u64 · offset u32 · bytes        numbers are big-endian
//! ```
//!
//! The domain derives from a secret, so no client's data can pass for an append. A replica applies one only to the base version. That
//! makes it idempotent, and leaves an evicted entry absent.

use super::guard::GUARD_MARK;
use super::types::{Change, Key, Value, Version};

/// Bytes to add at the end of an entry's value.
#[derive(Clone, Copy, PartialEq, Eq)]
pub struct Append<'a> {
    /// The version of the entry that is extended.
    pub base: Version,
    /// The length of its value.
    pub offset: usize,
    /// The bytes to add.
    pub bytes: &'a [u8],
}

impl<'a> Append<'a> {
    /// Returns the value of the put that appends `bytes`. The put's condition must be the base version, and its class the entry's.
    #[must_use]
    pub fn encode(key: &Key, base: Version, offset: usize, bytes: &[u8]) -> Value {
        let offset = u32::try_from(offset).unwrap_or(u32::MAX).to_be_bytes();
        let salted = &key.domain[16..];
        let parts: [&[u8]; 6] = [
            GUARD_MARK,
            b"A",
            salted,
            &base.0.to_be_bytes(),
            &offset,
            bytes,
        ];
        parts.concat().into()
    }

    /// Decodes the value of a put to `key`, if it is an append.
    #[must_use]
    pub fn of(key: &Key, value: &'a [u8]) -> Option<Self> {
        let rest = value.strip_prefix(GUARD_MARK)?.strip_prefix(b"A")?;
        let (base, rest) = rest.strip_prefix(&key.domain[16..])?.split_first_chunk()?;
        let (offset, bytes) = rest.split_first_chunk()?;
        Some(Self {
            base: Version(u64::from_be_bytes(*base)),
            offset: usize::try_from(u32::from_be_bytes(*offset)).ok()?,
            bytes,
        })
    }

    pub(super) fn in_change(key: &Key, change: &'a Change) -> Option<Self> {
        match change {
            Change::Put { value, .. } => Self::of(key, value),
            Change::Delete | Change::Expire { .. } => None,
        }
    }
}

impl std::fmt::Debug for Append<'_> {
    /// Prints only sizes, because entries are users' data.
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "Append({} bytes to {:?})", self.bytes.len(), self.base)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn format_1_is_encoded_as_its_golden_file_and_belongs_to_one_domain() {
        let key = |domain| Key {
            domain: [domain; 32],
            name: [].into(),
        };
        let value = Append::encode(&key(b'd'), Version(7), 300, b"more");
        let golden = include_str!("append-v1.txt").trim_end();
        assert_eq!(value.escape_ascii().to_string(), golden);
        let append = Append::of(&key(b'd'), &value).unwrap();
        assert_eq!(
            (append.base, append.offset, append.bytes),
            (Version(7), 300, &b"more"[..])
        );
        assert_eq!(Append::of(&key(b'e'), &value), None);
    }
}
