//! Connects openraft to the log on disk, the state machine and the network.
//!
//! | module | |
//! | --- | --- |
//! | [`types`] | the types that openraft is instantiated with |
//! | [`log_store`] | the log on disk |
//! | [`applier`], [`apply_times`] | applies committed entries to the state machine |
//! | [`snapshot`], [`transfer`] | the whole state, and how it is sent to another member |
//! | [`log_retention`] | old entries that other members still need |
//! | [`restored_log`] | the start of the log in a cluster made from a saved state |
//! | [`network`], [`peer_service`] | openraft's calls to other members, and the calls it receives |
//! | [`links`], [`frame`], [`wire`], [`traffic`] | connections, message format, metrics |
//! | [`receipts`], [`silence`] | signs of progress while a large message arrives, and their absence |
//! | [`notices`] | when a commit index may wait for the next entry |
//! | [`confirmations`] | proof of leadership for linearizable reads |
//! | [`check_quorum`] | whether a majority still answers the leader |
//! | [`failover`] | detection of a dead leader before any election timeout |
//! | [`election_pacing`] | pauses between elections on slow disks |
//! | [`consistency`] | checks messages against this member's own log |
//! | [`incarnation`] | keeps clusters apart that were started with the same flags |

pub mod applier;
pub mod apply_times;
mod check_quorum;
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
pub mod notices;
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
