//! Explicit `Send` and `Sync` for the handles that most futures hold.
//!
//! rustc derives both traits again for each boxed or spawned future, through every type that the future can reach. A handle reaches most of
//! the node, so that took more than half of the gateway's build time. An explicit implementation ends the search at the handle.

/// Implements `Send` and `Sync` for a struct. Fails to compile unless all its fields are listed and have both traits.
#[macro_export]
macro_rules! impl_send_sync {
    ($name:ident: $($field:ident),+) => {
        #[expect(unsafe_code, reason = "states what rustc would derive")]
        const _: () = {
            let _: fn(&$name) = |$name { $($field),+ }| {
                fn check<T: Send + Sync>(_: &T) {}
                $(check($field);)+
            };
            // SAFETY: every field is `Send`, as checked above.
            unsafe impl Send for $name {}
            // SAFETY: every field is `Sync`, as checked above.
            unsafe impl Sync for $name {}
        };
    };
}
