//! The [`page`] `/metrics`, with its parts on [`locks`] and [`jobs`].

pub(crate) mod jobs;
mod locks;
pub mod page;
