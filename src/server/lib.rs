//! A member as a process. It puts the crates below it together, and gives them real sockets, files and signals.
//!
//! | module | |
//! | --- | --- |
//! | [`config`] | flags, variables and the configuration file |
//! | [`process`] | start and stop, listeners and connections |
//! | [`api`] | the client port: all gRPC services, JSON, probes, metrics and the web UI |
//! | [`tls`], [`telemetry`] | certificates; the log |

pub mod api;
pub mod config;
pub mod process;
pub mod telemetry;
pub mod tls;
