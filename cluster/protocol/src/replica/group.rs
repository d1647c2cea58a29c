//! The encoding of commits. A commit is requested as an [`Op::Put`], and its changes are replicated and logged as a
//! [`Change::Put`], both on a reserved *group key*. The value is a version byte, then the steps or changes as MessagePack.

use std::sync::Arc;

use serde::Serialize;
use serde::de::DeserializeOwned;
use ultrakv_cache::EntryClass;

use super::commit::{COMMIT_BYTES_MAX, COMMIT_STEPS_MAX, Step};
use super::request::{OnlyIf, Op};
use super::types::{Change, Key, RECORD_OVERHEAD_BYTES, Record, Value};

/// The first half of the domain of a group key, under which a multi-key commit is sent. Other keys have a tag there, which is a digest and
/// cannot be chosen.
const MARK: &[u8; 16] = b"ultrakv:group:v1";

/// The version of the encoding of multi-key commits.
const FORMAT: u8 = 1;

/// The most bytes of an encoded multi-key commit, as a request or as a group of changes.
const ENCODED_BYTES_MAX: usize = COMMIT_BYTES_MAX + COMMIT_STEPS_MAX * RECORD_OVERHEAD_BYTES;

/// One key and its change within a multi-key commit.
pub(super) type Part = (Key, Change);

fn encode<T: Serialize>(items: &[T]) -> Value {
    let mut bytes = vec![FORMAT];
    // These types always serialize, and a vector takes every write.
    let _ = rmp_serde::encode::write(&mut bytes, items);
    bytes.into()
}

fn decode<T: DeserializeOwned>(value: &[u8]) -> Option<Vec<T>> {
    let (format, bytes) = value.split_first()?;
    if *format != FORMAT || value.len() > ENCODED_BYTES_MAX {
        return None;
    }
    let items: Vec<T> = rmp_serde::from_slice(bytes).ok()?;
    (items.len() <= COMMIT_STEPS_MAX).then_some(items)
}

impl Key {
    /// The group key of a multi-key commit that begins with this key. It has the same slot and tag, and never holds an entry.
    #[must_use]
    pub fn group(&self) -> Self {
        let mut domain = [0; 32];
        let (mark, tag) = domain.split_at_mut(MARK.len());
        mark.copy_from_slice(MARK);
        tag.copy_from_slice(&self.tag().0);
        let name = Arc::clone(&self.name);
        Self { domain, name }
    }

    /// Whether this is a group key, under which a multi-key commit is sent.
    #[must_use]
    pub fn is_group(&self) -> bool {
        self.domain.starts_with(MARK)
    }
}

impl Op {
    /// Checks and changes several keys of a slot, all or none. Send it for the [group key](Key::group) of the first step.
    #[must_use]
    pub fn commit(steps: &[Step]) -> Self {
        Self::Put {
            value: encode(steps),
            class: EntryClass::Kept,
            ttl_ms: None,
            only_if: OnlyIf::Always,
        }
    }

    /// Decodes the steps of a multi-key commit; `None` unless `key` is a group key and this operation a well-formed commit.
    #[must_use]
    pub fn steps(&self, key: &Key) -> Option<Vec<Step>> {
        match self {
            Self::Put { value, .. } if key.is_group() => decode(value),
            _ => None,
        }
    }

    /// Whether this operation on `key` deletes an entry, directly or in a commit, and so waits for the disks.
    #[must_use]
    pub fn deletes(&self, key: &Key) -> bool {
        let deletes = |step: &Step| step.change == Some(Change::Delete);
        matches!(self, Self::Delete { .. })
            || self
                .steps(key)
                .is_some_and(|steps| steps.iter().any(deletes))
    }
}

impl Change {
    /// Encodes the changes of a multi-key commit as one put, to be stored under the group key of the first.
    pub(super) fn group(parts: &[Part]) -> Self {
        Self::Put {
            value: encode(parts),
            class: EntryClass::Kept,
            ttl_ms: None,
        }
    }
}

impl Record {
    /// Decodes the record's changes if it is a multi-key commit. A malformed one has no changes.
    #[must_use]
    pub fn parts(&self) -> Option<Vec<(Key, Change)>> {
        match &self.change {
            Change::Put { value, .. } if self.key.is_group() => {
                Some(decode(value).unwrap_or_default())
            }
            _ => None,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const GOLDEN: &[u8] = include_bytes!("group-v1.bin");

    fn key(tag: u8) -> Key {
        Key {
            domain: [tag; 32],
            name: Arc::from(&b"name"[..]),
        }
    }

    #[test]
    fn version_1_is_encoded_as_its_golden_file() {
        let put = Change::Put {
            value: Arc::from(&b"value"[..]),
            class: EntryClass::Kept,
            ttl_ms: Some(7),
        };
        let parts = vec![(key(2), put), (key(1), Change::Delete)];
        assert_eq!(encode(&parts).to_vec(), GOLDEN);
        assert_eq!(decode::<Part>(GOLDEN), Some(parts));
        let group = key(2).group();
        assert_eq!(
            group.domain.to_vec(),
            [*b"ultrakv:group:v1", [2; 16]].concat()
        );
        assert_eq!(group.tag(), key(2).tag());
    }

    #[test]
    fn truncated_newer_and_oversized_groups_are_refused() {
        for length in 0..GOLDEN.len() {
            assert_eq!(decode::<Part>(&GOLDEN[..length]), None);
        }
        let mut newer = GOLDEN.to_vec();
        newer[0] += 1;
        assert_eq!(decode::<Part>(&newer), None);
        let many = vec![(key(1), Change::Delete); COMMIT_STEPS_MAX + 1];
        assert_eq!(decode::<Part>(&encode(&many)), None);
    }

    #[test]
    fn the_largest_commit_is_decoded() {
        let step = Step {
            key: key(1),
            only_if: OnlyIf::Version(u64::MAX),
            change: Some(Change::Put {
                value: vec![0_u8; COMMIT_BYTES_MAX / COMMIT_STEPS_MAX - 4].into(),
                class: EntryClass::Cached,
                ttl_ms: Some(u64::MAX),
            }),
        };
        let steps = vec![step; COMMIT_STEPS_MAX];
        assert!(Step::fit(&steps));
        let op = Op::commit(&steps);
        assert_eq!(op.steps(&key(1)), None);
        assert_eq!(op.steps(&key(1).group()), Some(steps));
    }
}
