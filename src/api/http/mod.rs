//! Plain HTTP: the [`routes`] for probes and metrics, and the [`gateway`] that serves etcd's API as JSON.
//!
//! [`cors`], [`hosts`] and [`unread_body`] are layers around them.

pub mod cors;
pub(crate) mod gateway;
pub(crate) mod hosts;
pub mod routes;
pub(crate) mod unread_body;

#[doc(hidden)]
pub use crate::former_paths::http::*;
