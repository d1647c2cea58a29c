//! The records of tokens, service quotas and hard pins, with compare-and-set updates.
//!
//! Only a token's digest is stored, never the token. Limits are enforced elsewhere.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use std::sync::Arc;

use serde::{Deserialize, Serialize};
use ultrakv_base::to_u64;

use super::command::{PinSet, QuotaSet, TokenSet};
use super::is_name;
use super::outcome::{Bound, Done, FieldName, Outcome, Present, Refusal};
use super::services::Sharing;

/// Maximum access tokens per cluster.
const TOKENS_MAX: usize = 16_384;
/// Maximum scopes per token.
const SCOPES_MAX: usize = 64;
/// Maximum hard pins per cluster.
const PINS_MAX: usize = 65_536;

/// BLAKE3 digest of a token. Tokens are long and random, so the digest reveals nothing. `Debug` prints only its first bytes.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct TokenDigest(pub [u8; 32]);

impl fmt::Debug for TokenDigest {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let [a, b, c, d, ..] = self.0;
        write!(f, "TokenDigest({a:02x}{b:02x}{c:02x}{d:02x}…)")
    }
}

/// The metadata record of one access token.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct TokenRecord {
    /// The access token's human-readable name.
    pub name: String,
    /// The scopes that the token grants.
    pub scopes: BTreeSet<String>,
    /// The token's expiry time; `None` if it never expires.
    pub expires_unix_ms: Option<u64>,
    /// The log index at which the token's record was written.
    pub written_index: u64,
}

/// The limits of one service; none where there is no limit.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct QuotaRecord {
    /// The service's limit on the bytes of its blocks and entries.
    pub bytes_max: Option<u64>,
    /// The service's limit on the tokens of its blocks.
    pub tokens_max: Option<u64>,
    /// The service's limit on requests per minute, over all nodes.
    pub requests_per_minute_max: Option<u64>,
    /// The service's limit on the bytes of its hard-pinned blocks.
    pub pinned_bytes_max: Option<u64>,
    /// The log index at which the quota record was written. The value in a command is ignored.
    pub written_index: u64,
}

/// The identity of a block that may be pinned: its domain and its key.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct PinKey {
    /// The domain of the pinned block.
    pub sharing: Sharing,
    /// The block's key.
    pub key: [u8; 32],
}

/// One hard pin.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct PinRecord {
    /// The size of the pinned block, in bytes.
    pub bytes: u64,
    /// When the block was pinned.
    pub at_unix_ms: u64,
}

/// The cluster's access tokens, service quotas and hard pins.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Access {
    tokens: BTreeMap<TokenDigest, Arc<TokenRecord>>,
    quotas: BTreeMap<String, QuotaRecord>,
    pins: BTreeMap<PinKey, PinRecord>,
    /// Total pinned bytes per domain.
    pinned_bytes: BTreeMap<Sharing, u64>,
}

impl Access {
    /// The access token with this digest, expired or not.
    #[must_use]
    pub fn token(&self, digest: &TokenDigest) -> Option<&Arc<TokenRecord>> {
        self.tokens.get(digest)
    }

    /// Every token, expired or not.
    pub fn tokens(&self) -> impl Iterator<Item = (&TokenDigest, &Arc<TokenRecord>)> {
        self.tokens.iter()
    }

    /// A service's quota.
    #[must_use]
    pub fn quota(&self, service: &str) -> Option<&QuotaRecord> {
        self.quotas.get(service)
    }

    /// Every quota, by service.
    pub fn quotas(&self) -> impl Iterator<Item = (&str, &QuotaRecord)> {
        let quotas = self.quotas.iter();
        quotas.map(|(service, quota)| (service.as_str(), quota))
    }

    /// The record of this block's hard pin, if it has one.
    #[must_use]
    pub fn pin(&self, pin: &PinKey) -> Option<&PinRecord> {
        self.pins.get(pin)
    }

    /// Every hard pin.
    pub fn pins(&self) -> impl Iterator<Item = (&PinKey, &PinRecord)> {
        self.pins.iter()
    }

    pub(super) fn is_valid(&self) -> bool {
        let mut pinned_bytes = BTreeMap::new();
        for (pin, record) in &self.pins {
            let bytes: &mut u64 = pinned_bytes.entry(pin.sharing.clone()).or_default();
            *bytes = bytes.saturating_add(record.bytes);
        }
        pinned_bytes.retain(|_, bytes| *bytes > 0);
        pinned_bytes == self.pinned_bytes
            && self.tokens.len() <= TOKENS_MAX
            && self.pins.len() <= PINS_MAX
            && self.quotas.len() <= super::SERVICES_MAX
            && self
                .tokens
                .values()
                .all(|token| scopes_fit(&token.name, &token.scopes).is_ok())
    }

