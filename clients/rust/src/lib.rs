//! Locks, semaphores, leader election and configuration on a Holdfast cluster.
//!
//! ```no_run
//! # use std::time::Duration;
//! # async fn bill(token: i64) -> Result<(), holdfast_client::Error> { Ok(()) }
//! # async fn example() -> Result<(), holdfast_client::Error> {
//! let hf = holdfast_client::Client::from_env().await?; // etcdctl's variables
//! hf.lock("invoice/42")
//!     .wait(Duration::from_secs(30))
//!     .run(async |held| bill(held.token()).await) // dropped if the lock is lost
//!     .await??;
//! # Ok(()) }
//! ```
//!
//! | to | use |
//! | --- | --- |
//! | run one job at a time | [`Client::lock`] |
//! | do a job once for each date or other id | [`Client::once`] |
//! | let readers share, and exclude a writer | [`Client::read`], [`Grant::downgrade`] |
//! | run at most N jobs | [`Client::semaphore`] |
//! | take several names at once | [`Client::all`], [`Request::and`] |
//! | keep one leader, and find it | [`Client::election`], [`Client::observe`] |
//! | share work among living members | [`Client::group`], [`Group::shards`] |
//! | read and write keys only while holding | [`Grant::get`], [`Grant::put`], [`Grant::transact`] |
//! | keep configuration, and follow it | [`Client::put`], [`Client::view`], [`Client::watch`] |
//! | announce a service | [`Client::publish`] |
//! | look without joining | [`Client::queue`], [`Client::members`] |
//! | find the request that blocks another, trace and measure waits | [`Request::label`], [`Config::on_lock`] |
//! | let running jobs finish at a shutdown | [`Client::close_after`] |
//! | test your program | [`testing::Member`] |
//!
//! # Losing a lock
//!
//! All locks of a [`Client`] share one lease, which a thread of its own renews at whichever member responds. If no
//! renewal is confirmed, the work is cancelled [`Config::grace`] before the lease can end, so it stops before a
//! successor starts. A loss is final, and is reported as [`Error::Lost`].
//!
//! No client can stop a process that is paused between its check and its write. So pass [`Grant::token`] to the store
//! that the lock protects, and let it refuse smaller tokens. The example `postgres_fence` shows how.
//!
//! # etcd
//!
//! Locks, elections and published keys need Holdfast's sessions. On etcd they fail with [`Reason::ClusterVersion`], so
//! use an etcd client there.
//!
//! # TLS
//!
//! The library uses the provider of cryptography that the application has installed in rustls. Without one it uses
//! [Graviola](https://docs.rs/graviola), from the default feature `bundled-tls`. That needs an x86-64 processor with AVX2 and
//! ADX, or an arm64 one with AES.
//!
//! # Runtimes
//!
//! The futures of this crate run on any executor. The crate does not print, exit or install signal handlers.
//! Calls, listings and watches run on a second thread, so their size delays no renewal.
//! The crate reports to the crate `log`, with targets such as `holdfast_client::lost`.

// Windows needs the declaration of one system call.
#![cfg_attr(not(windows), forbid(unsafe_code))]
#![warn(missing_docs)]

mod calls;
mod client;
mod config;
mod defect;
mod dial;
mod election;
mod error;
mod events;
mod flight;
mod group;
mod held;
mod hook;
#[doc(hidden)]
pub mod internal;
mod keys;
mod link;
mod login;
mod machine;
mod once;
mod outcome;
mod packets;
mod password;
mod pb;
mod redirect;
mod request;
mod route;
mod session;
mod stall;
mod state;
mod system;
mod tasks;
pub mod testing;
mod work;
mod worker;
mod writer;

pub use client::Client;
pub use config::Config;
pub use election::{Election, Leader, Observer};
pub use error::{Busy, Cause, Error, Loss};
pub use group::Group;
pub use held::{Grant, Held};
pub use hook::{LockEvent, LockOutcome, LockPhase};
pub use keys::{Snapshot, Txn, Update, View, Watch};
pub use machine::{Asked, Closed, Lease, Status};
pub use once::{Attempt, Done, Once, Retrying};
pub use pb::holdfast::session_response::Held as Place;
pub use pb::holdfast::{Forced, Kind, Lock, Place as QueueEntry, Reason, ReleaseWish};
pub use request::{Request, Waiter};
