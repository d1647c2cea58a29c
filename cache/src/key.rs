//! Key derivation: block keys, the domains that they belong to, and their slots.
//!
//! Every derivation is BLAKE3 with its own context string, over an encoding in which each field has a fixed length or a length
//! prefix. Different inputs therefore never hash the same bytes, and keys of different kinds never coincide.
//!
//! ```text
//! domain secret ──generation, salt──▶ effective domain ──model inputs──▶ key space ──parent, tokens──▶ block key
//!                                                      ──name──────────▶ opaque key
//!                                                      ──model, layout─▶ namespace ──parent, name───▶ block key
//! ```

use std::cell::Cell;
use std::fmt;
use std::str::FromStr;

use thiserror::Error;
use ultrakv_base::{to_u64, to_usize};

use crate::layout::{BlockLayout, LAYOUT_VERSION};
use crate::user::{UserKeys, marked};

/// Maximum blocks in a run: consecutive blocks of a chain that share one slot, and so one table of the directory.
pub const PLACEMENT_RUN_BLOCKS: usize = 16;

/// Whether the block at `depth` is the first of a run.
///
/// Runs are short near the root, where chains mostly diverge. Stored formats depend on these boundaries.
pub(crate) const fn begins_run(depth: usize) -> bool {
    match depth {
        0..=2 => true,
        3..64 => depth.is_multiple_of(4),
        _ => depth.is_multiple_of(PLACEMENT_RUN_BLOCKS),
    }
}

/// Number of slots: the fixed partitions of the key space, and the unit of ownership. The same as in Redis, so that its cluster
/// clients agree.
pub const SLOT_COUNT: u16 = 16_384;

const CONTEXT_DOMAIN: &str = "UltraKV 2026-11 effective domain v1";
const CONTEXT_TAG: &str = "UltraKV 2026-11 domain tag v1";
const CONTEXT_SPACE: &str = "UltraKV 2026-11 chained block key space v1";
const CONTEXT_OPAQUE: &str = "UltraKV 2026-11 opaque block key v1";
const CONTEXT_NAMESPACE: &str = "UltraKV 2026-12 engine namespace v1";
const CONTEXT_ENTRY: &str = "UltraKV 2026-11 domain of entries v1";
const CONTEXT_TERMS: &str = "UltraKV 2026-11 domain under terms v1";
const CONTEXT_FINGERPRINT: &str = "UltraKV 2026-11 domain fingerprint v1";

/// Name of a block: a digest of everything that produced it. Equal keys mean interchangeable values.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct BlockKey([u8; 32]);

impl BlockKey {
    /// A uniformly distributed key for simulations and benchmarks. It costs far less than a digest, and anyone can predict it.
    pub fn pseudorandom(seed: u64) -> Self {
        let mut bytes = [0; 32];
        let mut rng = crate::policy::rng::SplitMix64::new(seed);
        bytes
            .as_chunks_mut()
            .0
            .fill_with(|| rng.next().to_le_bytes());
        Self::from_bytes(bytes)
    }

    /// The key with these bytes.
    pub const fn from_bytes(bytes: [u8; 32]) -> Self {
        Self(bytes)
    }

    /// The key's bytes.
    pub const fn as_bytes(&self) -> &[u8; 32] {
        &self.0
    }

    /// The slot this key falls into when it is the first of a run; a block lives in the slot of its run's first block.
    pub const fn slot(&self) -> u16 {
        // The last bytes, because tables inside a shard hash by the first ones: keys of one slot still spread there.
        let [.., a, b] = self.0;
        u16::from_be_bytes([a, b]) % SLOT_COUNT
    }
}

impl fmt::Display for BlockKey {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.0.iter().try_for_each(|byte| write!(f, "{byte:02x}"))
    }
}

impl fmt::Debug for BlockKey {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let [a, b, c, d, ..] = self.0;
        write!(f, "BlockKey({a:02x}{b:02x}{c:02x}{d:02x}…)")
    }
}

impl FromStr for BlockKey {
    type Err = ParseKeyError;

    /// Reads the 64 hexadecimal digits that [`fmt::Display`] writes; either case.
    fn from_str(text: &str) -> Result<Self, ParseKeyError> {
        let digits = text.as_bytes();
        if digits.len() != 64 {
            return Err(ParseKeyError::Length {
                digits: digits.len(),
            });
        }
        let mut bytes = [0; 32];
        for (byte, pair) in bytes.iter_mut().zip(digits.as_chunks::<2>().0) {
            for digit in pair {
                let value = match digit {
                    b'0'..=b'9' => digit - b'0',
                    b'a'..=b'f' => digit - b'a' + 10,
                    b'A'..=b'F' => digit - b'A' + 10,
                    _ => return Err(ParseKeyError::Digit),
                };
                *byte = *byte << 4 | value;
            }
        }
        Ok(Self(bytes))
    }
}

