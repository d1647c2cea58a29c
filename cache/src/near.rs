//! CPU prefetch hints: starts loading memory that will be read soon, without waiting for it.
#![expect(
    unsafe_code,
    reason = "the processor's own instruction is reached through a raw pointer only"
)]

/// Prefetches the cache line in which `value` begins. It affects only timing.
///
/// A load would do the same, but the processor cannot pass a lock until earlier loads have completed.
#[inline]
pub fn prefetch<T>(value: &T) {
    prefetch_at(std::ptr::from_ref(value).cast());
}

/// Prefetches the first cache lines of `value`, and the reference counts that precede it in an `Arc`.
#[inline]
pub fn prefetch_all<T: ?Sized>(value: &T) {
    const LINE_BYTES: usize = 64;
    const COUNTS_BYTES: usize = 16;
    let start = std::ptr::from_ref(value).cast::<i8>();
    prefetch_at(start.wrapping_sub(COUNTS_BYTES));
    for line in 0..4 {
        prefetch_at(start.wrapping_add((line * LINE_BYTES).min(size_of_val(value))));
    }
}

#[inline]
fn prefetch_at(address: *const i8) {
    #[cfg(target_arch = "x86_64")]
    {
        use std::arch::x86_64::{_MM_HINT_T0, _mm_prefetch};
        // SAFETY: the instruction reads nothing that a program sees, and never faults.
        unsafe { _mm_prefetch::<_MM_HINT_T0>(address) };
    }
    #[cfg(not(target_arch = "x86_64"))]
    let _ = address;
}
