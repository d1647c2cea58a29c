//! AVX2 intrinsics for operations that compilers do not vectorize on their own. Call them only through the parent module's
//! functions, which establish that the CPU supports AVX2.

use core::arch::x86_64 as x86;

use super::{LANES, LOOKUPS, RANKS, Simd};

/// Instructions of avx2: only [`super::Isa::run`] leads into a kernel with them.
#[derive(Clone, Copy)]
pub(super) struct Avx2;

impl Simd for Avx2 {
    #[inline(always)]
    fn transpose(square: &mut [[u16; LANES]; LANES]) {
        // SAFETY: kernels run with this type only where avx2 was detected.
        unsafe { transpose(square) }
    }

    #[inline(always)]
    fn look_up(table: &[u8; 16], indices: &mut [u8; LOOKUPS]) {
        // SAFETY: kernels run with this type only where avx2 was detected.
        unsafe { look_up(table, indices) }
    }

    #[inline(always)]
    fn rank(table: &[u8; 16], bytes: &mut [u8; RANKS]) {
        for part in bytes.as_chunks_mut().0 {
            // SAFETY: kernels run with this type only where avx2 was detected.
            unsafe { rank(table, part) }
        }
    }

    #[inline(always)]
    fn nibbles(bytes: &[u8; LANES]) -> [[u16; LANES]; 2] {
        // SAFETY: kernels run with this type only where avx2 was detected.
        unsafe { nibbles(bytes) }
    }

    #[inline(always)]
    fn cross_words(rows: [&mut [u16; LANES]; 4]) {
        // SAFETY: kernels run with this type only where avx2 was detected.
        unsafe { cross_words(rows) }
    }

    #[inline(always)]
    fn cross_floats(rows: [&mut [f32; LANES]; 4]) {
        // SAFETY: kernels run with this type only where avx2 was detected.
        unsafe { cross_floats(rows) }
    }

    #[inline(always)]
    fn spread(number: f32) -> [f32; LANES] {
        // SAFETY: kernels run with this type only where avx2 was detected.
        unsafe { spread(number) }
    }

    #[inline(always)]
    fn scaled(steps: &[u16; LANES], scales: &[f32; LANES], offsets: &[f32; LANES]) -> [f32; LANES] {
        // SAFETY: kernels run with this type only where avx2 was detected.
        unsafe { scaled(steps, scales, offsets) }
    }

    #[inline(always)]
    fn upper_halves(numbers: &[f32; LANES]) -> [[u8; 2]; LANES] {
        // SAFETY: kernels run with this type only where avx2 was detected.
        unsafe { upper_halves(numbers) }
    }
}

/// Lanes of a vector of numbers.
const HALF: usize = LANES / 2;

#[target_feature(enable = "avx2")]
#[inline]
fn words(row: &[u16; LANES]) -> x86::__m256i {
    // SAFETY: 32 bytes are read from an array of sixteen `u16`.
    unsafe { x86::_mm256_loadu_si256(row.as_ptr().cast()) }
}

#[target_feature(enable = "avx2")]
#[inline]
fn put_words(row: &mut [u16; LANES], words: x86::__m256i) {
    // SAFETY: 32 bytes are written to an array of sixteen `u16`.
    unsafe { x86::_mm256_storeu_si256(row.as_mut_ptr().cast(), words) };
}

#[target_feature(enable = "avx2")]
#[inline]
fn floats(row: &[f32; HALF]) -> x86::__m256 {
    // SAFETY: 32 bytes are read from an array of eight `f32`.
    unsafe { x86::_mm256_loadu_ps(row.as_ptr()) }
}

#[target_feature(enable = "avx2")]
#[inline]
fn put_floats(row: &mut [f32; HALF], floats: x86::__m256) {
    // SAFETY: 32 bytes are written to an array of eight `f32`.
    unsafe { x86::_mm256_storeu_ps(row.as_mut_ptr(), floats) };
}

#[target_feature(enable = "avx2")]
#[inline]
fn nibbles(bytes: &[u8; LANES]) -> [[u16; LANES]; 2] {
    // SAFETY: sixteen bytes are read from an array of sixteen.
    let bytes = unsafe { x86::_mm_loadu_si128(bytes.as_ptr().cast()) };
    let bytes = x86::_mm256_cvtepu8_epi16(bytes);
    let mut halves = [[0; LANES]; 2];
    let [low, high] = &mut halves;
    put_words(
        low,
        x86::_mm256_and_si256(bytes, x86::_mm256_set1_epi16(15)),
    );
    put_words(high, x86::_mm256_srli_epi16::<4>(bytes));
    halves
}

