//! The services of `holdfast.v1`: [`locks`], [`elections`], [`inspector`], [`journal`], [`jobs`], [`losses`],
//! [`accounts`], [`usage`], [`waits`], [`monitor`] and [`upgrade`]. [`convert`] makes their messages.

pub(crate) mod accounts;
pub(crate) mod convert;
pub mod elections;
pub(crate) mod inspector;
pub(crate) mod jobs;
pub(crate) mod journal;
pub mod locks;
pub(crate) mod losses;
pub mod monitor;
pub(crate) mod session;
mod status;
pub mod upgrade;
pub mod usage;
pub(crate) mod waits;
