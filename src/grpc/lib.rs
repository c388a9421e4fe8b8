//! What all gRPC calls of clients share, whichever service answers them.
//!
//! A request passes the [`gate`] before its service sees it. That counts the call, reserves its memory, and refuses it if this member
//! should not serve. The service then finds its user with [`callers`], and turns a failure into a [`status`].
//!
//! | module | |
//! | --- | --- |
//! | [`request_head`], [`dispatch`], [`gate`] | from a request to its service |
//! | [`request_memory`] | memory for a request, before it is decoded |
//! | [`connection`], [`callers`], [`basic`] | where a call comes from, and its user |
//! | [`revocation`] | a stream ends with its user's right |
//! | [`dismissal`] | a member whose disk fails sends its clients away |
//! | [`deadline`], [`grant_tracker`] | a lock is granted only to a caller that receives the answer |
//! | [`large`], [`poll_on_wake`], [`stopping`] | large answers, and streams |
//! | [`identity`], [`heartbeat`] | a client notices another cluster, and a silent member |
//! | [`status`] | codes and texts of the errors of services |
//! | [`trailers`] | a status has the same bytes as in etcd |
//! | [`call_metrics`], [`client_versions`] | what is counted |
//! | [`health`], [`reflection`] | gRPC's standard services |

pub mod basic;
pub mod call_metrics;
pub mod callers;
mod client_versions;
pub mod connection;
pub mod deadline;
pub mod dismissal;
pub mod dispatch;
pub mod gate;
pub mod grant_tracker;
pub mod health;
pub mod heartbeat;
pub mod identity;
pub mod large;
pub mod poll_on_wake;
pub mod reflection;
pub mod request_head;
pub mod request_memory;
pub mod revocation;
pub mod status;
pub mod stopping;
pub mod trailers;