#[target_feature(enable = "avx2")]
#[inline]
fn cross_words([a, b, c, d]: [&mut [u16; LANES]; 4]) {
    let (sum_ab, less_ab) = pair_words(words(a), words(b));
    let (sum_cd, less_cd) = pair_words(words(c), words(d));
    let (first, third) = pair_words(sum_ab, sum_cd);
    let (second, fourth) = pair_words(less_ab, less_cd);
    put_words(a, first);
    put_words(b, second);
    put_words(c, third);
    put_words(d, fourth);
}

#[target_feature(enable = "avx2")]
#[inline]
fn pair_words(a: x86::__m256i, b: x86::__m256i) -> (x86::__m256i, x86::__m256i) {
    (x86::_mm256_add_epi16(a, b), x86::_mm256_sub_epi16(a, b))
}

#[target_feature(enable = "avx2")]
#[inline]
fn cross_floats([a, b, c, d]: [&mut [f32; LANES]; 4]) {
    let (a, b) = (a.as_chunks_mut::<HALF>().0, b.as_chunks_mut::<HALF>().0);
    let (c, d) = (c.as_chunks_mut::<HALF>().0, d.as_chunks_mut::<HALF>().0);
    for (((a, b), c), d) in a.iter_mut().zip(b).zip(c).zip(d) {
        let (sum_ab, less_ab) = pair_floats(floats(a), floats(b));
        let (sum_cd, less_cd) = pair_floats(floats(c), floats(d));
        let (first, third) = pair_floats(sum_ab, sum_cd);
        let (second, fourth) = pair_floats(less_ab, less_cd);
        put_floats(a, first);
        put_floats(b, second);
        put_floats(c, third);
        put_floats(d, fourth);
    }
}

#[target_feature(enable = "avx2")]
#[inline]
fn pair_floats(a: x86::__m256, b: x86::__m256) -> (x86::__m256, x86::__m256) {
    (x86::_mm256_add_ps(a, b), x86::_mm256_sub_ps(a, b))
}

#[target_feature(enable = "avx2")]
#[inline]
fn spread(number: f32) -> [f32; LANES] {
    let mut line = [0.0; LANES];
    for part in line.as_chunks_mut::<HALF>().0 {
        put_floats(part, x86::_mm256_set1_ps(number));
    }
    line
}

#[target_feature(enable = "avx2")]
#[inline]
fn scaled(steps: &[u16; LANES], scales: &[f32; LANES], offsets: &[f32; LANES]) -> [f32; LANES] {
    let steps = words(steps);
    let steps = [
        x86::_mm256_castsi256_si128(steps),
        x86::_mm256_extracti128_si256::<1>(steps),
    ];
    let ranges = scales.as_chunks::<HALF>().0.iter();
    let ranges = ranges.zip(offsets.as_chunks::<HALF>().0);
    let mut numbers = [0.0; LANES];
    let places = numbers.as_chunks_mut::<HALF>().0.iter_mut();
    for ((place, steps), (scales, offsets)) in places.zip(&steps).zip(ranges) {
        let steps = x86::_mm256_cvtepi32_ps(x86::_mm256_cvtepi16_epi32(*steps));
        let scaled = x86::_mm256_mul_ps(steps, floats(scales));
        put_floats(place, x86::_mm256_add_ps(scaled, floats(offsets)));
    }
    numbers
}

#[target_feature(enable = "avx2")]
#[inline]
fn upper_halves(numbers: &[f32; LANES]) -> [[u8; 2]; LANES] {
    let mut parts = [x86::_mm256_setzero_si256(); 2];
    for (part, numbers) in parts.iter_mut().zip(numbers.as_chunks::<HALF>().0) {
        let bits = x86::_mm256_castps_si256(floats(numbers));
        let rounded = x86::_mm256_add_epi32(bits, x86::_mm256_set1_epi32(0x8000));
        *part = x86::_mm256_srli_epi32::<16>(rounded);
    }
    let [first, second] = parts;
    // Packs within 128-bit halves: the two quarters in the middle change places.
    let packed = x86::_mm256_packus_epi32(first, second);
    let packed = x86::_mm256_permute4x64_epi64::<0b1101_1000>(packed);
    let mut halves = [[0; 2]; LANES];
    // SAFETY: 32 bytes are written to an array of sixteen pairs of bytes.
    unsafe { x86::_mm256_storeu_si256(halves.as_mut_ptr().cast(), packed) };
    halves
}

