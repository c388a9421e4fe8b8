//! Plain HTTP: the [`routes`] for probes and metrics, the [`gateway`] that serves the API as JSON, and the web UI in [`ui`].
//! Locks over HTTP are in [`holdfast_lock::http`].
//!
//! [`cors`], [`origin`], [`hosts`], [`identity`] and [`unread_body`] are layers around them.

pub mod cors;
pub(crate) mod gateway;
pub(crate) mod hosts;
pub(crate) mod identity;
pub mod origin;
pub mod routes;
pub(crate) mod ui;
pub(crate) mod unread_body;
