//! What the program `holdfast` shares with this library. It is not part of the API, and may change in any release.
//!
//! The commands make calls that the library has no method for, also at members without a leader. [`Members`] gives
//! them its connections, census and [`Login`], as a [`Channel`] for generated clients.

mod channel;
mod home;
mod members;

pub use self::channel::Channel;
pub use self::home::{Clusters, Successor, conflict};
pub use self::members::{Members, is_learner_error, is_retryable, within};
pub use crate::config::TWO_PASSWORDS;
pub use crate::error::{CLUSTER, NO_USER, root_cause};
pub use crate::login::{Login, TOKEN};
pub use crate::password::Password;
pub use crate::route::with_default_port;
pub use crate::system::boot_time;

/// Ends a hold whose job the command has stopped by its own clock, so that its release is reported as a loss. Does
/// nothing if the hold has ended before.
pub fn give_up(grant: &crate::Grant) {
    grant.view.stop_for(crate::Cause::Unconfirmed);
}

/// Notes that the job of a hold has ended by itself, so that no later outage is reported as a loss.
pub fn note_finished(grant: &crate::Grant) {
    grant.view.note_finished();
}

/// Releases the only hold of `client` and closes it, without waiting in between, so that the cluster needs one commit.
pub async fn release_and_close(
    client: &crate::Client,
    held: crate::Held,
    exit_code: Option<u8>,
) -> (Result<(), crate::Error>, Result<crate::Closed, crate::Error>) {
    if let Some(code) = exit_code {
        held.view.note_exit(code);
    }
    tokio::join!(biased; held.release(), client.close())
}

/// Whether the history of the locks has the exit code of [`release_and_close`].
pub fn has_noted_exit(grant: &crate::Grant) -> bool {
    grant.view.session.has_noted_exit()
}

/// Makes a request whose long wait is not logged, because the command reports that itself.
pub fn patient(request: crate::Request) -> crate::Request {
    request.patient()
}

/// Gives the library the grace of a command for each TTL. The command stops its job itself.
pub fn with_grace(
    config: crate::Config,
    for_ttl: impl Fn(std::time::Duration) -> std::time::Duration + Send + Sync + 'static,
) -> crate::Config {
    config.with_grace(crate::machine::Grace::new(for_ttl).supervised())
}

/// The steps of [`Client::once`](crate::Client::once), for a holder that supervises its work itself.
pub mod once {
    pub use crate::once::patience::Patience;
    pub use crate::once::start::{Start, Turn, begin, lost_after_wait};
    pub use crate::once::turn::{Keeping, Started, find_success, pause, unix_ms};
}
