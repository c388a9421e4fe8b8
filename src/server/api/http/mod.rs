//! Plain HTTP: the [`routes`] for probes and metrics, the [`gateway`] that serves the API as JSON,
//! [`locks`] for callers without a library, and the page in [`ui`].
//!
//! [`cors`], [`origin`], [`hosts`], [`identity`] and [`unread_body`] are layers around them, and [`basic`] checks
//! their passwords.

pub mod cors;
pub(crate) mod gateway;
pub(crate) mod hosts;
pub(crate) mod identity;
pub mod origin;
pub mod routes;
pub(crate) mod ui;
pub(crate) mod unread_body;
