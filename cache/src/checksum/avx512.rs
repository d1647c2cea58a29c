//! XXH3-64 with AVX-512, which no Rust library selects at run time. Short inputs and the secret come from `xxhash-rust`.
#![expect(
    unsafe_code,
    reason = "vector instructions may run only where they were detected"
)]

use std::arch::x86_64::{
    __m512i, _MM_PERM_BADC, _mm512_add_epi64, _mm512_loadu_si512, _mm512_mul_epu32,
    _mm512_mullox_epi64, _mm512_set1_epi64, _mm512_setzero_si512, _mm512_shuffle_epi32,
    _mm512_srli_epi64, _mm512_xor_si512,
};
use std::mem::transmute;

use xxhash_rust::const_xxh3::const_custom_default_secret;
use xxhash_rust::xxh3::xxh3_64_with_seed;

/// XXH3 hashes inputs up to this length with other algorithms.
const SHORT_BYTES_MAX: usize = 240;
const STRIPE_BYTES: usize = 64;
/// Stripes between two scrambles.
const ROUND_STRIPES: usize = 16;

// Where the key of each step begins in the secret.
const SCRAMBLE_AT: usize = 128;
const LAST_STRIPE_AT: usize = 121;
const MERGE_AT: usize = 11;

const PRIME32_1: u32 = 0x9E37_79B1;
const PRIME64_1: u64 = 0x9E37_79B1_85EB_CA87;
const AVALANCHE: u64 = 0x1656_6791_9E37_79F9;
const INITIAL: [u64; 8] = [
    0xC2B2_AE3D,
    PRIME64_1,
    0xC2B2_AE3D_27D4_EB4F,
    0x1656_67B1_9E37_79F9,
    0x85EB_CA77_C2B2_AE63,
    0x85EB_CA77,
    0x27D4_EB2F_1656_67C5,
    0x9E37_79B1,
];

type Stripe = [u8; STRIPE_BYTES];

/// A hash in progress. It exists only on a processor with AVX-512F.
#[derive(Clone)]
pub(super) struct Hasher {
    seed: u64,
    secret: [u8; 192],
    /// Of every whole stripe that is followed by another byte.
    sums: __m512i,
    length: usize,
    /// The end of the input, aligned to the right.
    tail: [u8; SHORT_BYTES_MAX],
}

impl Hasher {
    pub(super) fn new(seed: u64) -> Option<Self> {
        is_x86_feature_detected!("avx512f").then(|| Self {
            seed,
            secret: const_custom_default_secret(seed),
            // SAFETY: both types are 64 bytes of any value.
            sums: unsafe { transmute::<[u64; 8], __m512i>(INITIAL) },
            length: 0,
            tail: [0; SHORT_BYTES_MAX],
        })
    }

    pub(super) fn update(&mut self, bytes: &[u8]) {
        let missing = self.length.max(1).next_multiple_of(STRIPE_BYTES) - self.length;
        let (first, rest) = bytes.split_at(missing.min(bytes.len()));
        self.append(first);
        if let Some((_, followed)) = rest.split_last() {
            // SAFETY: `new` has detected AVX-512F.
            unsafe { self.add(followed.as_chunks().0) };
            self.append(rest);
        }
    }

    pub(super) fn finish(&self) -> u64 {
        match SHORT_BYTES_MAX.checked_sub(self.length) {
            Some(unused) => xxh3_64_with_seed(self.tail.split_at(unused).1, self.seed),
            // SAFETY: `new` has detected AVX-512F.
            None => unsafe { self.merge() },
        }
    }

    fn append(&mut self, bytes: &[u8]) {
        self.length += bytes.len();
        let (_, new) = bytes.split_at(bytes.len().saturating_sub(SHORT_BYTES_MAX));
        self.tail.copy_within(new.len().., 0);
        let (_, end) = self.tail.split_at_mut(SHORT_BYTES_MAX - new.len());
        end.copy_from_slice(new);
    }

