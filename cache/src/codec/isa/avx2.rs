//! AVX2 intrinsics for operations that compilers do not vectorize on their own. Call them only through the parent module's
//! functions, which establish that the CPU supports AVX2.

use core::arch::x86_64 as x86;

use super::{LANES, LOOKUPS, RANKS, Simd};

/// AVX2 implementation of `Simd`. Only [`super::Isa::run`] runs a kernel with it.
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
    fn butterfly_u16(rows: [&mut [u16; LANES]; 4]) {
        // SAFETY: kernels run with this type only where avx2 was detected.
        unsafe { butterfly_u16(rows) }
    }

    #[inline(always)]
    fn butterfly_f32(rows: [&mut [f32; LANES]; 4]) {
        // SAFETY: kernels run with this type only where avx2 was detected.
        unsafe { butterfly_f32(rows) }
    }

    #[inline(always)]
    fn splat(number: f32) -> [f32; LANES] {
        // SAFETY: kernels run with this type only where avx2 was detected.
        unsafe { splat(number) }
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

/// Number of `f32` lanes in a vector.
const HALF: usize = LANES / 2;

#[target_feature(enable = "avx2")]
#[inline]
fn load_u16(row: &[u16; LANES]) -> x86::__m256i {
    // SAFETY: 32 bytes are read from an array of sixteen `u16`.
    unsafe { x86::_mm256_loadu_si256(row.as_ptr().cast()) }
}

#[target_feature(enable = "avx2")]
#[inline]
fn store_u16(row: &mut [u16; LANES], vector: x86::__m256i) {
    // SAFETY: 32 bytes are written to an array of sixteen `u16`.
    unsafe { x86::_mm256_storeu_si256(row.as_mut_ptr().cast(), vector) };
}

#[target_feature(enable = "avx2")]
#[inline]
fn load_f32(row: &[f32; HALF]) -> x86::__m256 {
    // SAFETY: 32 bytes are read from an array of eight `f32`.
    unsafe { x86::_mm256_loadu_ps(row.as_ptr()) }
}

#[target_feature(enable = "avx2")]
#[inline]
fn store_f32(row: &mut [f32; HALF], vector: x86::__m256) {
    // SAFETY: 32 bytes are written to an array of eight `f32`.
    unsafe { x86::_mm256_storeu_ps(row.as_mut_ptr(), vector) };
}

#[target_feature(enable = "avx2")]
#[inline]
fn nibbles(bytes: &[u8; LANES]) -> [[u16; LANES]; 2] {
    // SAFETY: sixteen bytes are read from an array of sixteen.
    let bytes = unsafe { x86::_mm_loadu_si128(bytes.as_ptr().cast()) };
    let bytes = x86::_mm256_cvtepu8_epi16(bytes);
    let mut halves = [[0; LANES]; 2];
    let [low, high] = &mut halves;
    store_u16(
        low,
        x86::_mm256_and_si256(bytes, x86::_mm256_set1_epi16(15)),
    );
    store_u16(high, x86::_mm256_srli_epi16::<4>(bytes));
    halves
}

#[target_feature(enable = "avx2")]
#[inline]
fn butterfly_u16([a, b, c, d]: [&mut [u16; LANES]; 4]) {
    let (sum_ab, diff_ab) = sum_diff_u16(load_u16(a), load_u16(b));
    let (sum_cd, diff_cd) = sum_diff_u16(load_u16(c), load_u16(d));
    let (first, third) = sum_diff_u16(sum_ab, sum_cd);
    let (second, fourth) = sum_diff_u16(diff_ab, diff_cd);
    store_u16(a, first);
    store_u16(b, second);
    store_u16(c, third);
    store_u16(d, fourth);
}

#[target_feature(enable = "avx2")]
#[inline]
fn sum_diff_u16(a: x86::__m256i, b: x86::__m256i) -> (x86::__m256i, x86::__m256i) {
    (x86::_mm256_add_epi16(a, b), x86::_mm256_sub_epi16(a, b))
}

#[target_feature(enable = "avx2")]
#[inline]
fn butterfly_f32([a, b, c, d]: [&mut [f32; LANES]; 4]) {
    let a = a.as_chunks_mut::<HALF>().0;
    let b = b.as_chunks_mut::<HALF>().0;
    let c = c.as_chunks_mut::<HALF>().0;
    let d = d.as_chunks_mut::<HALF>().0;
    for (((a, b), c), d) in a.iter_mut().zip(b).zip(c).zip(d) {
        let (sum_ab, diff_ab) = sum_diff_f32(load_f32(a), load_f32(b));
        let (sum_cd, diff_cd) = sum_diff_f32(load_f32(c), load_f32(d));
        let (first, third) = sum_diff_f32(sum_ab, sum_cd);
        let (second, fourth) = sum_diff_f32(diff_ab, diff_cd);
        store_f32(a, first);
        store_f32(b, second);
        store_f32(c, third);
        store_f32(d, fourth);
    }
}

#[target_feature(enable = "avx2")]
#[inline]
fn sum_diff_f32(a: x86::__m256, b: x86::__m256) -> (x86::__m256, x86::__m256) {
    (x86::_mm256_add_ps(a, b), x86::_mm256_sub_ps(a, b))
}

#[target_feature(enable = "avx2")]
#[inline]
fn splat(number: f32) -> [f32; LANES] {
    let mut line = [0.0; LANES];
    for part in line.as_chunks_mut::<HALF>().0 {
        store_f32(part, x86::_mm256_set1_ps(number));
    }
    line
}

#[target_feature(enable = "avx2")]
#[inline]
fn scaled(steps: &[u16; LANES], scales: &[f32; LANES], offsets: &[f32; LANES]) -> [f32; LANES] {
    let steps = load_u16(steps);
    let steps = [
        x86::_mm256_castsi256_si128(steps),
        x86::_mm256_extracti128_si256::<1>(steps),
    ];
    let ranges = scales.as_chunks::<HALF>().0.iter();
    let ranges = ranges.zip(offsets.as_chunks::<HALF>().0);
    let mut numbers = [0.0; LANES];
    let dests = numbers.as_chunks_mut::<HALF>().0.iter_mut();
    for ((dest, steps), (scales, offsets)) in dests.zip(&steps).zip(ranges) {
        let steps = x86::_mm256_cvtepi32_ps(x86::_mm256_cvtepi16_epi32(*steps));
        let scaled = x86::_mm256_mul_ps(steps, load_f32(scales));
        store_f32(dest, x86::_mm256_add_ps(scaled, load_f32(offsets)));
    }
    numbers
}

#[target_feature(enable = "avx2")]
#[inline]
fn upper_halves(numbers: &[f32; LANES]) -> [[u8; 2]; LANES] {
    let mut parts = [x86::_mm256_setzero_si256(); 2];
    for (part, numbers) in parts.iter_mut().zip(numbers.as_chunks::<HALF>().0) {
        let bits = x86::_mm256_castps_si256(load_f32(numbers));
        let rounded = x86::_mm256_add_epi32(bits, x86::_mm256_set1_epi32(0x8000));
        *part = x86::_mm256_srli_epi32::<16>(rounded);
    }
    let [first, second] = parts;
    // The pack works within 128-bit halves, so the two middle quarters must be swapped.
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
    let after_first = &table[1..];
    for entry in after_first {
        let entry = x86::_mm256_set1_epi8(entry.cast_signed());
        // All ones (minus one) where the byte is at least the entry.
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

/// Transposes the two 8 x 8 squares of eight rows, each within its 128-bit half.
///
/// Interleaving rows four apart moves the top bit of the row index to the bottom of the column index, and the reverse. Three rounds
/// swap the two indices.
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
