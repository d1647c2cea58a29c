//! Keys of an outbound target.
//!
//! They are under `outbound.targets.<name>`, with a name that the operator chooses, so they are not in the table of fixed paths.

use super::ours::{BYTES_MAX, TIME, count};
use crate::plain::{ByteCount, Plain};
use crate::settings::TargetSettings;
use crate::value::{Kind, Value};

/// Where targets stand.
pub(crate) const TARGETS_PATH: &str = "outbound.targets";

/// One word of a target.
pub(crate) struct TargetKey {
    /// The word.
    pub(crate) word: &'static str,
    /// What it accepts.
    pub(crate) kind: Kind,
    /// One sentence for the operator.
    pub(crate) doc: &'static str,
    /// Reads the setting.
    pub(crate) get: fn(&TargetSettings) -> Value,
    /// Writes it; `None` when the value is of another kind.
    pub(crate) set: fn(&mut TargetSettings, &Value) -> Option<()>,
}

macro_rules! word {
    ($word:ident, $kind:expr, $doc:literal) => {
        TargetKey {
            word: stringify!($word),
            kind: $kind,
            doc: $doc,
            get: |target| Plain::to_value(&target.$word),
            set: |target, value| {
                target.$word = Plain::from_value(value)?;
                Some(())
            },
        }
    };
}

/// Every word.
pub(crate) const TARGET_KEYS: &[TargetKey] = &[
    word!(
        url,
        Kind::Url,
        "Base URL; calls stay below it. See docs/outbound.md."
    ),
    word!(
        networks,
        Kind::Networks,
        "Private networks that its host name may resolve to."
    ),
    word!(
        token_file,
        Kind::Path,
        "File with the bearer token to send."
    ),
    word!(
        secret_file,
        Kind::Path,
        "File with the signing secret (`whsec_…`); two lines during rotation."
    ),
    word!(
        timeout,
        TIME,
        "Longest wait for response headers or the next part of the body."
    ),
    word!(
        retries,
        Kind::Count { min: 0, max: 10 },
        "Retries of a call that is safe to repeat."
    ),
    word!(calls_max, count(1 << 16), "Most concurrent calls."),
    word!(
        system,
        Kind::Flag,
        "Let clients use it in routed calls, workflow steps and webhooks."
    ),
    TargetKey {
        word: "answer_bytes_max",
        kind: Kind::Bytes {
            min: 1 << 10,
            max: BYTES_MAX,
        },
        doc: "Largest response.",
        get: |target| Value::Bytes(target.answer_bytes_max),
        set: |target, value| {
            target.answer_bytes_max = ByteCount::from_value(value)?.0;
            Some(())
        },
    },
];

/// The key of a word.
pub(crate) fn find(word: &str) -> Option<&'static TargetKey> {
    TARGET_KEYS.iter().find(|key| key.word == word)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_word_writes_what_it_reads() {
        let mut target = TargetSettings::default();
        for key in TARGET_KEYS {
            let value = (key.get)(&target);
            assert_eq!((key.set)(&mut target, &value), Some(()), "{}", key.word);
            assert!(key.doc.ends_with('.'), "{}: a sentence", key.word);
        }
        assert_eq!(target, TargetSettings::default());
    }
}