/// Why a text is not a block key.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Error)]
pub enum ParseKeyError {
    /// The text does not have the 64 digits of a block key.
    #[error("a block key has 64 hexadecimal digits, not {digits}")]
    Length {
        /// The length of the text that was given as a block key, in bytes.
        digits: usize,
    },
    /// The text has a character other than the hexadecimal digits `0-9a-fA-F`.
    #[error("a block key must contain only hexadecimal digits")]
    Digit,
}

impl ParseKeyError {
    /// A stable error code for logs and responses.
    pub const fn code(&self) -> &'static str {
        match self {
            Self::Length { .. } => "key_length",
            Self::Digit => "key_digit",
        }
    }
}

/// The secret that separates one service's keys from another's. Never printed.
#[derive(Clone, Copy, PartialEq, Eq)]
pub struct DomainSecret([u8; 32]);

impl DomainSecret {
    /// The secret with these bytes, which a caller drew at random.
    pub const fn from_bytes(bytes: [u8; 32]) -> Self {
        Self(bytes)
    }

    /// Derives the domain for keys. A different `generation` (after a purge) or `salt` (chosen by a client) gives a different
    /// domain, from which nothing stored under the old one can be addressed.
    pub fn effective(&self, generation: u64, salt: &[u8]) -> EffectiveDomain {
        let mut hash = blake3::Hasher::new_derive_key(CONTEXT_DOMAIN);
        hash.update(&self.0);
        hash.update(&generation.to_le_bytes());
        hash.update(&length(salt));
        hash.update(salt);
        EffectiveDomain(*hash.finalize().as_bytes())
    }

    /// Returns the id that nodes use for this domain at one generation. It reveals nothing of the secret, and no key can be derived
    /// from it.
    pub fn tag(&self, generation: u64) -> [u8; 16] {
        let mut hash = blake3::Hasher::new_derive_key(CONTEXT_TAG);
        hash.update(&self.0);
        hash.update(&generation.to_le_bytes());
        let [tag @ .., _, _, _, _, _, _, _, _, _, _, _, _, _, _, _, _] =
            *hash.finalize().as_bytes();
        tag
    }
}

impl fmt::Debug for DomainSecret {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("DomainSecret(redacted)")
    }
}

/// The root of key derivation: secret, purge generation and salt combined. As sensitive as the secret, so never printed.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct EffectiveDomain([u8; 32]);

impl EffectiveDomain {
    /// The domain with these bytes.
    pub const fn from_bytes(bytes: [u8; 32]) -> Self {
        Self(bytes)
    }

    /// The domain's bytes. They suffice to derive every block key of the domain: keep them inside the process.
    pub const fn as_bytes(&self) -> &[u8; 32] {
        &self.0
    }

    /// Returns the name under which this domain's entries are stored, within its tag. Half a digest is enough: without the secret,
    /// an attacker can try only one salt per request, and a collision takes 2^64 tries.
    pub fn entry_name(&self) -> [u8; 16] {
        thread_local! {
            /// The last result. A request needs it several times, and the digest costs more than a lookup of an entry.
            static LAST: Cell<Option<(EffectiveDomain, [u8; 16])>> = const { Cell::new(None) };
        }
        if let Some((_, name)) = LAST.get().filter(|last| last.0 == *self) {
            return name;
        }
        let digest = blake3::derive_key(CONTEXT_ENTRY, &self.0);
        let mut name = [0; 16];
        name.copy_from_slice(&digest[..16]);
        LAST.set(Some((*self, name)));
        name
    }

    /// Derives a subdomain whose values are interchangeable only under `terms`, such as an accepted error. Its keys cannot be
    /// derived without the same terms, so a reader with stricter terms never gets its blocks.
    #[must_use]
    pub fn under(&self, terms: &[u8]) -> Self {
        let mut hash = blake3::Hasher::new_derive_key(CONTEXT_TERMS);
        hash.update(&self.0);
        hash.update(&length(terms));
        hash.update(terms);
        Self(*hash.finalize().as_bytes())
    }

    /// An id for logs and file names that reveals nothing of the secret.
    pub fn fingerprint(&self) -> u64 {
        let digest = blake3::derive_key(CONTEXT_FINGERPRINT, &self.0);
        let [a, b, c, d, e, f, g, h, ..] = digest;
        u64::from_be_bytes([a, b, c, d, e, f, g, h])
    }
}