    fn last_stripe(&self) -> Stripe {
        self.tail.last_chunk().copied().unwrap_or([0; STRIPE_BYTES])
    }

    /// Adds the stripe with which the input ends so far, and then these.
    #[target_feature(enable = "avx512f")]
    fn add(&mut self, mut stripes: &[Stripe]) {
        let mut keys = [_mm512_setzero_si512(); ROUND_STRIPES];
        for (at, key) in keys.iter_mut().enumerate() {
            *key = self.key(8 * at);
        }
        let (scramble, mut sums) = (self.key(SCRAMBLE_AT), self.sums);
        let mut position = (self.length / STRIPE_BYTES - 1) % ROUND_STRIPES;
        let mut part: &[Stripe] = &[self.last_stripe()];
        while !part.is_empty() {
            sums = match <&[Stripe; ROUND_STRIPES]>::try_from(part) {
                // With a known length the loop is unrolled, and the keys stay in registers.
                Ok(round) => accumulate(sums, round, &keys),
                Err(_) => accumulate(sums, part, keys.split_at(position).1),
            };
            position = (position + part.len()) % ROUND_STRIPES;
            (part, stripes) = stripes.split_at(stripes.len().min(ROUND_STRIPES - position));
            if position == 0 {
                sums = _mm512_xor_si512(sums, _mm512_srli_epi64::<47>(sums));
                sums = _mm512_xor_si512(sums, scramble);
                sums = _mm512_mullox_epi64(sums, _mm512_set1_epi64(PRIME32_1.into()));
            }
        }
        self.sums = sums;
    }

    #[target_feature(enable = "avx512f")]
    fn merge(&self) -> u64 {
        let sums = accumulate(
            self.sums,
            &[self.last_stripe()],
            &[self.key(LAST_STRIPE_AT)],
        );
        let sums = _mm512_xor_si512(sums, self.key(MERGE_AT));
        // SAFETY: both types are 64 bytes of any value.
        let pairs = unsafe { transmute::<__m512i, [[u64; 2]; 4]>(sums) };
        let length = u64::try_from(self.length).unwrap_or(u64::MAX);
        let mut hash = length.wrapping_mul(PRIME64_1);
        for [left, right] in pairs {
            let (low, high) = left.carrying_mul(right, 0);
            hash = hash.wrapping_add(low ^ high);
        }
        hash = (hash ^ (hash >> 37)).wrapping_mul(AVALANCHE);
        hash ^ (hash >> 32)
    }

    #[inline]
    #[target_feature(enable = "avx512f")]
    fn key(&self, at: usize) -> __m512i {
        let key = self.secret.split_at(at).1.first_chunk();
        load(key.unwrap_or(&[0; STRIPE_BYTES]))
    }
}

#[inline]
#[target_feature(enable = "avx512f")]
fn accumulate(mut sums: __m512i, stripes: &[Stripe], keys: &[__m512i]) -> __m512i {
    let mut plain = _mm512_setzero_si512();
    for (stripe, key) in stripes.iter().zip(keys) {
        let words = load(stripe);
        let mixed = _mm512_xor_si512(words, *key);
        let products = _mm512_mul_epu32(mixed, _mm512_srli_epi64::<32>(mixed));
        sums = _mm512_add_epi64(sums, products);
        plain = _mm512_add_epi64(plain, words);
    }
    // Each word is added to its neighbour's sum. Once for all stripes keeps the shuffle out of the loop.
    _mm512_add_epi64(sums, _mm512_shuffle_epi32::<_MM_PERM_BADC>(plain))
}

#[inline]
#[target_feature(enable = "avx512f")]
fn load(stripe: &Stripe) -> __m512i {
    // SAFETY: the reference covers the 64 bytes, and the load needs no alignment.
    unsafe { _mm512_loadu_si512(stripe.as_ptr().cast()) }
}
