//! The replicated state of locks and elections.
//!
//! A lock and an election are the same thing: a queue of keys `NAME/LEASE`, ordered by create revision. The
//! first key holds the lock, or leads, if it is attached to the lease that it names. Its create revision is
//! the fencing token. Each key in a queue, whether of the holder or of a waiter, is called a *place*.
//!
//! - [`key`]: the form of these keys;
//! - [`registration`]: which keys are places in a queue, and when they leave it;
//! - [`queue`]: the order of the places;
//! - [`holders`]: which of them hold the lock;
//! - [`places`]: what is stored about a place besides its key;
//! - [`claims`]: how many calls depend on a key;
//! - [`commands`]: what entries do to queues;
//! - [`queries`]: read-only queries.

mod claims;
mod commands;
mod holders;
mod key;
mod places;
mod queries;
mod queue;
mod registration;

pub use claims::{Claim, JoinKind, JoinWithClaim, ReleaseHold};
pub use key::{names_lease, queue_key, queue_name, queue_range};
pub use places::{ForcedRelease, PlaceInfo, ReleaseRequest, Releaser};
pub use queries::{PlaceRole, QueueKey};
pub use registration::Registration;

pub(super) use places::Places;
pub(super) use queue::{Place, Queues};
pub(super) use registration::JoiningClient;

use registration::DetachedKeys;
