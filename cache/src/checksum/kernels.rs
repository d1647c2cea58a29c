//! The inner loop of XXH3 for AVX2 and for AVX-512. Each stripe is loaded once, and then hashed and stored from the register.
#![expect(unsafe_code, reason = "vector loads and stores take raw pointers")]

/// Kernel mode: hash the input without copying it.
pub(super) const HASH: u8 = 0;
/// Kernel mode: hash the input and copy it.
pub(super) const COPY: u8 = 1;
/// Kernel mode: hash and copy, with non-temporal stores, which do not read the destination into the processor's cache first.
pub(super) const STREAM: u8 = 2;

/// XXH3 stripes between two scrambles of the accumulators.
const ROUND_STRIPES: usize = 16;
/// Offset in the XXH3 secret of the key that scrambles the accumulators.
const SCRAMBLE_AT: usize = 128;
/// How many stripes ahead the source is prefetched. The processor's own prefetcher stops at each page.
const PREFETCH_STRIPES: usize = 32;

/// Defines `add` for a vector type. One stripe is `$lanes` vectors.
macro_rules! kernel {
    ($name:ident, $feature:literal, $vector:ident, $lanes:literal,
     $load:ident, $store:ident, $stream:ident, $xor:ident, $add:ident, $multiply:ident,
     $right:ident, $left:ident, $shuffle:ident, $splat:ident) => {
        pub(super) mod $name {
            use std::arch::x86_64::{
                _MM_HINT_T0, _mm_prefetch, _mm_sfence, $add, $left, $load, $multiply, $right,
                $shuffle, $splat, $store, $stream, $vector, $xor,
            };

            use super::super::vector::{PRIME32_1, Stripe, Sums};
            use super::{COPY, PREFETCH_STRIPES, ROUND_STRIPES, SCRAMBLE_AT, STREAM};

            /// Adds `count` XXH3 stripes (64 bytes each) to the hash's accumulators.
            ///
            /// # Safety
            /// `from` is valid for reading `count` stripes and, unless the mode is `HASH`, `to` for writing them. With `STREAM`,
            /// `to` is aligned to a stripe.
            #[target_feature(enable = $feature)]
            pub(in super::super) unsafe fn add<const MODE: u8>(
                sums: &mut Sums,
                mut from: *const Stripe,
                mut to: *mut Stripe,
                mut count: usize,
            ) {
                let mut words = vectors(&bytemuck::cast(sums.words));
                while count > 0 {
                    let position = sums.stripes % ROUND_STRIPES;
                    let length = count.min(ROUND_STRIPES - position);
                    let mut plain = [$splat(0); $lanes];
                    let mut step = |at: usize| {
                        _mm_prefetch::<_MM_HINT_T0>(from.wrapping_add(PREFETCH_STRIPES).cast());
                        let lanes = words
                            .iter_mut()
                            .zip(&mut plain)
                            .zip(vectors(sums.key(8 * at)));
                        for (lane, ((sum, plain), key)) in lanes.enumerate() {
                            let from = from.cast::<$vector>().wrapping_add(lane);
                            // SAFETY: fewer than `count` stripes are read.
                            let data = unsafe { $load(from.cast()) };
                            let to = to.cast::<$vector>().wrapping_add(lane);
                            match MODE {
                                // SAFETY: fewer than `count` stripes are written.
                                COPY => unsafe { $store(to.cast(), data) },
                                // SAFETY: the same, and `to` is aligned.
                                STREAM => unsafe { $stream(to.cast(), data) },
                                _ => {}
                            }
                            let mixed = $xor(data, key);
                            *sum = $add(*sum, $multiply(mixed, $right::<32>(mixed)));
                            *plain = $add(*plain, data);
                        }
                        from = from.wrapping_add(1);
                        to = to.wrapping_add(1);
                    };
                    if length == ROUND_STRIPES {
                        // With a known length the loop is unrolled.
                        (0..ROUND_STRIPES).for_each(&mut step);
                    } else {
                        (position..position + length).for_each(&mut step);
                    }
                    sums.stripes += length;
                    count -= length;
                    let keys = vectors(sums.key(SCRAMBLE_AT));
                    for ((sum, plain), key) in words.iter_mut().zip(plain).zip(keys) {
                        // Each word is added to its neighbour's sum. Doing this once for all stripes keeps the shuffle out of the loop.
                        *sum = $add(*sum, $shuffle::<0b0100_1110>(plain));
                        if sums.stripes.is_multiple_of(ROUND_STRIPES) {
                            let mixed = $xor($xor(*sum, $right::<47>(*sum)), key);
                            let prime = $splat(PRIME32_1.into());
                            let high = $multiply($right::<32>(mixed), prime);
                            *sum = $add($multiply(mixed, prime), $left::<32>(high));
                        }
                    }
                }
                if MODE == STREAM {
                    // Non-temporal stores are weakly ordered and need a fence.
                    _mm_sfence();
                }
                // SAFETY: both types are 64 bytes of any value.
                sums.words = unsafe { std::mem::transmute::<[$vector; $lanes], [u64; 8]>(words) };
            }

            #[inline]
            fn vectors(stripe: &Stripe) -> [$vector; $lanes] {
                // SAFETY: both types are 64 bytes of any value.
                unsafe { std::mem::transmute::<Stripe, [$vector; $lanes]>(*stripe) }
            }
        }
    };
}

kernel! {
    avx2, "avx2", __m256i, 2,
    _mm256_loadu_si256, _mm256_storeu_si256, _mm256_stream_si256, _mm256_xor_si256, _mm256_add_epi64, _mm256_mul_epu32,
    _mm256_srli_epi64, _mm256_slli_epi64, _mm256_shuffle_epi32, _mm256_set1_epi64x
}
kernel! {
    avx512, "avx512f", __m512i, 1,
    _mm512_loadu_si512, _mm512_storeu_si512, _mm512_stream_si512, _mm512_xor_si512, _mm512_add_epi64, _mm512_mul_epu32,
    _mm512_srli_epi64, _mm512_slli_epi64, _mm512_shuffle_epi32, _mm512_set1_epi64
}
