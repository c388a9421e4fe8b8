//! Forwarding from followers: any member serves a client, although only the leader may append to the log.
//!
//! A follower does not pass on a client's call, and wait for the leader's answer. It forwards only what needs the leader, and answers
//! from its own state once that has caught up:
//!
//! ```text
//!           follower                                   leader
//! write --> proposals::router --proposals::forward---> proposals::append --> log
//!           answers when it has applied the entry <------------------------ commit
//!
//! read ---> read_index --asks for the commit index---> confirms that it still leads
//!           answers when it has applied that index
//! ```
//!
//! So a broken connection to the leader leaves no doubt: the follower's own log shows whether the write took effect, and it sends
//! again only what can never be applied. On the leader, the same code skips the network.
//!
//! | module | |
//! | --- | --- |
//! | [`proposals`] | writes: from a command to its outcome |
//! | [`read_index`] | linearizable reads |
//!
//! The leader's end of these calls is `node/forward_service.rs`. Four other things go to the leader, each from the code that needs it:
//! the wait of a Lock or Campaign (`lock/etcd/peer_service.rs`), a session's stream (`lock/session/stream/forward.rs`), the renewal
//! of leases (`node/leases/batch.rs`), and a change of the members (`node/membership/mod.rs`).

pub mod proposals;
pub mod read_index;
