//! Fast Walsh-Hadamard transform of 16 tokens at once. Each token has one SIMD lane, so only whole vectors are added.
//!
//! # Source
//! Fino and Algazi, Unified matrix treatment of the fast Walsh-Hadamard transform (IEEE Trans. Computers, 1976).

use super::isa::{LANES, Simd};

/// A number type that the Hadamard transform can add and subtract.
pub(super) trait Term: Copy + Default {
    fn plus(self, other: Self) -> Self;
    fn minus(self, other: Self) -> Self;
    /// Multiplies four rows by the Hadamard matrix of that size.
    fn butterfly4<S: Simd>(rows: [&mut Row<Self>; 4]);
}

impl Term for f32 {
    #[inline(always)]
    fn plus(self, other: Self) -> Self {
        self + other
    }

    #[inline(always)]
    fn minus(self, other: Self) -> Self {
        self - other
    }

    #[inline(always)]
    fn butterfly4<S: Simd>(rows: [&mut Row<Self>; 4]) {
        S::butterfly_f32(rows);
    }
}

/// Serves signed and unsigned integers: wrapping sums are the same for both.
impl Term for u16 {
    #[inline(always)]
    fn plus(self, other: Self) -> Self {
        self.wrapping_add(other)
    }

    #[inline(always)]
    fn minus(self, other: Self) -> Self {
        self.wrapping_sub(other)
    }

    #[inline(always)]
    fn butterfly4<S: Simd>(rows: [&mut Row<Self>; 4]) {
        S::butterfly_u16(rows);
    }
}

pub(super) type Row<T> = [T; LANES];

#[inline(always)]
fn butterfly2<T: Term>(a: &Row<T>, b: &Row<T>) -> (Row<T>, Row<T>) {
    let mut sum = [T::default(); LANES];
    let mut difference = [T::default(); LANES];
    for ((dest, a), b) in sum.iter_mut().zip(a).zip(b) {
        *dest = a.plus(*b);
    }
    for ((dest, a), b) in difference.iter_mut().zip(a).zip(b) {
        *dest = a.minus(*b);
    }
    (sum, difference)
}

/// Runs one radix-4 pass over rows `stride` apart, or a radix-2 pass if there are too few rows. Returns the next stride.
#[inline(always)]
fn pass<T: Term, S: Simd>(rows: &mut [Row<T>], stride: usize) -> usize {
    if rows.len() >= stride * 4 {
        for block in rows.chunks_exact_mut(stride * 4) {
            let (ab, cd) = block.split_at_mut(stride * 2);
            let (a, b) = ab.split_at_mut(stride);
            let (c, d) = cd.split_at_mut(stride);
            for (((a, b), c), d) in a.iter_mut().zip(b).zip(c).zip(d) {
                T::butterfly4::<S>([a, b, c, d]);
            }
        }
        return stride * 4;
    }
    for block in rows.chunks_exact_mut(stride * 2) {
        let (a, b) = block.split_at_mut(stride);
        for (a, b) in a.iter_mut().zip(b) {
            (*a, *b) = butterfly2(&*a, &*b);
        }
    }
    stride * 2
}

/// Multiplies each run of `length` rows by the unnormalized (±1) Hadamard matrix of that size.
#[inline(always)]
pub(super) fn hadamard<T: Term, S: Simd>(rows: &mut [Row<T>], length: usize) {
    for block in rows.chunks_exact_mut(length) {
        let mut stride = 1;
        if length >= 4 {
            // The first pass combines adjacent rows. The general pass would spend as long on indexing as on adding.
            for [a, b, c, d] in block.as_chunks_mut::<4>().0 {
                T::butterfly4::<S>([a, b, c, d]);
            }
            stride = 4;
        }
        while stride < length {
            stride = pass::<T, S>(block, stride);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::super::isa::{Isa, Kernel};
    use super::*;

    struct Transform<'a, T>(&'a mut [Row<T>], usize);

    impl<T: Term> Kernel for Transform<'_, T> {
        type Output = ();

        #[inline(always)]
        fn run<S: Simd>(self) {
            hadamard::<T, S>(self.0, self.1);
        }
    }

    #[test]
    fn multiplies_by_the_matrix_and_twice_is_the_length() {
        for (isa, length) in Isa::available()
            .into_iter()
            .flat_map(|isa| [1_usize, 2, 4, 8, 16, 32, 64, 128].map(|length| (isa, length)))
        {
            let rows: Vec<Row<u16>> = (0..2 * length)
                .map(|row| {
                    std::array::from_fn(|lane| u16::try_from((row * 7 + lane * 3) % 16).unwrap())
                })
                .collect();
            let mut once = rows.clone();
            isa.run(Transform(&mut once, length));
            for (at, row) in once.iter().enumerate() {
                let (block, index) = (at / length * length, at % length);
                let wanted: i16 = (0..length)
                    .map(|other| {
                        let minus = (index & other).count_ones() % 2 == 1;
                        rows[block + other][5].cast_signed() * if minus { -1 } else { 1 }
                    })
                    .sum();
                assert_eq!(row[5].cast_signed(), wanted, "{length}, {}", isa.name());
            }
            let float = |number: u16| f32::from(number.cast_signed());
            let mut twice: Vec<Row<f32>> = once.iter().map(|row| row.map(float)).collect();
            isa.run(Transform(&mut twice, length));
            for (row, before) in twice.iter().zip(&rows) {
                let scale = f32::from(u8::try_from(length).unwrap());
                assert_eq!(*row, before.map(|number| float(number) * scale));
            }
        }
    }
}
