//! Run-time SIMD dispatch: compiles a kernel for several instruction sets and runs the widest that the CPU supports.
//!
//! A kernel is written once. Every instruction set performs the same integer and IEEE operations in the same order, so results
//! are bit-identical. Tests run every kernel with all available instruction sets and compare.
#![expect(
    unsafe_code,
    reason = "vector instructions may run only where they were detected; that is established here, once"
)]

#[cfg(target_arch = "x86_64")]
mod avx2;

#[cfg(target_arch = "x86_64")]
use avx2::Avx2;

/// Tokens processed in parallel by kernels that transpose a tensor: the number of `u16` lanes in a 256-bit vector.
pub(super) const LANES: usize = 16;

/// Bytes translated by one table lookup.
pub(super) const LOOKUPS: usize = 32;

/// Bytes ranked per call. Shorter loops would be unrolled before they could be vectorized.
pub(super) const RANKS: usize = 64;

/// Vector operations that compilers do not auto-vectorize.
pub(super) trait Simd: Copy {
    /// Transposes a square matrix of 16-bit numbers in place.
    fn transpose(square: &mut [[u16; LANES]; LANES]);
    /// Replaces each index (0 to 15) with its table entry.
    fn look_up(table: &[u8; 16], indices: &mut [u8; LOOKUPS]);
    /// Replaces each byte with its index in an ascending table: the number of entries after the first that are not greater than it.
    fn rank(table: &[u8; 16], bytes: &mut [u8; RANKS]);
    /// Splits bytes into their low and high nibbles.
    fn nibbles(bytes: &[u8; LANES]) -> [[u16; LANES]; 2];
    /// Multiplies four rows of integers by the 4 × 4 Hadamard matrix, in place. Sums wrap.
    fn butterfly_u16(rows: [&mut [u16; LANES]; 4]);
    /// Multiplies four rows of floats by the 4 × 4 Hadamard matrix, in place.
    fn butterfly_f32(rows: [&mut [f32; LANES]; 4]);
    /// Broadcasts a value to every lane.
    fn splat(number: f32) -> [f32; LANES];
    /// Computes `step * scale + offset` for signed steps. Both operations round (no fused multiply-add).
    fn scaled(steps: &[u16; LANES], scales: &[f32; LANES], offsets: &[f32; LANES]) -> [f32; LANES];
    /// Returns the upper 16 bits of each value, rounded to nearest, ties away from zero.
    fn upper_halves(numbers: &[f32; LANES]) -> [[u8; 2]; LANES];
}

/// A computation that is compiled for each instruction set.
pub(super) trait Kernel {
    /// The kernel's result.
    type Output;
    /// Runs the kernel. This function and everything it calls in a loop must be `#[inline(always)]`, or they are compiled without
    /// the wide instructions.
    fn run<S: Simd>(self) -> Self::Output;
}

/// The instruction set that kernels run with.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Isa(Kind);

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Kind {
    /// The instructions that the compiler assumes of the target: SSE2 on x86-64, NEON on aarch64.
    Portable,
    /// The AVX2 instruction set of x86, with 256-bit vectors.
    #[cfg(target_arch = "x86_64")]
    Avx2,
}

impl Kind {
    /// All instruction sets, narrowest first.
    const ALL: &'static [Self] = &[
        Self::Portable,
        #[cfg(target_arch = "x86_64")]
        Self::Avx2,
    ];

    fn is_supported(self) -> bool {
        match self {
            Self::Portable => true,
            #[cfg(target_arch = "x86_64")]
            Self::Avx2 => is_x86_feature_detected!("avx2"),
        }
    }
}

impl Isa {
    /// The baseline instruction set, available on every machine.
    pub const PORTABLE: Self = Self(Kind::Portable);

    /// Returns the widest instruction set that this CPU supports.
    pub fn detect() -> Self {
        let widest = Kind::ALL.iter().rev().find(|kind| kind.is_supported());
        widest.map_or(Self::PORTABLE, |kind| Self(*kind))
    }

    /// Returns all instruction sets that this CPU supports, the widest last.
    pub fn available() -> Vec<Self> {
        let supported = Kind::ALL.iter().filter(|kind| kind.is_supported());
        supported.map(|kind| Self(*kind)).collect()
    }

