//! The [`page`] `/metrics` with its part on [`locks`], and what the services count for it: [`calls`],
//! [`client_versions`], [`timings`] and [`send_times`].

pub mod calls;
mod client_versions;
mod locks;
pub mod page;
pub(crate) mod send_times;
pub(crate) mod timings;

#[doc(hidden)]
pub use crate::former_paths::metrics::*;
