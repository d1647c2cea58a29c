//! Values that only a bug can leave absent.

/// Unwraps a value that an invariant guarantees.
///
/// As with `debug_assert!`, a broken invariant panics in a debug build, and so fails a test. A release build goes on with a fallback,
/// because a miss costs less than a node's whole cache. Input from a client, a peer or a disk needs an error instead.
pub trait DebugUnwrap<T>: Sized {
    /// Returns the value, or `fallback` in a release build.
    fn debug_unwrap_or(self, fallback: T) -> T;

    /// Returns the value, or its type's default in a release build.
    #[inline]
    #[cfg_attr(debug_assertions, track_caller)]
    fn debug_unwrap_or_default(self) -> T
    where
        T: Default,
    {
        self.debug_unwrap_or(T::default())
    }
}

impl<T> DebugUnwrap<T> for Option<T> {
    #[inline]
    #[cfg_attr(debug_assertions, track_caller)]
    fn debug_unwrap_or(self, fallback: T) -> T {
        debug_assert!(self.is_some(), "an invariant guarantees this value");
        self.unwrap_or(fallback)
    }
}

impl<T, E> DebugUnwrap<T> for Result<T, E> {
    #[inline]
    #[cfg_attr(debug_assertions, track_caller)]
    fn debug_unwrap_or(self, fallback: T) -> T {
        self.ok().debug_unwrap_or(fallback)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_absent_value_panics_only_in_a_debug_build() {
        let convert =
            |number: u32| std::panic::catch_unwind(|| u8::try_from(number).debug_unwrap_or(7)).ok();
        assert_eq!(convert(255), Some(255));
        assert_eq!(convert(256), (!cfg!(debug_assertions)).then_some(7));
    }
}
