//! XXH3-64 with AVX-512 or AVX2, which can copy its input in the same pass. Short inputs and the secret come from `xxhash-rust`.
#![expect(
    unsafe_code,
    reason = "vector instructions may run only where they were detected"
)]

use ultrakv_base::to_u64;
use xxhash_rust::const_xxh3::const_custom_default_secret;
use xxhash_rust::xxh3::xxh3_64_with_seed;

use super::kernels::{COPY, HASH, STREAM, avx2, avx512};

/// XXH3 hashes inputs up to this length with other algorithms.
const SHORT_BYTES_MAX: usize = 240;
pub(super) const STRIPE_BYTES: usize = 64;

// Where the key of each step begins in the secret.
const LAST_STRIPE_AT: usize = 121;
const MERGE_AT: usize = 11;

pub(super) const PRIME32_1: u32 = 0x9E37_79B1;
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

pub(super) type Stripe = [u8; STRIPE_BYTES];

/// The vector instruction set that the hasher uses.
#[derive(Clone, Copy)]
pub(super) enum Width {
    Avx2,
    Avx512,
}

/// The XXH3 accumulators. They cover every whole 64-byte stripe of the input that is followed by another byte.
#[derive(Clone)]
pub(super) struct Sums {
    pub(super) words: [u64; 8],
    pub(super) stripes: usize,
    pub(super) secret: [u8; 192],
}

impl Sums {
    pub(super) fn key(&self, at: usize) -> &Stripe {
        let key = self.secret[at..].first_chunk();
        key.unwrap_or(&[0; STRIPE_BYTES])
    }
}

/// A hash in progress. It exists only on a processor that has its instruction set.
#[derive(Clone)]
pub(super) struct Hasher {
    width: Width,
    seed: u64,
    sums: Sums,
    length: usize,
    /// The last bytes of the input, right-aligned. For a long input, only the last stripe is used.
    tail: [u8; SHORT_BYTES_MAX],
}

impl Hasher {
    pub(super) fn new(seed: u64, width: Width) -> Option<Self> {
        let is_detected = match width {
            Width::Avx2 => is_x86_feature_detected!("avx2"),
            Width::Avx512 => is_x86_feature_detected!("avx512f"),
        };
        is_detected.then(|| Self {
            width,
            seed,
            sums: Sums {
                words: INITIAL,
                stripes: 0,
                secret: const_custom_default_secret(seed),
            },
            length: 0,
            tail: [0; SHORT_BYTES_MAX],
        })
    }

    pub(super) fn update(&mut self, bytes: &[u8]) {
        let (first, rest) = bytes.split_at(self.missing().min(bytes.len()));
        self.append(first);
        if let Some((_, leading)) = rest.split_last() {
            let stripes: &[Stripe] = leading.as_chunks().0;
            // SAFETY: the slice has that many stripes, and nothing is written.
            unsafe { self.add::<HASH>(stripes.as_ptr(), std::ptr::null_mut(), stripes.len()) };
            self.append(rest);
        }
    }

    /// Bytes needed to complete the current stripe. A whole stripe if the input is empty.
    pub(super) fn missing(&self) -> usize {
        self.length.max(1).next_multiple_of(STRIPE_BYTES) - self.length
    }

    /// Copies and hashes `count` stripes, and returns the number of bytes. [`Self::missing`] must be 0.
    ///
    /// # Safety
    /// As for [`super::Checksum::copy_raw`]. `count` is at least four.
    pub(super) unsafe fn copy(
        &mut self,
        from: *const Stripe,
        to: *mut Stripe,
        count: usize,
        is_streamed: bool,
    ) -> usize {
        let leading = count - 1;
        if is_streamed && to.addr().is_multiple_of(STRIPE_BYTES) {
            // SAFETY: the caller's ranges, and `to` is aligned.
            unsafe { self.add::<STREAM>(from, to, leading) };
        } else {
            // SAFETY: the caller's ranges.
            unsafe { self.add::<COPY>(from, to, leading) };
        }
        self.length += leading * STRIPE_BYTES;
        // SAFETY: the last stripe of the caller's range. Volatile, so that it is read once.
        let last = unsafe {
            from.wrapping_add(leading)
                .cast::<Unaligned>()
                .read_volatile()
        };
        // SAFETY: the last stripe of the caller's range.
        unsafe { to.wrapping_add(leading).cast::<Unaligned>().write(last) };
        self.append(bytemuck::cast_slice(&{ last.0 }));
        count * STRIPE_BYTES
    }

    pub(super) fn finish(&self) -> u64 {
        if let Some(unused) = SHORT_BYTES_MAX.checked_sub(self.length) {
            return xxh3_64_with_seed(&self.tail[unused..], self.seed);
        }
        let words = |stripe: &Stripe| bytemuck::cast::<Stripe, [[u64; 2]; 4]>(*stripe);
        let pairs = bytemuck::cast::<[u64; 8], [[u64; 2]; 4]>(self.sums.words);
        let last = words(&self.last_stripe());
        let keys = words(self.sums.key(LAST_STRIPE_AT)).into_iter();
        let keys = keys.zip(words(self.sums.key(MERGE_AT)));
        let length = to_u64(self.length);
        let mut hash = length.wrapping_mul(PRIME64_1);
        for (([left, right], [a, b]), ([key_a, key_b], [merge_a, merge_b])) in
            pairs.into_iter().zip(last).zip(keys)
        {
            let product = |mixed: u64| (mixed & 0xFFFF_FFFF) * (mixed >> 32);
            let left = left.wrapping_add(product(a ^ key_a)).wrapping_add(b);
            let right = right.wrapping_add(product(b ^ key_b)).wrapping_add(a);
            let (low, high) = (left ^ merge_a).carrying_mul(right ^ merge_b, 0);
            hash = hash.wrapping_add(low ^ high);
        }
        hash = (hash ^ (hash >> 37)).wrapping_mul(AVALANCHE);
        hash ^ (hash >> 32)
    }

    fn append(&mut self, bytes: &[u8]) {
        self.length += bytes.len();
        let new = &bytes[bytes.len().saturating_sub(SHORT_BYTES_MAX)..];
        self.tail.copy_within(new.len().., 0);
        let end = &mut self.tail[SHORT_BYTES_MAX - new.len()..];
        end.copy_from_slice(new);
    }

    fn last_stripe(&self) -> Stripe {
        self.tail.last_chunk().copied().unwrap_or([0; STRIPE_BYTES])
    }

    /// Accumulates the last stripe of the input so far, and then `count` more from `from`, which `MODE` may also copy to `to`.
    ///
    /// # Safety
    /// As for the kernels.
    unsafe fn add<const MODE: u8>(&mut self, from: *const Stripe, to: *mut Stripe, count: usize) {
        type Kernel = unsafe fn(&mut Sums, *const Stripe, *mut Stripe, usize);
        let (hash, add): (Kernel, Kernel) = match self.width {
            Width::Avx2 => (avx2::add::<HASH>, avx2::add::<MODE>),
            Width::Avx512 => (avx512::add::<HASH>, avx512::add::<MODE>),
        };
        let last = self.last_stripe();
        // SAFETY: `new` has detected the instruction set, and `last` is one stripe.
        unsafe { hash(&mut self.sums, &last, std::ptr::null_mut(), 1) };
        // SAFETY: `new` has detected the instruction set, and the ranges are the caller's.
        unsafe { add(&mut self.sums, from, to, count) };
    }
}

/// One 64-byte XXH3 stripe of input, at an address of any alignment.
#[derive(Clone, Copy)]
#[repr(C, packed)]
struct Unaligned([u64; 8]);
