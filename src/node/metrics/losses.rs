//! The causes of lost locks, and the log lines about them and about deleted records of `once`.
//!
//! The lines follow from the effect of an entry, so they cover every call that has this effect, also a cancelled one.

use std::time::Duration;

use holdfast_base::types::text::escaped;
use holdfast_common::once::{Expectation, job_of};
use holdfast_mvcc::Record;
use holdfast_state_machine::{
    Command, CommandEntry, End, EndedBy, Fence, GiveUpCause, Machine, Outcome, PackedPlace,
    Release, Removal, RemovalCause, Reply, names_lease, names_request, queue_name,
};

/// The losses of one expiry or report that get a line of their own. One more line counts the others.
const MAX_LINES_PER_ENTRY: usize = 100;
/// A call that ends the locks of more holders gets one line for all.
const MAX_LINES_PER_CALL: usize = 10;

/// Why a holder lost its lock.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Loss {
    Expired,
    Forced,
    ReleasedByOther,
    Deleted,
    /// The key was put again without its lease.
    Detached,
    /// Another user has revoked its lease.
    Revoked,
    Unconfirmed,
    Watchdog,
    /// `holdfast reap` has reported the end of its process.
    Crashed,
}

/// The names of the variants of [`Loss`], in their order.
pub(super) const LOSS_NAMES: [&str; 9] = [
    "expired",
    "forced",
    "released_by_other",
    "deleted",
    "detached",
    "revoked",
    GiveUpCause::Unconfirmed.name(),
    GiveUpCause::Watchdog.name(),
    EndedBy::CRASHED,
];

/// A hold that has not ended with its holder's work.
pub(super) struct EndedHold<'a> {
    pub name: &'a [u8],
    /// `None` if its own user has revoked its lease.
    pub loss: Option<Loss>,
    owner: &'a str,
    label: &'a str,
    client: &'a str,
    token: Option<i64>,
    held_for: Duration,
    /// Whether the server had created its lease.
    has_server_lease: bool,
}

/// An entry that `machine` has just applied.
pub(super) struct AppliedEntry<'a> {
    machine: &'a Machine,
    command: &'a Command,
    outcome: &'a Outcome,
    removal: Removal<'a>,
}

impl<'a> AppliedEntry<'a> {
    pub fn new(machine: &'a Machine, entry: &'a CommandEntry, outcome: &'a Outcome) -> Self {
        AppliedEntry { machine, command: &entry.command, outcome, removal: Removal::of(entry) }
    }

