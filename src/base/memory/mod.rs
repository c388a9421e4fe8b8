//! The rules for a member's memory. They are here because the engine obeys them too, also while no member runs.
//!
//! - [`policy`] makes every decision, from one sample of the process.
//! - [`store_size`] calculates how much history must go.

pub mod policy;
pub mod store_size;
