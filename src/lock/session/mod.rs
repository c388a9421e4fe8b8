//! Sessions: one stream carries all locks of a process. The libraries and the CLI use them.
//!
//! A client's [`stream`] may end on any member, which relays it to the Raft leader. There, [`leader`] proposes its commands and
//! reports from the applied state. [`losses`] receives the reports of holders that have stopped their work or crashed, and
//! [`endings`] passes them to the history. Over HTTP, two calls of [`channels`] form a stream.

pub mod channels;
pub(crate) mod endings;
pub mod leader;
pub mod losses;
pub mod stream;
