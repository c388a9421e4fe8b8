//! Takes, keeps and releases the place of `lock` or `elect`, on a session of the crate `holdfast-client`.

use std::mem::ManuallyDrop;
use std::time::Duration;

use holdfast_client::internal::{
    blocking, give_up, has_noted_exit, patient, release_and_close, with_grace,
};
use holdfast_client::{
    Asked, Cause, Client, Closed, Error, Grant, Held, Kind, Loss, QueueEntry, Request,
};
use holdfast_common::once::LOCK_VALUE;
use tokio::sync::watch;
use tokio::time::{Instant, sleep_until};
use tokio_util::task::AbortOnDropHandle;

use super::options::{Mode, Wanted};
use crate::cli::client::endpoints::Endpoints;
use crate::cli::job::{HoldState, StopPolicy};
use crate::cli::locks::waiting::label_text;
use crate::cli::locks::{owner_text, transfer};
use crate::cli::notice;
use holdfast_messages::pb::holdfastpb::Place;

/// The time limit of a try at a member that answers renewals.
const TRY_TIMEOUT: Duration = Duration::from_secs(15);
/// The longest TTL that a session takes, over a hundred years.
const MAX_TTL: Duration = Duration::from_secs(u32::MAX as u64);

/// Creates the session on the current runtime. It connects at its first request. Without a `ttl`, the cluster chooses.
pub fn client(
    endpoints: &Endpoints,
    owner: &str,
    ttl: Option<Duration>,
    policy: StopPolicy,
) -> Result<Client, Error> {
    notice::print_library_warnings();
    let mut config = endpoints.session_config().owner(owner).timeout(TRY_TIMEOUT);
    if let Some(ttl) = ttl {
        config = config.ttl(ttl.min(MAX_TTL));
    }
    // The library paces its search by the time that remains, which ends when the guard stops the job.
    let config = with_grace(config, move |ttl| policy.time_to_stop(ttl));
    config.runtime(tokio::runtime::Handle::current()).build()
}

/// Waits for the grant, at most until `deadline`. A candidate that is asked to yield goes to the end of the queue.
pub async fn acquire(
    client: &Client,
    wanted: &Wanted,
    deadline: Option<Instant>,
) -> Result<Held, Error> {
    while deadline.is_none_or(|deadline| Instant::now() < deadline) {
        let waiter = request(client, wanted).enter()?;
        loop {
            tokio::select! {
                biased;
                // A request to yield that came with the grant is left for the leader.
                granted = waiter.granted() => match granted {
                    // Only `locks release` ends the wait of a command, and not the deletion of its key.
                    Err(Error::Lost(loss)) if loss.cause == Cause::Removed => break,
                    granted => return granted,
                },
                asked = waiter.asked() => if yields(wanted, &asked) {
                    break;
                },
                () = sleep_until(deadline.unwrap_or_else(Instant::now)), if deadline.is_some() => break,
            }
        }
    }
    // This finds out who holds the lock. It also takes a free one, however short the wait was.
    request(client, wanted).wait(Duration::ZERO).acquire().await
}

fn request(client: &Client, Wanted { names, mode, label, .. }: &Wanted) -> Request {
    let (weight, limit) = mode.share();
    let each = names.iter().map(|name| client.semaphore(name, limit).weight(weight));
    let request = each.reduce(Request::and).expect("the command line has a name").label(label);
    match mode {
        Mode::Leader { value } => patient(request, Kind::Election).value(value).plain_keys(),
        Mode::Once(_) => patient(request, Kind::Once).value(LOCK_VALUE).plain_keys(),
        Mode::Exclusive if names.len() == 1 => patient(request, Kind::Lock).plain_keys(),
        _ => patient(request, Kind::Lock),
    }
}

