//! The replicated state machine: the same entries in the same order give the same state and the same
//! answers on every member.
//!
//! The state is all that a cluster knows: keys with their history, leases, the queues of locks, users and alarms. Raft orders the
//! *commands* that change it, and each member applies them to its own copy. Who holds a lock is decided here, in [`locks`].
//!
//! It is a pure function, without clock, randomness or I/O. An entry carries its time, and changes to store
//! are returned in a batch. One thread calls [`Machine::apply`]; any number of threads read through a
//! [`Store`](holdfast_mvcc::Store) at the same time.
//!
//! ```text
//! CommandEntry ──> Machine::apply ──> Outcome   the answer, the events, the effects
//!                       │    └──────> Batch     for the engine
//!                       └───────────> Store     for readers: a published revision
//! ```
//!
//! | modules | |
//! | --- | --- |
//! | [`command`], [`group`], [`properties`], [`outcome`], [`status`] | what is applied, and what it yields |
//! | [`cost`] | what a member must have to spare before it proposes a command |
//! | [`state`], [`apply`], [`txn`], [`deletion`] | the machine, and the rules of each command |
//! | [`lease`], [`lease_keys`], [`locks`], [`auth`], [`alarm`], [`notes`], [`table`] | the parts of the state, beside the keys of [`holdfast_mvcc`] |
//! | [`receipts`] | what lets a client repeat a write |
//! | [`reserve`] | the locks that a full store still grants |
//! | [`codec`], [`schema`], [`state_part`], [`tables`], [`snapshot`] | how they are stored and copied |
//! | [`version`], [`incarnation`], [`restoration`], [`digest`] | what members must agree on |

mod alarm;
mod apply;
mod auth;
mod codec;
mod command;
mod cost;
mod deletion;
mod digest;
mod group;
mod incarnation;
mod lease;
mod lease_keys;
mod locks;
mod notes;
mod outcome;
mod properties;
mod receipts;
mod reserve;
mod restoration;
pub mod schema;
mod snapshot;
mod state;
mod state_part;
mod status;
mod table;
mod tables;
pub mod testing;
#[cfg(test)]
mod tests;
mod txn;
mod version;

pub use alarm::{Alarm, AlarmAction, AlarmKind, AlarmKinds, SELF_CLEARING_SINCE};
pub use auth::{
    ACCOUNTS_SINCE, Access, Auth, AuthChange, AuthRejection, OLDEST_LOGIN, PasswordHash,
    Permission, PermissionKind, Principal, ROOT, Right,
};
pub use command::*;
pub use cost::{Cost, CostSource, STEPS_PER_WRITE};
pub use digest::{DIGEST_VERSION, Digest};
pub use incarnation::stored_incarnation;
pub use lease::{Lease, LeaseTable, OWNERS_SINCE};
pub use lease_keys::LeaseKeys;
pub use locks::{
    ANNOTATIONS_SINCE, Annotation, AnyPlace, Blockage, Candidacy, Claim, ENDINGS_SINCE, End,
    EndedBy, Enter, ForcedRelease, GiveUpCause, GivenUpHold, HISTORY_SINCE, HeldPlace,
    LASTING_SESSIONS_SINCE, LockTtl, MAX_EXAMINED_WAITERS, MAX_SESSION_PLACES, OWNED_LEASES_SINCE,
    PackedPlace, PastJob, PastPlace, PlaceChange, PlaceInfo, PlaceRole, QueueKey, QueueSize,
    Registration, Relax, ReleaseHold, ReleaseRequest, Releaser, Removal, RemovalCause, RequestKind,
    RequestStanding, RequestState, RequestSummary, SESSIONS_SINCE, Session, SessionAction,
    SessionCommand, SessionRejection, Share, UNREPORTED_GRANTS_SINCE, Want, has_rw_mutex_before,
    names_lease, names_request, queue_key, queue_name, queue_range, rw_mutex_of,
};
pub use notes::{NOTES_SINCE, Note};
pub use outcome::*;
pub use properties::{KeyCreator, Operation};
pub use receipts::{NumberRejection, RECEIPTS_SINCE, Receipt, WriteNumber};
pub use restoration::{BLIND_BUMP_REVISION, Restoration, TokenDigits};
pub use snapshot::{Image, LeasedKeys, Pair, RestoreRebase, without_history};
pub use state::{Machine, Position, PublishedMember};
pub use state_part::{StateMeta, StatePart};
pub use tables::is_place_of_session;
pub use version::ClusterVersion;

use table::Table;
