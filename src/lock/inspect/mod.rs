//! Reads of locks, for operators and their tools.
//!
//! [`locks`] reads their present state, [`watch`] follows it, and [`convert`] turns it into messages. The Inspector [`service`] adds
//! [`survey`]s and the history, and [`journal`] the recent jobs.

pub mod convert;
pub mod journal;
pub mod locks;
pub mod service;
mod survey;
pub mod watch;