    /// The instruction set's name.
    pub const fn name(self) -> &'static str {
        match self.0 {
            Kind::Portable => "portable",
            #[cfg(target_arch = "x86_64")]
            Kind::Avx2 => "avx2",
        }
    }

    /// Runs a kernel with this instruction set.
    #[inline]
    pub(super) fn run<K: Kernel>(self, kernel: K) -> K::Output {
        match self.0 {
            Kind::Portable => kernel.run::<Portable>(),
            #[cfg(target_arch = "x86_64")]
            // SAFETY: an `Isa` of this kind is created only after AVX2 was detected.
            Kind::Avx2 => unsafe { run_avx2(kernel) },
        }
    }
}

#[cfg(target_arch = "x86_64")]
#[target_feature(enable = "avx2")]
fn run_avx2<K: Kernel>(kernel: K) -> K::Output {
    kernel.run::<Avx2>()
}

/// The portable implementation of `Simd`: plain loops, left to the compiler's auto-vectorizer.
#[derive(Clone, Copy)]
struct Portable;

impl Simd for Portable {
    #[inline(always)]
    fn transpose(square: &mut [[u16; LANES]; LANES]) {
        let rows = *square;
        for (column, out) in square.iter_mut().enumerate() {
            for (row, to) in rows.iter().zip(out) {
                *to = row.get(column).copied().unwrap_or_default();
            }
        }
    }

    #[inline(always)]
    fn look_up(table: &[u8; 16], indices: &mut [u8; LOOKUPS]) {
        for index in indices {
            *index = table
                .get(usize::from(*index & 15))
                .copied()
                .unwrap_or_default();
        }
    }

    #[inline(always)]
    fn rank(table: &[u8; 16], bytes: &mut [u8; RANKS]) {
        let mut ranks = [0; RANKS];
        let after_first = &table[1..];
        for entry in after_first {
            for (rank, byte) in ranks.iter_mut().zip(&*bytes) {
                *rank += u8::from(*byte >= *entry);
            }
        }
        *bytes = ranks;
    }

    #[inline(always)]
    fn nibbles(bytes: &[u8; LANES]) -> [[u16; LANES]; 2] {
        let mut low = [0; LANES];
        let mut high = [0; LANES];
        for (half, byte) in low.iter_mut().zip(bytes) {
            *half = u16::from(byte & 15);
        }
        for (half, byte) in high.iter_mut().zip(bytes) {
            *half = u16::from(byte >> 4);
        }
        [low, high]
    }

    #[inline(always)]
    fn butterfly_u16(rows: [&mut [u16; LANES]; 4]) {
        butterfly4(rows, u16::wrapping_add, u16::wrapping_sub);
    }

    #[inline(always)]
    fn butterfly_f32(rows: [&mut [f32; LANES]; 4]) {
        butterfly4(rows, |a, b| a + b, |a, b| a - b);
    }

    #[inline(always)]
    fn splat(number: f32) -> [f32; LANES] {
        [number; LANES]
    }

    #[inline(always)]
    fn scaled(steps: &[u16; LANES], scales: &[f32; LANES], offsets: &[f32; LANES]) -> [f32; LANES] {
        let mut numbers = [0.0; LANES];
        let ranges = scales.iter().zip(offsets);
        for ((number, step), (scale, offset)) in numbers.iter_mut().zip(steps).zip(ranges) {
            *number = f32::from(step.cast_signed()) * *scale + *offset;
        }
        numbers
    }

    #[inline(always)]
    fn upper_halves(numbers: &[f32; LANES]) -> [[u8; 2]; LANES] {
        let mut halves = [[0; 2]; LANES];
        for (half, number) in halves.iter_mut().zip(numbers) {
            let [_, _, low, high] = number.to_bits().wrapping_add(0x8000).to_le_bytes();
            *half = [low, high];
        }
        halves
    }
}

/// Radix-4 butterfly. Whole rows are read before any is written, or the code would not vectorize.
#[inline(always)]
fn butterfly4<T: Copy + Default>(
    [a, b, c, d]: [&mut [T; LANES]; 4],
    plus: impl Fn(T, T) -> T,
    minus: impl Fn(T, T) -> T,
) {
    let sum_ab = merge(a, b, &plus);
    let sum_cd = merge(c, d, &plus);
    let diff_ab = merge(a, b, &minus);
    let diff_cd = merge(c, d, &minus);
    *a = merge(&sum_ab, &sum_cd, &plus);
    *b = merge(&diff_ab, &diff_cd, &plus);
    *c = merge(&sum_ab, &sum_cd, &minus);
    *d = merge(&diff_ab, &diff_cd, &minus);
}

