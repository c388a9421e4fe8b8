//! What the program `holdfast` shares with this library. It is not part of the API, and may change in any release.
//!
//! The commands make calls that the library has no method for, also at members without a leader. [`Members`] gives
//! them its connections, census and [`Login`], as a [`Channel`] for generated clients.

mod channel;
mod home;
mod members;
mod writes;

pub use self::channel::Channel;
pub use self::home::{Clusters, Successor, conflict};
pub use self::members::{Members, is_learner_error, is_retryable, within};
pub use self::writes::Unwritten;
pub use crate::config::TWO_PASSWORDS;
pub use crate::error::{CLUSTER, NO_USER, root_cause};
pub use crate::login::{Login, TOKEN};
pub use crate::machine::check_label;
pub use crate::password::Password;
pub use crate::route::with_default_port;
pub use crate::system::boot_time;

use crate::events::blocking_text;
use crate::machine::{Event, Grace};
use crate::work::Role;
use crate::{Cause, Client, Closed, Config, Error, Grant, Held, Kind, Loss, Request};

/// Ends a hold whose job the command has stopped by its own clock, so that its release is reported as a loss. Does
/// nothing if the hold has ended before.
pub fn give_up(grant: &Grant) {
    grant.view.handle(|ticket| Event::Stop(ticket, Loss::new(Cause::Unconfirmed)));
}

/// Notes that the job of a hold has ended by itself, so that no later outage is reported as a loss.
pub fn note_finished(grant: &Grant) {
    grant.view.handle(Event::Finished);
}

/// Releases the only hold of `client` and closes it, without waiting in between, so that the cluster needs one commit.
/// The release succeeds only if the cluster has confirmed it or the end of the session.
pub async fn release_and_close(
    client: &Client,
    held: Held,
    exit_code: Option<u8>,
) -> (Result<(), Error>, Result<Closed, Error>) {
    if let Some(code) = exit_code {
        held.view.handle(|ticket| Event::Exited(ticket, code));
    }
    tokio::join!(biased; held.release(), client.close())
}

/// Whether the history of the locks has the exit code of [`release_and_close`].
pub fn has_noted_exit(grant: &Grant) -> bool {
    grant.view.session.has_noted_exit()
}

/// Makes a request of this `kind` whose long wait or hold is not logged, because the command reports those itself.
pub fn patient(request: Request, kind: Kind) -> Request {
    Request { role: Role::PatientJob, ..request.of_kind(kind) }
}

/// Waits until the hold has kept others waiting for long, and returns the text of that warning.
pub async fn blocking(grant: &Grant) -> String {
    grant.view.wait_for(|it| Some(blocking_text(it.blocking.as_ref()?, &it.label))).await
}

/// Gives the library the grace of a command for each TTL. The command stops its job itself.
pub fn with_grace(
    mut config: Config,
    for_ttl: impl Fn(std::time::Duration) -> std::time::Duration + Send + Sync + 'static,
) -> Config {
    config.grace = Grace::new(for_ttl).supervised();
    config
}

/// The steps of [`Client::once`], for a holder that supervises its work itself.
pub mod once {
    pub use crate::once::patience::Patience;
    pub use crate::once::start::{Start, Turn, begin, lost_after_wait};
    pub use crate::once::turn::{Keeping, Started, find_success, pause, unix_ms};
}