/// Reports a release request, and returns whether to give way: only a candidate does, and only for a transfer.
fn yields(wanted: &Wanted, Asked { by, reason, .. }: &Asked) -> bool {
    let (by, name) = (if by.is_empty() { "somebody" } else { by }, wanted.text());
    let yields = matches!(wanted.mode, Mode::Leader { .. }) && reason.starts_with(transfer::REASON);
    let answer = if yields { "; yielding" } else { "" };
    notice::print(format_args!("{by} asks for the lock {name}: {reason}{answer}"));
    yields
}

/// The holder of a lock that was not acquired, for people.
pub fn holder_text(holder: Option<QueueEntry>, position: i64) -> String {
    let Some(holder) = holder else {
        return format!("it has no holder, {position} ahead in the queue");
    };
    let (token, lease, label) = (holder.token, holder.lease, label_text(&holder.label));
    let client = if holder.client.is_empty() { "" } else { &format!(" at {}", holder.client) };
    let queue = if holder.limit > 1 { &format!("; {position} in the queue") } else { "" };
    let owner = owner_text(&Place {
        key: holder.key,
        owner: holder.owner,
        user: holder.user,
        ..Place::default()
    });
    format!("held by {owner}{client}{label}, token {token}, lease {lease:x}{queue}")
}

/// Ends the session of a wait that is given up, which removes its place from the queue.
pub async fn abandon(client: &Client) {
    if let Err(error) = client.close().await {
        notice::print(format_args!("the queue entry remains until its lease expires: {error}"));
    }
}

/// A granted request. If this is dropped, as in a panic, the lease is left to expire, because the job may still run.
pub struct HeldPlace {
    pub grant: Grant,
    pub state: watch::Receiver<HoldState>,
    sender: watch::Sender<HoldState>,
    client: Client,
    held: ManuallyDrop<Held>,
    keeper: AbortOnDropHandle<()>,
}

/// The result of a release.
pub enum ReleaseResult {
    Released {
        has_noted_exit: bool,
    },
    /// The place was lost before the release.
    Gone(String),
    /// No member answered, so the lease expires by itself.
    Unknown(String),
}

impl ReleaseResult {
    fn of(
        released: Result<(), Error>,
        closed: Result<Closed, Error>,
        has_noted_exit: bool,
    ) -> Self {
        match (released, closed) {
            (Err(Error::Lost(loss)), _) => Self::Gone(reason(loss)),
            // A session that outlasts the release has no lock.
            (_, Ok(Closed::Revoked)) | (Ok(()), Err(_)) => Self::Released { has_noted_exit },
            (_, Ok(Closed::NoSession)) => Self::Gone(LEASE_ENDED.to_owned()),
            (Err(_), Err(error)) => Self::Unknown(error.to_string()),
        }
    }
}

impl HeldPlace {
    /// Unless it `is_quiet`, the place warns once if it keeps others waiting for long.
    pub fn new(client: Client, held: Held, wanted: Wanted, is_quiet: bool) -> HeldPlace {
        // Without a confirmed renewal, every deadline has passed.
        let mut first = HoldState {
            since: Duration::ZERO.into(),
            ttl: Duration::ZERO,
            loss: None,
            yields: false,
        };
        update(&mut first, &client, &held);
        let (sender, state) = watch::channel(first);
        let keeper =
            tokio::spawn(keep(client.clone(), held.grant(), wanted, sender.clone(), !is_quiet));
        let (grant, keeper) = (held.grant(), AbortOnDropHandle::new(keeper));
        HeldPlace { grant, state, sender, client, held: ManuallyDrop::new(held), keeper }
    }

    /// Stops the job as a transfer does. The place is kept until it has ended.
    pub fn stop_job(&self) {
        self.sender.send_modify(|state| state.yields = true);
    }