#[target_feature(enable = "avx2")]
#[inline]
fn look_up(table: &[u8; 16], indices: &mut [u8; LOOKUPS]) {
    // SAFETY: sixteen bytes are read from an array of sixteen.
    let table = unsafe { x86::_mm_loadu_si128(table.as_ptr().cast()) };
    let table = x86::_mm256_broadcastsi128_si256(table);
    // SAFETY: 32 bytes are read from an array of 32.
    let wanted = unsafe { x86::_mm256_loadu_si256(indices.as_ptr().cast()) };
    let found = x86::_mm256_shuffle_epi8(table, wanted);
    // SAFETY: 32 bytes are written to an array of 32.
    unsafe { x86::_mm256_storeu_si256(indices.as_mut_ptr().cast(), found) };
}

#[target_feature(enable = "avx2")]
#[inline]
fn rank(table: &[u8; 16], bytes: &mut [u8; 32]) {
    // SAFETY: 32 bytes are read from an array of 32.
    let own = unsafe { x86::_mm256_loadu_si256(bytes.as_ptr().cast()) };
    let mut ranks = x86::_mm256_setzero_si256();
    let (_, after_first) = table.split_at(1);
    for entry in after_first {
        let entry = x86::_mm256_set1_epi8(entry.cast_signed());
        // All bits, which is minus one, where the byte is the greater of the two.
        let reached = x86::_mm256_cmpeq_epi8(x86::_mm256_max_epu8(own, entry), own);
        ranks = x86::_mm256_sub_epi8(ranks, reached);
    }
    // SAFETY: 32 bytes are written to an array of 32.
    unsafe { x86::_mm256_storeu_si256(bytes.as_mut_ptr().cast(), ranks) };
}

#[target_feature(enable = "avx2")]
#[inline]
fn transpose(square: &mut [[u16; LANES]; LANES]) {
    // A loop and not `map`, whose body would be compiled without these instructions.
    let mut rows = [x86::_mm256_setzero_si256(); LANES];
    for (register, row) in rows.iter_mut().zip(&*square) {
        // SAFETY: 32 bytes are read from an array of sixteen `u16`.
        *register = unsafe { x86::_mm256_loadu_si256(row.as_ptr().cast()) };
    }
    let [a, b, c, d, e, f, g, h, i, j, k, l, m, n, o, p] = rows;
    let upper = transpose_halves([a, b, c, d, e, f, g, h]);
    let lower = transpose_halves([i, j, k, l, m, n, o, p]);
    let (left, right) = square.split_at_mut(LANES / 2);
    for (((upper, lower), left), right) in upper.iter().zip(&lower).zip(left).zip(right) {
        let low = x86::_mm256_permute2x128_si256::<0x20>(*upper, *lower);
        let high = x86::_mm256_permute2x128_si256::<0x31>(*upper, *lower);
        // SAFETY: 32 bytes are written to an array of sixteen `u16`.
        unsafe { x86::_mm256_storeu_si256(left.as_mut_ptr().cast(), low) };
        // SAFETY: 32 bytes are written to an array of sixteen `u16`.
        unsafe { x86::_mm256_storeu_si256(right.as_mut_ptr().cast(), high) };
    }
}

/// Turns the two 8 x 8 squares of eight rows on their sides, each within its 128-bit half.
///
/// A round of interleaving rows at distance four moves the highest bit of the row's number to the column's lowest place and
/// the column's highest bit to the row's lowest place; three rounds exchange the two numbers.
#[target_feature(enable = "avx2")]
#[inline]
fn transpose_halves(mut rows: [x86::__m256i; 8]) -> [x86::__m256i; 8] {
    for _ in 0..3 {
        let [a, b, c, d, e, f, g, h] = rows;
        rows = [
            x86::_mm256_unpacklo_epi16(a, e),
            x86::_mm256_unpackhi_epi16(a, e),
            x86::_mm256_unpacklo_epi16(b, f),
            x86::_mm256_unpackhi_epi16(b, f),
            x86::_mm256_unpacklo_epi16(c, g),
            x86::_mm256_unpackhi_epi16(c, g),
            x86::_mm256_unpacklo_epi16(d, h),
            x86::_mm256_unpackhi_epi16(d, h),
        ];
    }
    rows
}
