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
    #[cfg(target_arch = "x86_64")]
    {
        use std::arch::x86_64::{_MM_HINT_T0, _mm_prefetch};
        let place = std::ptr::from_ref(place).cast();
        // SAFETY: the instruction reads nothing that a program sees, and the pointer is a reference's.
        unsafe { _mm_prefetch::<_MM_HINT_T0>(place) };
    }
    #[cfg(not(target_arch = "x86_64"))]
    let _ = place;
}
