//! Watches: changes of keys, as they happen or from a revision in the past.
//!
//! ```text
//! applier --publish--> Hub --index by key--> Watcher's queue --+
//!                                                              +--> WatchStream::next
//! Store   --view.changes, a chunk at a time, while behind -----+
//! ```
//!
//! A watcher is *live* or *behind*. A live watcher is in the hub's index and receives each event when it is
//! published. A watcher that is behind reads the history from views. When it has read everything up to the
//! last published revision, it becomes live under the hub's lock, so it misses nothing. When the queue of its
//! stream is full, or the client budget has no room for it, it falls behind again. So a slow client uses
//! bounded memory, loses no events, and never delays the applier.
//!
//! For each watch, a [`WatchStream`] delivers complete revisions, in order and once each.

mod catch_up;
mod hub;
mod index;
mod intervals;
mod stats;
mod stream;
pub mod testing;
mod watcher;

#[cfg(test)]
mod exactness;
#[cfg(test)]
mod tests;

pub use hub::Hub;
pub use stats::WatchStats;
pub use stream::{CreateError, Created, Delivery, WatchSpec, WatchStream};
pub use watcher::event_bytes;

/// The limit for events that one stream holds and its client has not received yet: keys, values and
/// [`EVENT_OVERHEAD_BYTES`] per event. If an event exceeds it, the event's watch falls behind, drops its queued events,
/// and reads them again from the history later.
pub const QUEUE_BYTES: usize = 1 << 20;

/// The overhead of an event in a queue, in addition to its keys and values.
pub const EVENT_OVERHEAD_BYTES: usize = 128;

/// The maximum number of watches on one stream.
pub const MAX_WATCHES_PER_STREAM: usize = 100_000;

/// The maximum number of pending progress requests on one stream. Further requests share the answer of the
/// last one.
pub const MAX_PROGRESS_REQUESTS: usize = 128;