    /// The holds that it has ended, or reported as lost. Orderly releases are left out.
    pub fn ended_holds(&self) -> Vec<EndedHold<'a>> {
        let machine = self.machine;
        let mut ended = Vec::from_iter(self.given_up());
        // The events have the order of the changes.
        let mut replaced = self.outcome.events.iter().flat_map(|event| &event.prev);
        for (before, after) in machine.place_changes() {
            let Some((key, holder)) = before.as_deref() else { continue };
            let Some(since) = machine.working_since(holder) else { continue };
            let loss = match after {
                Some(after) if after.1.role().is_some() => continue,
                Some(_) => Some(Loss::Detached),
                None => self.loss(holder),
            };
            // etcd's clients release by revoking their lease, which would fill the log. Sessions do not.
            if loss.is_some() || self.removal.cause == RemovalCause::Revoke && holder.has_session()
            {
                ended.push(EndedHold {
                    name: queue_name(key).unwrap_or_default(),
                    loss,
                    owner: &holder.names.owner,
                    label: holder.label(),
                    client: &holder.names.client,
                    token: replaced.find(|it| it.key() == &key[..]).map(Record::create_revision),
                    held_for: machine.now().since(since),
                    has_server_lease: holder.owns_lease(),
                });
            }
        }
        ended
    }

    fn given_up(&self) -> impl Iterator<Item = EndedHold<'a>> {
        self.machine.given_up_holds().iter().map(|(hold, place)| EndedHold {
            name: &hold.name,
            loss: Some(match hold.cause {
                GiveUpCause::Unconfirmed => Loss::Unconfirmed,
                GiveUpCause::Watchdog => Loss::Watchdog,
            }),
            owner: &place.owner,
            label: &place.label,
            client: &place.client,
            token: Some(hold.token),
            held_for: place.ended_at.since(place.granted_at.unwrap_or(place.ended_at)),
            has_server_lease: false,
        })
    }

    /// Why it has removed `holder` from its queue. `None` if that was a release.
    fn loss(&self, holder: &PackedPlace) -> Option<Loss> {
        self.loss_by_token().or(match self.removal.end_of(holder, self.machine.version()) {
            End::Expired if self.removal.cause == RemovalCause::Crash => Some(Loss::Crashed),
            End::Expired => Some(Loss::Expired),
            End::Forced => Some(Loss::Forced),
            End::ReleasedByOther => Some(Loss::ReleasedByOther),
            End::Deleted => Some(Loss::Deleted),
            End::Detached => Some(Loss::Detached),
            End::Revoked => self.removal.is_by_other_user(holder).then_some(Loss::Revoked),
            End::Released | End::Abandoned => None,
        })
    }

    /// Set if it has released the place with another client's token.
    fn loss_by_token(&self) -> Option<Loss> {
        if let Command::Release(Release { forced: Some(_), .. }) = self.command {
            return Some(Loss::Forced);
        }
        matches!(self.outcome.reply, Ok(Reply::ReleasedByOther)).then_some(Loss::ReleasedByOther)
    }

    /// Whether a client's call has caused its changes, and not the passing of time.
    fn is_call(&self) -> bool {
        self.removal.cause != RemovalCause::Expiry && self.machine.given_up_holds().is_empty()
    }

    /// The user and the address of that client, as far as they are known.
    fn caller(&self) -> [Option<String>; 2] {
        let known =
            |text: &str| (self.is_call() && !text.is_empty()).then(|| escaped(text.as_bytes()));
        [self.removal.user, self.removal.client].map(known)
    }

    pub fn log_holds(&self, ended: &[EndedHold<'_>]) {
        // That call logs itself, with the name and the reason that its caller gave.
        if self.loss_by_token().is_some() {
            return;
        }
        let at_revision = self.outcome.revision;
        if self.is_call() && ended.len() > MAX_LINES_PER_CALL {
            let [by_user, by_client] = self.caller();
            let loss = ended.iter().find_map(|hold| hold.loss);
            tracing::warn!(
                holders = ended.len(),
                lost = ended.iter().filter_map(|hold| hold.loss).count(),
                cause = loss.map(|loss| LOSS_NAMES[loss as usize]),
                first = ended.first().map(|hold| escaped(hold.name)),
                last = ended.last().map(|hold| escaped(hold.name)),
                by_user,
                by_client,
                at_revision,
                "one call ended the locks of many holders"
            );
            return;
        }
        ended.iter().take(MAX_LINES_PER_ENTRY).for_each(|hold| self.log_hold(hold));
        if ended.len() > MAX_LINES_PER_ENTRY {
            let holders = ended.len() - MAX_LINES_PER_ENTRY;
            tracing::warn!(holders, at_revision, "more holders lost their locks at once");
        }
    }

    fn log_hold(&self, hold: &EndedHold<'_>) {
        let (lock, owner) = (escaped(hold.name), escaped(hold.owner.as_bytes()));
        let label = (!hold.label.is_empty()).then(|| escaped(hold.label.as_bytes()));
        // The log hides fields that are called tokens.
        let (client, fence) = (hold.client, hold.token);
        let [by_user, by_client] = self.caller();
        let Some(loss) = hold.loss else {
            tracing::info!(
                lock,
                owner,
                label,
                client,
                fence,
                by_user,
                by_client,
                "a holder's lease was revoked"
            );
            return;
        };
        let (_, length) = self.machine.queue(hold.name, 0);
        let reason = (loss == Loss::Expired && hold.has_server_lease).then_some(
            "the caller passed no lease, and the one that it got has expired: pass a lease, and keep it alive",
        );
        tracing::warn!(
            lock,
            cause = LOSS_NAMES[loss as usize],
            reason,
            owner,
            label,
            client,
            fence,
            held_ms = hold.held_for.as_millis() as u64,
            waiters = length.saturating_sub(usize::from(loss == Loss::Detached)),
            by_user,
            by_client,
            "a holder lost its lock"
        );
    }

    /// Names the lock of a refused write. If its holder had released it, no loss does.
    pub fn log_stale_write(&self, fence: i64) {
        let Command::Write(write) = self.command else { return };
        let lock = write.all_fences().find(|it| it.token == fence).map(|it| escaped(&it.name));
        let [user, peer] = self.caller();
        tracing::warn!(
            lock,
            fence,
            user,
            peer,
            "a write was refused, because its lock is no longer held"
        );
    }

    /// The end of a retention is expected, and is not logged.
    pub fn log_deleted_records(&self) {
        if !self.is_call() {
            return;
        }
        let deletes = self.outcome.events.iter().filter(|event| event.record.is_tombstone());
        let mut deleted = deletes.flat_map(|event| &event.prev).filter(|it| self.records_work(it));
        let Some(first) = deleted.next() else { return };
        let (records, last) = deleted.fold((1_u64, first), |(count, _), next| (count + 1, next));
        let [by_user, by_client] = self.caller();
        tracing::warn!(
            records,
            first = escaped(first.key()),
            last = escaped(last.key()),
            by_user,
            by_client,
            at_revision = self.outcome.revision,
            "records of once were deleted, so their jobs can run again"
        );
    }

    /// Whether a deleted pair is a record of `once`, other than an unused start that its holder takes back.
    fn records_work(&self, pair: &Record) -> bool {
        let Some(job) = job_of(pair.key()) else { return false };
        let is_earlier_hold = |it: &Fence| it.name == job && it.token < pair.create_revision();
        let is_own_start = pair.version() == 1
            && matches!(self.command, Command::Write(write) if write.all_fences().any(is_earlier_hold));
        let is_place =
            names_lease(pair.key(), pair.lease()) || names_request(pair.key(), pair.lease());
        !is_own_start && !is_place && Expectation::job_of(pair.key()).is_none()
    }
}
