//! Why a request of a session has lost its place, as its client is told.

use holdfast_state_machine::ForcedRelease;

/// Why a client has lost its lock or its place in the queue.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Loss {
    pub cause: Cause,
    /// A human-readable explanation.
    pub reason: String,
    /// The authenticated user who released the lock; empty if no client did, or without authentication.
    pub user: String,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Cause {
    LeaseEnded,
    /// Released by a call of the holder or of another client.
    Released,
    Forced,
    KeyDeleted,
    /// The key was put again without its lease.
    Detached,
}

impl Cause {
    pub(super) fn with_reason(self, reason: &str) -> Loss {
        Loss { cause: self, reason: reason.to_owned(), user: String::new() }
    }
}

/// The message for a holder whose lock was released by another client.
pub(crate) fn loss_from_release(forced: &ForcedRelease) -> Loss {
    let ForcedRelease { by, reason, releaser, .. } = forced;
    let mut text = match by.as_str() {
        "" => format!("taken by force: {reason}"),
        by => format!("taken by {by}: {reason}"),
    };
    let Some(releaser) = releaser else {
        return Cause::Forced.with_reason(&text);
    };
    if !releaser.by_force {
        text = format!("released by another client, at {}", releaser.client);
    }
    if !releaser.user.is_empty() {
        text += &format!(" (user {})", releaser.user);
    }
    let cause = if releaser.by_force { Cause::Forced } else { Cause::Released };
    Loss { cause, reason: text, user: releaser.user.clone() }
}
