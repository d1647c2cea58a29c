//! CPU prefetch hints: starts loading memory that will be read soon, without waiting for it.
#![expect(
    unsafe_code,
    reason = "the processor's own instruction is reached through a raw pointer only"
)]

/// Brings the cache line nearer in which `place` begins. Nothing changes by it but time.
///
/// A load would do the same, but the processor cannot pass a lock before its loads have come.
#[inline]
pub fn ask<T>(place: &T) {
    ask_at(std::ptr::from_ref(place).cast());
}

/// The same for the first cache lines of `place`, and for the counts of an `Arc` before it.
#[inline]
pub fn ask_all<T: ?Sized>(place: &T) {
    const LINE_BYTES: usize = 64;
    const COUNTS_BYTES: usize = 16;
    let start = std::ptr::from_ref(place).cast::<i8>();
    ask_at(start.wrapping_sub(COUNTS_BYTES));
    for line in 0..4 {
        ask_at(start.wrapping_add((line * LINE_BYTES).min(size_of_val(place))));
    }
}

#[inline]
fn ask_at(address: *const i8) {
    #[cfg(target_arch = "x86_64")]
    {
        use std::arch::x86_64::{_MM_HINT_T0, _mm_prefetch};
        // SAFETY: the instruction reads nothing that a program sees, and never faults.
        unsafe { _mm_prefetch::<_MM_HINT_T0>(address) };
    }
    #[cfg(not(target_arch = "x86_64"))]
    let _ = address;
}
