//! The services of `holdfast.v1`: [`locks`], [`elections`], [`monitor`] and [`upgrade`]. [`convert`] makes their messages.

mod convert;
pub mod elections;
pub mod locks;
pub(crate) mod monitor;
pub(crate) mod session;
pub mod upgrade;