impl fmt::Debug for EffectiveDomain {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(
            f,
            "EffectiveDomain(redacted, fingerprint {:016x})",
            self.fingerprint()
        )
    }
}

/// Everything besides the tokens that determines the values that a model computes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct KeyInputs {
    /// The digest of the model's weights.
    pub weights: [u8; 32],
    /// The digest of the model's adapter, such as a LoRA; zeros for none.
    pub adapter: [u8; 32],
    /// Digest of the rotary embedding's configuration, scaling included.
    pub rope: [u8; 32],
    /// The shape and element type of the model's blocks.
    pub layout: BlockLayout,
    /// Tokens a block covers.
    pub block_tokens: u32,
}

/// Where a block lives: its key, and the key of its run's first block, which decides the slot.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct BlockAddress {
    /// Key of the block.
    pub key: BlockKey,
    /// The key of the first block of this block's run.
    pub run: BlockKey,
}

impl BlockAddress {
    /// The address of the block that follows a chain, given from its root.
    pub const fn after(chain: &[Self], key: BlockKey) -> Self {
        let run = match chain.last() {
            Some(parent) if !begins_run(chain.len()) => parent.run,
            _ => key,
        };
        Self { key, run }
    }

    /// The address of an attachment of a chain's last block: a child that belongs to no longer chain, such as a recurrent state.
    /// None if the chain is empty.
    pub fn attached(chain: &[Self], name: &str) -> Option<Self> {
        let hash = blake3::keyed_hash(&chain.last()?.key.0, name.as_bytes());
        Some(Self::after(chain, BlockKey(*hash.as_bytes())))
    }

    /// The slot of the run, and so of the block.
    pub const fn slot(&self) -> u16 {
        self.run.slot()
    }
}

/// All chained keys of one model under one domain: their common inputs, hashed once.
#[derive(Clone)]
pub struct KeySpace {
    key: [u8; 32],
    block_tokens: usize,
    user: Option<UserKeys>,
}

impl KeySpace {
    /// The key space of `inputs` under `domain`.
    pub fn new(domain: &EffectiveDomain, inputs: &KeyInputs) -> Self {
        let mut hash = blake3::Hasher::new_derive_key(CONTEXT_SPACE);
        hash.update(&domain.0);
        hash.update(&inputs.weights);
        hash.update(&inputs.adapter);
        hash.update(&inputs.rope);
        hash.update(&[LAYOUT_VERSION]);
        hash.update(&inputs.layout.encode());
        hash.update(&inputs.block_tokens.to_le_bytes());
        Self {
            key: *hash.finalize().as_bytes(),
            block_tokens: to_usize(inputs.block_tokens),
            user: None,
        }
    }

    /// The part of this key space that belongs to a user; all of it for `None`.
    #[must_use]
    pub fn for_user(self, user: Option<UserKeys>) -> Self {
        let key = user.map_or(self.key, |user| user.derive(&self.key));
        Self { key, user, ..self }
    }

    /// The addresses of all whole blocks of `tokens`, in order. A remainder shorter than a block has no key.
    pub fn chain(&self, tokens: &[u32]) -> Vec<BlockAddress> {
        if self.block_tokens == 0 {
            return Vec::new();
        }
        let mut addresses = Vec::with_capacity(tokens.len() / self.block_tokens);
        let mut bytes = Vec::new();
        for block in tokens.chunks_exact(self.block_tokens) {
            let parent = addresses.last().map(|parent: &BlockAddress| &parent.key);
            let key = self.hash(parent, block, &[], &mut bytes);
            addresses.push(BlockAddress::after(&addresses, key));
        }
        addresses
    }

    /// The key of the block after `parent` that covers `tokens` and the images or sounds that `multimodal` identifies.
    pub fn child(&self, parent: Option<&BlockKey>, tokens: &[u32], multimodal: &[u8]) -> BlockKey {
        self.hash(parent, tokens, multimodal, &mut Vec::new())
    }

    /// Encodes into `bytes` (kept by the caller so that a chain allocates once) and hashes in one go:
    /// `has parent 1, parent 32, token count LE64, tokens LE32 each, multimodal length LE64, multimodal`.
    fn hash(
        &self,
        parent: Option<&BlockKey>,
        tokens: &[u32],
        multimodal: &[u8],
        bytes: &mut Vec<u8>,
    ) -> BlockKey {
        bytes.clear();
        bytes.push(u8::from(parent.is_some()));
        bytes.extend_from_slice(parent.map_or(&[0; 32], |parent| &parent.0));
        bytes.extend_from_slice(&length(tokens));
        for token in tokens {
            bytes.extend_from_slice(&token.to_le_bytes());
        }
        bytes.extend_from_slice(&length(multimodal));
        bytes.extend_from_slice(multimodal);
        marked(self.user, *blake3::keyed_hash(&self.key, bytes).as_bytes())
    }
}

