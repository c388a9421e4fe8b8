//! The replicated state of locks and elections.
//!
//! A lock, a semaphore and an election are the same thing: a queue of keys `NAME/LEASE` or `NAME/LEASE.ID`, ordered
//! by create revision. The first keys hold the lock, if they are attached to the leases that they name. The create
//! revision is the fencing token. Each key in a queue, whether of a holder or of a waiter, is called a *place*.
//!
//! - [`key`]: the form of these keys;
//! - [`registration`]: which keys are places in a queue, and when they leave it;
//! - [`queue`]: the order of the places;
//! - [`loading`]: how a start rebuilds it;
//! - [`holders`]: which of them hold the lock;
//! - [`places`], [`packed_place`]: what is stored about a place besides its key;
//! - [`annotation`]: the kind and the label of a request;
//! - [`cells`]: where the places of sessions are stored;
//! - [`history`], [`history_row`]: the places that have left their queues;
//! - [`history_rows`], [`history_class`], [`history_users`]: which of those are kept;
//! - [`endings`]: who has ended a place, and whether that was a loss;
//! - [`longest_ttl`]: the longest TTL of recent locks, for backups;
//! - [`rw_mutex`]: the keys of a recipe of etcd that block a lock too;
//! - [`claims`]: how many calls depend on a key;
//! - [`shares`]: the weights, limits and slots of places;
//! - [`commands`], [`sessions`]: what entries do to queues;
//! - [`queries`], [`requests`], [`obstacles`]: read-only queries.

mod annotation;
mod cells;
mod claims;
mod commands;
mod endings;
mod history;
mod history_class;
mod history_row;
mod history_rows;
mod history_users;
mod holders;
mod key;
mod loading;
mod longest_ttl;
mod obstacles;
mod packed_place;
mod places;
mod queries;
mod queue;
mod registration;
mod requests;
mod rw_mutex;
mod sessions;
mod shares;

pub use annotation::{ANNOTATIONS_SINCE, Annotation, RequestKind};
pub use claims::{Claim, ReleaseHold};
pub use commands::OWNED_LEASES_SINCE;
pub use endings::{ENDINGS_SINCE, GiveUpCause, GivenUpHold, Removal, RemovalCause};
pub use history::{End, EndedBy, HISTORY_SINCE, PastJob, PastPlace};
pub use key::{names_lease, names_request, queue_key, queue_name, queue_range};
pub use longest_ttl::LockTtl;
pub use obstacles::{AnyPlace, Blockage, MAX_EXAMINED_WAITERS};
pub use packed_place::{PackedPlace, PlaceRole};
pub use places::{ForcedRelease, PlaceChange, PlaceInfo, ReleaseRequest, Releaser};
pub use queries::{QueueKey, QueueSize};
pub use registration::Registration;
pub use requests::{Candidacy, HeldPlace, RequestStanding, RequestState, RequestSummary};
pub use rw_mutex::{has_rw_mutex_before, rw_mutex_of};
pub use sessions::{
    Enter, LASTING_SESSIONS_SINCE, MAX_SESSION_PLACES, Relax, SESSIONS_SINCE, Session,
    SessionAction, SessionCommand, SessionRejection, UNREPORTED_GRANTS_SINCE, Want,
};
pub use shares::Share;

pub(super) use cells::Cell;
pub(super) use history_rows::LockHistory;
pub(super) use loading::QueueLoader;
pub(super) use places::Places;
pub(super) use queue::{Name, Place, Queues};
pub(super) use registration::JoiningClient;
pub(super) use sessions::{Login, SessionRow, Sessions};
pub(super) use shares::MAX_HOLDERS;

use packed_place::{PlaceRow, Standing};
use registration::DetachedKeys;
