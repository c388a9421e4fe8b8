//! The replicated log: connects openraft to the disk, the state machine and the network.
//!
//! Raft elects one member as *leader* for a *term*. The leader appends each entry to its log, and sends it to the *followers*. An
//! entry is *committed* once a majority has synced it, and every later leader then has it too. Each member applies the committed
//! entries in their order, so all reach the same state. See <https://raft.github.io/raft.pdf>.
//!
//! openraft has that algorithm, and this crate gives it the three things that it leaves open:
//!
//! ```text
//!                          network --> peer_service of the others
//!                             ^
//! entry --> replica --> openraft --> log_store    synced before it is confirmed
//!                             |
//!                             v committed
//!                          applier --> state machine --> sled
//! ```
//!
//! The log is in files of our own, not in sled. A follower that lags behind the oldest entry receives a [`snapshot`] instead. This
//! crate proposes nothing: `forwarding/` brings commands to the leader, and `node/` changes the members.
//!
//! | module | |
//! | --- | --- |
//! | [`replica`] | this member's role and applied state, as all parts above see them |
//! | [`types`], [`fatal`] | the types that openraft is instantiated with, and its errors |
//! | [`log_store`] | the log on disk |
//! | [`applier`], [`apply_times`] | applies committed entries to the state machine |
//! | [`snapshot`], [`transfer`] | the whole state, and how it is sent to another member |
//! | [`log_retention`] | old entries that other members still need |
//! | [`restored_log`] | the start of the log in a cluster made from a saved state |
//! | [`network`], [`peer_service`] | openraft's calls to other members, and the calls it receives |
//! | [`links`], [`dial`], [`frame`], [`wire`], [`traffic`] | connections, message format, metrics |
//! | [`receipts`], [`silence`] | signs of progress while a large message arrives, and their absence |
//! | [`commit_delay`] | when a commit index may wait for the next entry |
//! | [`confirmations`] | proof of leadership for linearizable reads |
//! | [`check_quorum`] | whether a majority still answers the leader |
//! | [`failover`] | detection of a dead leader before any election timeout |
//! | [`election_pacing`] | pauses between elections on slow disks |
//! | [`consistency`] | checks messages against this member's own log |
//! | [`incarnation`] | keeps clusters apart that were started with the same flags |

pub mod applier;
pub mod apply_times;
mod check_quorum;
pub mod commit_delay;
pub mod confirmations;
pub mod consistency;
pub mod dial;
mod election_pacing;
pub mod failover;
pub mod fatal;
pub mod frame;
pub mod incarnation;
pub mod links;
pub mod log_retention;
pub mod log_store;
pub mod network;
pub mod peer_service;
pub mod receipts;
pub mod replica;
pub mod restored_log;
mod silence;
pub mod snapshot;
pub mod traffic;
pub mod transfer;
pub mod types;
pub mod wire;
