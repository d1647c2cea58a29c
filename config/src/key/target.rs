//! Keys of an outbound target.
//!
//! They are under `outbound.targets.<name>`, with a name that the operator chooses, so they are not in the table of fixed paths.

use super::native::{BYTES_MAX, TIME, count};
use crate::plain::{ByteCount, Plain};
use crate::settings::TargetSettings;
use crate::value::{Kind, Value};

/// Path of the section that contains the targets.
pub(crate) const TARGETS_PATH: &str = "outbound.targets";

/// A configuration key of an outbound target.
pub(crate) struct TargetKey {
    /// The key's name within an outbound target's settings section.
    pub(crate) name: &'static str,
    /// The type and bounds of the values that the target's key accepts.
    pub(crate) kind: Kind,
    /// A one-sentence description of the target's key, for the operator.
    pub(crate) doc: &'static str,
    /// Reads the setting.
    pub(crate) get: fn(&TargetSettings) -> Value,
    /// Writes the setting; returns `None` if the value has the wrong type.
    pub(crate) set: fn(&mut TargetSettings, &Value) -> Option<()>,
}

macro_rules! target_key {
    ($field:ident, $kind:expr, $doc:literal) => {
        TargetKey {
            name: stringify!($field),
            kind: $kind,
            doc: $doc,
            get: |target| Plain::to_value(&target.$field),
            set: |target, value| {
                target.$field = Plain::from_value(value)?;
                Some(())
            },
        }
    };
}

/// Every configuration key of an outbound target.
pub(crate) const TARGET_KEYS: &[TargetKey] = &[
    target_key!(
        url,
        Kind::Url,
        "Base URL; calls stay below it. See docs/services.md."
    ),
    target_key!(
        networks,
        Kind::Networks,
        "Private networks that its host name may resolve to."
    ),
    target_key!(
        token_file,
        Kind::Path,
        "File with the bearer token to send."
    ),
    target_key!(
        secret_file,
        Kind::Path,
        "File with the signing secret (`whsec_…`); two lines during rotation."
    ),
    target_key!(
        timeout,
        TIME,
        "Longest wait for response headers or the next part of the body; for a model server, its longest silence."
    ),
    target_key!(
        retries,
        Kind::Count { min: 0, max: 10 },
        "Retries of a call that is safe to repeat."
    ),
    target_key!(
        calls_max,
        count(1 << 16),
        "Most concurrent calls; 1024 by default for a model server."
    ),
    target_key!(
        system,
        Kind::Flag,
        "Let clients use it in routed calls, workflow steps and webhooks."
    ),
    TargetKey {
        name: "answer_bytes_max",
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

/// Returns the outbound target's configuration key with this name.
pub(crate) fn find(name: &str) -> Option<&'static TargetKey> {
    TARGET_KEYS.iter().find(|key| key.name == name)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_key_writes_what_it_reads() {
        let mut target = TargetSettings::default();
        for key in TARGET_KEYS {
            let value = (key.get)(&target);
            assert_eq!((key.set)(&mut target, &value), Some(()), "{}", key.name);
            assert!(key.doc.ends_with('.'), "{}: a sentence", key.name);
        }
        assert_eq!(target, TargetSettings::default());
    }
}