impl fmt::Debug for KeySpace {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(
            f,
            "KeySpace(redacted, {} tokens a block)",
            self.block_tokens
        )
    }
}

/// The key space of an external engine that names its blocks itself. It derives chained block keys from those names.
#[derive(Clone, PartialEq, Eq)]
pub struct Namespace([u8; 32], Option<UserKeys>);

impl Namespace {
    /// The namespace of a model and an encoded layout (empty for none) under `domain`.
    pub fn new(domain: &EffectiveDomain, model: &str, layout: &[u8]) -> Self {
        let mut hash = blake3::Hasher::new_derive_key(CONTEXT_NAMESPACE);
        hash.update(&domain.0);
        hash.update(&length(model.as_bytes()));
        hash.update(model.as_bytes());
        hash.update(layout);
        Self(*hash.finalize().as_bytes(), None)
    }

    /// The part of this namespace that belongs to a user; all of it for `None`.
    #[must_use]
    pub fn for_user(self, user: Option<UserKeys>) -> Self {
        Self(user.map_or(self.0, |user| user.derive(&self.0)), user)
    }

    /// As [`BlockAddress::attached`], for a chain of this namespace.
    pub fn attached(&self, chain: &[BlockAddress], name: &str) -> Option<BlockAddress> {
        let BlockKey(digest) = BlockAddress::attached(chain, name)?.key;
        Some(BlockAddress::after(chain, marked(self.1, digest)))
    }

    /// The addresses of the blocks with these names, from block 0. Each key covers the names before it, so equal names in
    /// different prefixes are different blocks.
    pub fn chain<'a>(&self, names: impl Iterator<Item = &'a [u8]>) -> Vec<BlockAddress> {
        let mut addresses = Vec::new();
        self.extend(&mut addresses, names);
        addresses
    }

    /// Appends the addresses of the blocks with these names to a chain of this namespace.
    pub fn extend<'a>(&self, chain: &mut Vec<BlockAddress>, names: impl Iterator<Item = &'a [u8]>) {
        chain.reserve(names.size_hint().0);
        let mut bytes = Vec::new();
        for name in names {
            bytes.clear();
            bytes.extend_from_slice(chain.last().map_or(&[0; 32], |parent| &parent.key.0));
            bytes.extend_from_slice(name);
            let key = marked(self.1, *blake3::keyed_hash(&self.0, &bytes).as_bytes());
            chain.push(BlockAddress::after(chain, key));
        }
    }
}

impl fmt::Debug for Namespace {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("Namespace(redacted)")
    }
}

/// Derives the key of a block that a client named itself. It depends on the domain, so a service cannot guess another service's keys.
pub fn opaque_key(domain: &EffectiveDomain, name: &[u8]) -> BlockKey {
    let mut hash = blake3::Hasher::new_derive_key(CONTEXT_OPAQUE);
    hash.update(&domain.0);
    hash.update(name);
    BlockKey(*hash.finalize().as_bytes())
}

/// The slot of an entry: CRC16 of its hash tag (the part between the first `{` and the next `}`, when not empty), or of
/// the whole key.
///
/// # Source
/// Redis cluster specification, "Hash tags"; CRC-16/XMODEM.
pub fn entry_slot(key: &[u8]) -> u16 {
    crc16(hash_tag(key)) % SLOT_COUNT
}

fn hash_tag(key: &[u8]) -> &[u8] {
    let tag = key.iter().position(|byte| *byte == b'{').and_then(|open| {
        let after = key.get(open + 1..)?;
        let close = after.iter().position(|byte| *byte == b'}')?;
        after.get(..close)
    });
    tag.filter(|tag| !tag.is_empty()).unwrap_or(key)
}

/// Polynomial 0x1021, initial value 0, no reflection. The shifts are the polynomial's terms, applied to a whole byte at once.
fn crc16(bytes: &[u8]) -> u16 {
    bytes.iter().fold(0, |crc: u16, byte| {
        let top = crc >> 8 ^ u16::from(*byte);
        let top = top ^ top >> 4;
        crc << 8 ^ top << 12 ^ top << 5 ^ top
    })
}

fn length<T>(slice: &[T]) -> [u8; 8] {
    to_u64(slice.len()).to_le_bytes()
}

#[cfg(test)]
mod tests;
