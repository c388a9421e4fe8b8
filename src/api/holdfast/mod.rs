//! The services of `holdfast.v1`: [`locks`], [`elections`] and [`upgrade`]. [`convert`] makes their messages.

mod convert;
pub mod elections;
pub mod locks;
pub mod upgrade;
