//! Lets the compiler prove only once that a large type is `Send` and `Sync`.
//!
//! Within the methods of an `async_trait`, rustc does not cache that proof. It would walk through all types of a member again
//! for each gRPC service, which takes most of the time of compiling them. An explicit `impl` ends that walk.

/// Declares a struct with explicit `impl`s of `Send` and `Sync`. It compiles only if all fields have both.
#[macro_export]
macro_rules! thread_safe {
    (
        $(#[$attribute:meta])*
        $visibility:vis struct $name:ident {
            $($(#[$field_attribute:meta])* $field_visibility:vis $field:ident: $type:ty,)*
        }
    ) => {
        $(#[$attribute])*
        $visibility struct $name {
            $($(#[$field_attribute])* $field_visibility $field: $type,)*
        }

        const _: () = {
            const fn is_thread_safe<T: Send + Sync>() {}
            $(is_thread_safe::<$type>();)*
        };
        // SAFETY: The constant above checks that each field is `Send`, which is the compiler's own rule.
        unsafe impl Send for $name {}
        // SAFETY: It also checks that each field is `Sync`.
        unsafe impl Sync for $name {}
    };
}