    /// Releases the place and ends the session. Takes at most 6 s. `is_lost`: the job was stopped because of a loss.
    pub async fn release(self, is_lost: bool, exit_code: Option<u8>) -> ReleaseResult {
        drop(self.keeper);
        let known = self.grant.check().err();
        // The library's hold outlasts the job's deadline, so the cluster would record an ordinary release.
        if is_lost {
            give_up(&self.grant);
        }
        let (held, exit_code) =
            (ManuallyDrop::into_inner(self.held), exit_code.filter(|_| known.is_none()));
        let (released, closed) = release_and_close(&self.client, held, exit_code).await;
        let released = known.map_or(released, |loss| Err(Error::Lost(loss)));
        ReleaseResult::of(released, closed, has_noted_exit(&self.grant))
    }
}

const LEASE_ENDED: &str = "the lease ended";

fn reason(loss: Loss) -> String {
    match loss.cause {
        Cause::Unconfirmed => HoldState::UNCONFIRMED.to_owned(),
        Cause::SessionEnded => LEASE_ENDED.to_owned(),
        _ => loss.reason,
    }
}

/// Publishes renewals, a transfer and the loss. If it `may_warn`, it also reports that others have waited long.
async fn keep(
    client: Client,
    grant: Grant,
    wanted: Wanted,
    state: watch::Sender<HoldState>,
    mut may_warn: bool,
) {
    let mut status = client.status();
    loop {
        state.send_modify(|state| update(state, &client, &grant));
        if state.borrow().loss.is_some() {
            return;
        }
        tokio::select! {
            _ = grant.lost() => {}
            Ok(()) = status.changed() => {}
            asked = grant.asked() => if yields(&wanted, &asked) {
                state.send_modify(|state| state.yields = true);
            },
            warning = blocking(&grant), if may_warn => {
                may_warn = false;
                notice::print(format_args!("warning: {warning}"));
            }
        }
    }
}

/// A renewal counts only if the place is still held after it.
fn update(state: &mut HoldState, client: &Client, grant: &Grant) {
    let lease = client.status().borrow().lease;
    match (grant.check(), lease) {
        (Err(loss), _) => state.loss = Some(reason(loss)),
        (Ok(()), Some(lease)) => (state.since, state.ttl) = (lease.confirmed_at.into(), lease.ttl),
        (Ok(()), None) => {}
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_confirmed_release_counts_although_the_close_fails() {
        let silence = || Error::Unavailable("no answer".into());
        let result = |released| ReleaseResult::of(released, Err(silence()), false);
        assert!(matches!(result(Ok(())), ReleaseResult::Released { has_noted_exit: false }));
        assert!(matches!(result(Err(silence())), ReleaseResult::Unknown(_)));
    }

    #[test]
    fn the_holder_is_named_as_far_as_it_is_known() {
        let place = |owner: &str, user: &str, client: &str, limit| {
            let mut place = QueueEntry::default();
            (place.key, place.token, place.lease, place.limit) = ("jobs/1f".into(), 7, 31, limit);
            (place.owner, place.user, place.client) = (owner.into(), user.into(), client.into());
            place
        };
        let key = place("", "", "", 1);
        let named = place("host:1", "", "10.0.0.1:5", 1);
        let both = place("host:1", "alice", "10.0.0.1:5", 1);
        let user = place("", "alice", "10.0.0.1:5", 2);
        let mut labelled = named.clone();
        labelled.label = "a\nb".into();
        for (holder, expected) in [
            (labelled, r#"host:1 at 10.0.0.1:5 (label "a\nb"), token 7, lease 1f"#),
            (key, "key jobs/1f, token 7, lease 1f"),
            (named, "host:1 at 10.0.0.1:5, token 7, lease 1f"),
            (both, "host:1 (user alice) at 10.0.0.1:5, token 7, lease 1f"),
            (user, "user alice at 10.0.0.1:5, token 7, lease 1f; 3 in the queue"),
        ] {
            assert_eq!(holder_text(Some(holder), 3), format!("held by {expected}"));
        }
        assert_eq!(holder_text(None, 2), "it has no holder, 2 ahead in the queue");
    }
}