    pub(super) fn set_token(&mut self, set: &TokenSet, index: u64) -> Outcome {
        if let Err(refusal) = scopes_fit(&set.name, &set.scopes) {
            return Outcome::Refused(refusal);
        }
        let present = self.tokens.get(&set.digest);
        if present.map(|record| record.written_index) != set.replaces {
            return Outcome::Stale(Present::Token(
                present.map(|record| TokenRecord::clone(record)),
            ));
        }
        if present.is_none() && self.tokens.len() >= TOKENS_MAX {
            return full(Bound::Tokens, TOKENS_MAX);
        }
        let record = TokenRecord {
            name: set.name.clone(),
            scopes: set.scopes.clone(),
            expires_unix_ms: set.expires_unix_ms,
            written_index: index,
        };
        self.tokens.insert(set.digest, Arc::new(record));
        Outcome::Applied(Done::Set)
    }

    pub(super) fn remove_token(&mut self, digest: &TokenDigest) -> Outcome {
        let was = self.tokens.remove(digest);
        Outcome::Applied(was.map_or(Done::Already, |_| Done::Set))
    }

    pub(super) fn set_quota(&mut self, set: &QuotaSet, index: u64) -> Outcome {
        let present = self.quotas.get(&set.service).copied();
        if present.map(|record| record.written_index) != set.replaces {
            return Outcome::Stale(Present::Quota(present));
        }
        match set.quota {
            Some(quota) => {
                let quota = QuotaRecord {
                    written_index: index,
                    ..quota
                };
                self.quotas.insert(set.service.clone(), quota);
            }
            None => {
                self.quotas.remove(&set.service);
            }
        }
        Outcome::Applied(Done::Set)
    }

    /// Pins or unpins a block. `sharers` are the services that share its domain. Together they may pin as much as the largest of
    /// their quotas allows.
    pub(super) fn set_pin<'a>(
        &mut self,
        set: &PinSet,
        sharers: impl Iterator<Item = &'a str>,
    ) -> Outcome {
        let present = self.pins.get(&set.pin).copied();
        if present.map(|present| present.bytes) == set.bytes {
            return Outcome::Applied(Done::Already);
        }
        let pinned = self.pinned_bytes.get(&set.pin.sharing);
        let others = pinned.map_or(0, |bytes| {
            bytes.saturating_sub(present.map_or(0, |present| present.bytes))
        });
        let Some(bytes) = others.checked_add(set.bytes.unwrap_or(0)) else {
            return Outcome::Refused(Refusal::Full {
                what: Bound::PinnedBytes,
                max: u64::MAX,
            });
        };
        if let Some(pinned) = set.bytes {
            let quota = |service| self.quota(service).and_then(|quota| quota.pinned_bytes_max);
            let most = sharers.map(|service| quota(service).unwrap_or(u64::MAX));
            let most = most.max().unwrap_or(u64::MAX);
            if bytes > most {
                return Outcome::Refused(Refusal::Full {
                    what: Bound::PinnedBytes,
                    max: most,
                });
            }
            if present.is_none() && self.pins.len() >= PINS_MAX {
                return full(Bound::Pins, PINS_MAX);
            }
            let record = PinRecord {
                bytes: pinned,
                at_unix_ms: set.at_unix_ms,
            };
            self.pins.insert(set.pin.clone(), record);
        } else {
            self.pins.remove(&set.pin);
        }
        if bytes == 0 {
            self.pinned_bytes.remove(&set.pin.sharing);
        } else {
            self.pinned_bytes.insert(set.pin.sharing.clone(), bytes);
        }
        Outcome::Applied(Done::Set)
    }

    /// Drops the quota of a removed service.
    pub(super) fn forget_service(&mut self, service: &str) {
        self.quotas.remove(service);
    }

    /// Drops the pins of a purged or removed domain.
    pub(super) fn forget_pins(&mut self, sharing: &Sharing) {
        self.pins.retain(|pin, _| pin.sharing != *sharing);
        self.pinned_bytes.remove(sharing);
    }
}

fn full(what: Bound, max: usize) -> Outcome {
    let max = to_u64(max);
    Outcome::Refused(Refusal::Full { what, max })
}

fn scopes_fit(name: &str, scopes: &BTreeSet<String>) -> Result<(), Refusal> {
    if !is_name(name) {
        return Err(Refusal::Field {
            field: FieldName::Name,
        });
    }
    if scopes.len() > SCOPES_MAX || !scopes.iter().all(|scope| is_name(scope)) {
        return Err(Refusal::Field {
            field: FieldName::Scope,
        });
    }
    Ok(())
}
