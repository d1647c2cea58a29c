//! The `cache_salt` that model servers get for a service's requests. Engines pass it back with their blocks.
//!
//! It has 64 hexadecimal digits: 16 for the service, 16 for its purge generation, and 32 for the user. All are keyed digests.

use ultrakv_cache::{EffectiveDomain, opaque_key};

use super::services::KeySource;

/// Not UTF-8, so that it cannot equal a client's block name.
const NAME: &[u8] = b"\xffultrakv:salt for servers v2";
const UNNAMED: &[u8] = b"\xffultrakv:salt for servers";
const FIELD_DIGITS: usize = 16;

/// The part of a salt that all users of a service share.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct SaltPrefix {
    /// Stays the same when the service is cleared.
    pub service: u64,
    /// Changes when the service is cleared.
    pub generation: u64,
}

impl SaltPrefix {
    /// The prefix of any text that has the form of such a salt.
    #[must_use]
    pub fn parse(salt: &str) -> Option<Self> {
        let field = |at: usize| u64::from_str_radix(salt.get(at..at + FIELD_DIGITS)?, 16).ok();
        Some(Self {
            service: field(0)?,
            generation: field(FIELD_DIGITS)?,
        })
    }
}

fn digest(domain: &EffectiveDomain) -> [u64; 4] {
    let mut words = [0; 4];
    for (word, bytes) in words
        .iter_mut()
        .zip(opaque_key(domain, NAME).as_bytes().as_chunks().0)
    {
        *word = u64::from_be_bytes(*bytes);
    }
    words
}

/// The salt that model servers get for a caller's lossless domain, if its service has no salts that name it.
#[must_use]
pub fn unnamed_salt(domain: &EffectiveDomain) -> String {
    let salt = blake3::Hash::from_bytes(*opaque_key(domain, UNNAMED).as_bytes());
    salt.to_hex().as_str().to_owned()
}

impl KeySource {
    pub(super) fn unnamed_salt(&self, cache_salt: &str) -> String {
        unnamed_salt(&self.effective(cache_salt.as_bytes()))
    }

    /// The prefix of the salts that derive from these keys.
    #[must_use]
    pub fn salt_prefix(&self) -> SaltPrefix {
        let [service, ..] = digest(
            &Self {
                generation: 0,
                ..*self
            }
            .effective(b""),
        );
        let [_, generation, ..] = digest(&self.effective(b""));
        SaltPrefix {
            service,
            generation,
        }
    }

    /// The salt for a client's own `cache_salt`, which may be empty.
    #[must_use]
    pub fn server_salt(&self, cache_salt: &str) -> String {
        let SaltPrefix {
            service,
            generation,
        } = self.salt_prefix();
        let [.., high, low] = digest(&self.effective(cache_salt.as_bytes()));
        format!("{service:016x}{generation:016x}{high:016x}{low:016x}")
    }
}

#[cfg(test)]
mod tests {
    use super::super::Secret;
    use super::*;

    #[test]
    fn a_salt_keeps_its_golden_text_and_names_its_service_after_a_purge() {
        let keys = KeySource {
            secret: Secret::generate([5; 32]),
            generation: 3,
        };
        let salt = keys.server_salt("ann");
        assert_eq!(salt, include_str!("../../golden/server-salt-v2").trim());
        assert_ne!(salt, keys.server_salt("bob"));
        assert_eq!(SaltPrefix::parse(&salt), Some(keys.salt_prefix()));
        let purged = KeySource {
            generation: 4,
            ..keys
        }
        .salt_prefix();
        assert_eq!(purged.service, keys.salt_prefix().service);
        assert_ne!(purged, keys.salt_prefix());
    }
}
