//! The [`page`] `/metrics` with its parts on [`locks`] and [`jobs`], and what the services count for it: [`calls`],
//! [`client_versions`], [`timings`] and [`send_times`].

pub(crate) mod jobs;
mod locks;
pub mod page;
