//! Task ids: unique in the cluster and ordered by creation time. Only the canonical form parses, so an id is safe to embed
//! anywhere.

use std::fmt;

use serde::{Deserialize, Deserializer, Serialize, Serializer};
use uuid::{Builder, Uuid};

/// The id of a task.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct TaskId(Uuid);

impl TaskId {
    /// Generates a new task id, ordered after all earlier ones from this machine.
    #[must_use]
    pub fn draw() -> Self {
        Self(Uuid::now_v7())
    }

    /// Derives a task id deterministically from two others, with the timestamp `unix_ms`.
    #[must_use]
    pub(crate) fn joined(unix_ms: u64, [first, second]: [Self; 2]) -> Self {
        let mut hash = blake3::Hasher::new();
        hash.update(first.0.as_bytes()).update(second.0.as_bytes());
        let mut rest = [0; 10];
        hash.finalize_xof().fill(&mut rest);
        Self(Builder::from_unix_timestamp_millis(unix_ms, &rest).into_uuid())
    }

    /// Parses a task id in its canonical form only.
    #[must_use]
    pub fn parse(text: &str) -> Option<Self> {
        let id = Self(Uuid::try_parse(text).ok()?);
        (id.to_string() == text).then_some(id)
    }
}

impl fmt::Display for TaskId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.0.hyphenated().fmt(f)
    }
}

impl Serialize for TaskId {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        serializer.collect_str(self)
    }
}

impl<'de> Deserialize<'de> for TaskId {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        let text = String::deserialize(deserializer)?;
        Self::parse(&text).ok_or_else(|| serde::de::Error::custom("not a task id"))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn joined_id_is_deterministic_and_depends_on_order() {
        let (one, other) = (TaskId::draw(), TaskId::draw());
        let joined = TaskId::joined(1_766_102_400_000, [one, other]);
        assert_eq!(joined, TaskId::joined(1_766_102_400_000, [one, other]));
        assert_ne!(joined, TaskId::joined(1_766_102_400_000, [other, one]));
        assert_eq!(TaskId::parse(&joined.to_string()), Some(joined));
        assert!(joined < TaskId::draw(), "names are in the order of time");
    }

    #[test]
    fn only_the_canonical_form_parses() {
        let id = TaskId::draw();
        let text = id.to_string();
        assert_eq!(TaskId::parse(&text), Some(id));
        let json = serde_json::to_string(&id).unwrap();
        assert_eq!(serde_json::from_str::<TaskId>(&json).unwrap(), id);
        let braced = format!("{{{text}}}");
        let upper = "0198F7A0-0000-7000-8000-0000000000AB";
        for other in ["", "../x", "1", upper, &braced, &text.replace('-', "")] {
            assert_eq!(TaskId::parse(other), None, "{other}");
        }
    }
}
