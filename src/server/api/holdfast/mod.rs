//! The services of `holdfast.v1`: [`locks`], [`elections`], [`inspector`], [`journal`], [`jobs`], [`losses`],
//! [`accounts`], [`usage`], [`waits`], [`monitor`] and [`upgrade`]. [`convert`] makes their messages.

pub(crate) mod accounts;
pub mod monitor;
pub mod upgrade;
pub mod usage;