#[inline(always)]
fn merge<T: Copy + Default>(
    a: &[T; LANES],
    b: &[T; LANES],
    join: impl Fn(T, T) -> T,
) -> [T; LANES] {
    let mut row = [T::default(); LANES];
    for ((dest, a), b) in row.iter_mut().zip(a).zip(b) {
        *dest = join(*a, *b);
    }
    row
}

#[cfg(test)]
mod tests {
    use super::*;

    struct Transpose([[u16; LANES]; LANES]);

    impl Kernel for Transpose {
        type Output = [[u16; LANES]; LANES];

        #[inline(always)]
        fn run<S: Simd>(mut self) -> Self::Output {
            S::transpose(&mut self.0);
            self.0
        }
    }

    struct Find([u8; 16], [u8; LOOKUPS]);

    impl Kernel for Find {
        type Output = [u8; LOOKUPS];

        #[inline(always)]
        fn run<S: Simd>(mut self) -> Self::Output {
            S::look_up(&self.0, &mut self.1);
            self.1
        }
    }

    struct Rank([u8; 16], [u8; RANKS]);

    impl Kernel for Rank {
        type Output = [u8; RANKS];

        #[inline(always)]
        fn run<S: Simd>(mut self) -> Self::Output {
            S::rank(&self.0, &mut self.1);
            self.1
        }
    }

    struct Expand([u8; LANES], [u16; LANES], [f32; LANES]);

    impl Kernel for Expand {
        type Output = ([[u16; LANES]; 2], [f32; LANES], [[u8; 2]; LANES]);

        #[inline(always)]
        fn run<S: Simd>(self) -> Self::Output {
            let Self(bytes, steps, scales) = self;
            let numbers = S::scaled(&steps, &scales, &S::splat(-0.3));
            (S::nibbles(&bytes), numbers, S::upper_halves(&numbers))
        }
    }

    #[test]
    fn every_instruction_set_expands_codes_alike() {
        let bytes: [u8; LANES] = std::array::from_fn(|at| u8::try_from(at * 37 % 256).unwrap());
        let steps = std::array::from_fn(|at| u16::try_from(at * 4_369).unwrap());
        let scales = bytes.map(|byte| f32::from(byte) * 0.013 - 1.1);
        for isa in Isa::available() {
            let ([low, high], numbers, halves) = isa.run(Expand(bytes, steps, scales));
            for at in 0..LANES {
                let name = isa.name();
                let (byte, step) = (u16::from(bytes[at]), steps[at].cast_signed());
                assert_eq!((low[at], high[at]), (byte & 15, byte >> 4), "{name}");
                let number = f32::from(step) * scales[at] + -0.3;
                assert_eq!(numbers[at].to_bits(), number.to_bits(), "{name}");
                let half = (number.to_bits() + 0x8000).to_le_bytes();
                assert_eq!(halves[at], [half[2], half[3]], "{name}");
            }
        }
    }

    #[test]
    fn every_instruction_set_ranks_bytes_alike() {
        for first in [0_u8, 90, 240] {
            let table: [u8; 16] =
                std::array::from_fn(|at| first.saturating_add(u8::try_from(at * at / 9).unwrap()));
            for start in 0..=255_u8 {
                let bytes: [u8; RANKS] =
                    std::array::from_fn(|at| start.wrapping_add(u8::try_from(at).unwrap()));
                for isa in Isa::available() {
                    for (byte, rank) in bytes.iter().zip(isa.run(Rank(table, bytes))) {
                        let reached = table[1..].iter().filter(|entry| *byte >= **entry).count();
                        assert_eq!(usize::from(rank), reached, "{}", isa.name());
                    }
                }
            }
        }
    }

    #[test]
    fn every_instruction_set_transposes_and_looks_up_alike() {
        let mut number = 0;
        let square = [[0_u16; LANES]; LANES].map(|row| {
            row.map(|_| {
                number += 251;
                number
            })
        });
        let indices: [u8; LOOKUPS] = std::array::from_fn(|at| u8::try_from(at * 7 % 16).unwrap());
        let table: [u8; 16] = std::array::from_fn(|at| u8::try_from(200 - at * 9).unwrap());
        for isa in Isa::available() {
            let transposed = isa.run(Transpose(square));
            for (row, numbers) in square.iter().enumerate() {
                for (column, number) in numbers.iter().enumerate() {
                    assert_eq!(transposed[column][row], *number, "{}", isa.name());
                }
            }
            let found = isa.run(Find(table, indices));
            for (index, entry) in indices.iter().zip(found) {
                assert_eq!(entry, table[usize::from(*index)], "{}", isa.name());
            }
        }
    }
}
