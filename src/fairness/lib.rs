//! Shares a member's time and memory among its clients, so that a flood or a leak of one costs no other its locks.
//!
//! Each piece of work is charged to a [`payer`]. The scheduler in [`fair`] gives payers turns, and keeps some time for consensus.
//! The [`budget`] bounds what their connections, calls and answers occupy. A [`token_bucket`] limits a rate.
//!
//! None of this is replicated: each member decides for its own clients. `README.md` has the rules and their reasons.

pub mod budget;
pub mod fair;
pub mod payer;
pub mod token_bucket;
