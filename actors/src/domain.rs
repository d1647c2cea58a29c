//! The caller's domain as a handle sees it: its key space and its arena. `cluster` derives it from the service and salt.

use std::ops::Deref;

use ultrakv_cache::{ArenaId, EffectiveDomain};

use crate::{DomainTag, Encoding};

/// A caller's domain: the secret from which its keys are derived, and the arena that holds its blocks.
///
/// The two are separate because a client's salt changes the keys but not the arena: unlimited salts must not create unlimited
/// mappings. Dereferences to the [`EffectiveDomain`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Domain {
    /// The secret from which the caller's keys are derived.
    pub effective: EffectiveDomain,
    /// The arena of the caller's blocks; there is one per share group and purge generation.
    pub arena: ArenaId,
    /// The cluster-wide identifier of the caller's domain and its purge generation.
    pub tag: DomainTag,
    /// Most blocks to read ahead for the caller; `None` uses the node's setting.
    pub read_ahead_blocks_max: Option<u32>,
    /// How the domain's blocks are stored. Private, so that a lossy encoding is only ever set together with its own keys in `effective`.
    encoding: Encoding,
    /// The part of the arena in which the caller's new blocks should lie.
    pub(crate) arena_part: Option<u8>,
    /// Whether the caller's new blocks come from an engine's own cache.
    pub(crate) is_late_save: bool,
}

impl Domain {
    /// Creates a domain whose blocks are stored unencoded.
    #[must_use]
    pub const fn new(effective: EffectiveDomain, arena: ArenaId, tag: DomainTag) -> Self {
        Self {
            effective,
            arena,
            tag,
            read_ahead_blocks_max: None,
            encoding: Encoding::Raw,
            arena_part: None,
            is_late_save: false,
        }
    }

    /// How blocks of this domain are stored.
    #[must_use]
    pub const fn encoding(&self) -> Encoding {
        self.encoding
    }

    /// Returns this domain for a late save, which must not change a block that its engine may have loaded from this node.
    #[must_use]
    pub const fn for_late_save(self) -> Self {
        Self {
            is_late_save: true,
            ..self
        }
    }

    /// Returns this domain for opaque bytes, with the lossless counterpart of `encoding`.
    #[must_use]
    pub const fn for_bytes(self, encoding: Encoding) -> Self {
        Self {
            encoding: encoding.exact(),
            ..self
        }
    }

    /// Returns this domain for blocks whose keys were already derived elsewhere under `encoding`.
    #[must_use]
    pub const fn for_made(self, encoding: Encoding) -> Self {
        Self { encoding, ..self }
    }

    /// Returns this domain for keys and values that are stored with `encoding`.
    ///
    /// A lossy encoding gets its own block keys: equal keys imply interchangeable values, and a value that is good enough for one
    /// reader may not be for another, even in the same share group. The same applies to values computed from approximated ones,
    /// however exactly they are stored.
    #[must_use]
    pub fn for_numbers(self, encoding: Encoding) -> Self {
        let effective = match encoding.terms() {
            Some(terms) => self.effective.under(&terms),
            None => self.effective,
        };
        Self {
            effective,
            encoding,
            ..self
        }
    }
}

impl AsRef<DomainTag> for Domain {
    fn as_ref(&self) -> &DomainTag {
        &self.tag
    }
}

impl Deref for Domain {
    type Target = EffectiveDomain;

    fn deref(&self) -> &EffectiveDomain {
        &self.effective
    }
}

impl AsRef<EffectiveDomain> for Domain {
    fn as_ref(&self) -> &EffectiveDomain {
        &self.effective
    }
}

#[cfg(test)]
mod tests {
    use ultrakv_cache::{Codec, DomainSecret};

    use super::*;
    use crate::Quality;

    fn lossy(error_ppm: u32, coarsest: Codec) -> Encoding {
        Encoding::Lossy(Quality {
            error_ppm,
            coarsest,
        })
    }

    #[test]
    fn a_loss_has_keys_of_its_own_for_each_contract() {
        let effective = DomainSecret::from_bytes([7; 32]).effective(0, b"");
        let plain = Domain::new(effective, ArenaId(3), DomainTag([1; 16]));
        let exact = Encoding::Exact {
            coarsest: Codec::Planes,
        };
        assert_eq!(plain.for_numbers(exact).effective, effective);
        let one = plain.for_numbers(lossy(10_000, Codec::Int8));
        let five = plain.for_numbers(lossy(50_000, Codec::Int8));
        assert!(one.effective != effective && five.effective != one.effective);
        assert_eq!((one.arena, one.tag), (plain.arena, plain.tag));
        // The target size is not part of the contract, so it does not change the keys; allowing the archive codec does.
        let smaller = plain.for_numbers(lossy(10_000, Codec::Int4));
        assert_eq!(smaller.effective, one.effective);
        let archive = plain.for_numbers(lossy(10_000, Codec::Archive));
        assert_ne!(archive.effective, one.effective);
    }

    #[test]
    fn bytes_are_never_approximated() {
        let effective = DomainSecret::from_bytes([7; 32]).effective(0, b"");
        let plain = Domain::new(effective, ArenaId(3), DomainTag([1; 16]));
        let bytes = plain.for_bytes(lossy(500_000, Codec::Archive));
        assert!(!bytes.encoding().takes_loss());
        assert_eq!(bytes.effective, effective);
    }
}
