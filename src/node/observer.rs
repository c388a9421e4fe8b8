//! Passes applied entries on: to watchers, waiting calls, the lessor and the metrics.

use std::sync::Arc;
use std::sync::atomic::Ordering;

use tokio::sync::Notify;

use crate::Waiters;
use crate::auth::AuthState;
use crate::divergence::DivergenceState;
use crate::memory::Memory;
use crate::metrics::locks::LockLedger;
use crate::reads::lock_list::LockLister;
use crate::session_changes::SessionChanges;
use holdfast_base::types::MemberId;
use holdfast_forwarding::proposals::calls::{Answer, Calls};
use holdfast_raft::applier::{Observed, Observer};
use holdfast_raft::replica::Shared;
use holdfast_state_machine::{Command, Effect, SessionAction, SessionCommand};
use holdfast_watch::Hub;

/// The state of the other parts that applied entries change. It exists before the parts do, which need Raft.
#[derive(Clone)]
pub(super) struct Recipients {
    pub shared: Arc<Shared>,
    pub calls: Arc<Calls>,
    pub hub: Hub,
    pub waiters: Arc<Waiters>,
    pub sessions: Arc<SessionChanges>,
    pub lock_lister: Arc<LockLister>,
    pub locks: Arc<LockLedger>,
    pub auth: Arc<AuthState>,
    pub memory: Arc<Memory>,
    pub divergence: Arc<DivergenceState>,
    /// Notified when a lease may end earlier than expected.
    pub lessor: Arc<Notify>,
    /// Notified when there is compacted history to remove.
    pub compacted: Arc<Notify>,
}

/// Passes each applied entry to the parts of the member that need it.
pub(super) fn observer(me: MemberId, to: Recipients) -> Observer {
    // Outcomes of local calls, held back until all commands of their log entry are applied.
    let mut outcomes = Vec::<(u64, Answer)>::new();
    Box::new(move |machine, applied| {
        to.shared.space.record(machine);
        let position = match applied {
            Observed::Entry { position, entry, outcome, is_last } => {
                match &outcome.reply {
                    Ok(reply) => to.shared.meters.count(reply),
                    Err(rejection) => to.auth.on_rejection(rejection),
                }
                to.locks.on_entry(machine, entry, &outcome);
                to.hub.publish(outcome.revision, &outcome.events);
                to.lock_lister.on_outcome(&outcome);
                to.waiters.on_effects(&outcome.effects, outcome.revision);
                if let Command::ExpireRequests(requests) = &entry.command {
                    to.sessions.on_expiry(machine, requests);
                }
                to.sessions.on_effects(&outcome.effects);
                if outcome.effects.iter().any(|effect| matches!(effect, Effect::LeaseHeld { .. })) {
                    to.lessor.notify_one();
                }
                match &entry.command {
                    Command::Compact { .. } | Command::DropTombstones => to.compacted.notify_one(),
                    // Leases may expire again.
                    Command::Alarm(_) => to.lessor.notify_one(),
                    Command::RaiseVersion(_) => {
                        if to.shared.on_version(machine) && entry.origin.member == me {
                            let version = machine.version();
                            tracing::info!(
                                %version,
                                earliest_release = %version.release,
                                "the cluster version has risen: members of earlier releases can no longer participate"
                            );
                        }
                        to.lock_lister.restart();
                    }
                    Command::PublishMember { .. } => {
                        to.shared.incarnation.set_applied(machine.incarnation());
                    }
                    Command::Auth(change) => {
                        if outcome.reply.is_ok() {
                            to.auth.on_change(machine, change);
                        }
                    }
                    Command::Session(SessionCommand {
                        lease,
                        action: SessionAction::Enter(_),
                        ..
                    }) => {
                        to.auth.on_request(machine, *lease);
                    }
                    // The recipients above have all that they need of these.
                    Command::Write(_)
                    | Command::LeaseGrant { .. }
                    | Command::LeaseRevoke { .. }
                    | Command::LeaseRenew { .. }
                    | Command::LeaseExpire { .. }
                    | Command::Join(_)
                    | Command::Withdraw { .. }
                    | Command::Unlock { .. }
                    | Command::Leave { .. }
                    | Command::Release(_)
                    | Command::ReleaseHold(_)
                    | Command::Proclaim(_)
                    | Command::RequestRelease(_)
                    | Command::AckReleaseRequest { .. }
                    | Command::ReportLosses(_)
                    | Command::Session(_)
                    | Command::ExpireRequests(_)
                    | Command::Note(_)
                    | Command::Tick => {}
                }
                if entry.origin.member == me {
                    let (call, revision, reply) =
                        (entry.origin.call, outcome.revision, outcome.reply);
                    match outcomes.last_mut() {
                        Some((last, answer)) if *last == call => {
                            answer.further.push((revision, reply))
                        }
                        _ => outcomes.push((call, Answer { revision, reply, further: Vec::new() })),
                    }
                }
                if !is_last {
                    to.shared.applying.store(position.index, Ordering::Relaxed);
                    return;
                }
                position
            }
            Observed::Other { position, membership } => {
                if let Some(membership) = membership {
                    to.shared.on_membership(me, membership, machine);
                }
                position
            }
            Observed::Installed { position, membership } => {
                to.shared.on_membership(me, membership, machine);
                to.locks.rebuild(machine);
                // Before watchers are woken, because their users may have lost rights.
                to.auth.on_installed(machine);
                to.hub.reset();
                to.divergence.reset();
                to.waiters.on_installed();
                to.lock_lister.restart();
                to.shared.on_version(machine);
                to.shared.incarnation.set_applied(machine.incarnation());
                to.calls.fail_sent();
                // The state may contain compacted history that is not removed yet.
                to.compacted.notify_one();
                position
            }
        };
        to.memory.record(machine);
        to.divergence.record(position.index, machine.digest());
        // Usually there are no receivers. Skip the notification then, because it is not free.
        to.shared.applied.send_if_modified(|applied| {
            *applied = position.index;
            to.shared.applied.receiver_count() > 0
        });
        // Answer only after the index is published. The caller may pass the index to other members as
        // applied.
        for (call, outcome) in outcomes.drain(..) {
            to.calls.answer(call, outcome);
        }
        to.shared.role.on_applied(position.term, machine.now());
    })
}

#[cfg(test)]
mod tests {
    use futures::FutureExt;

    use super::*;
    use crate::AuthSettings;
    use holdfast_base::clock::{Clock, ManualClock};
    use holdfast_base::types::Timestamp;
    use holdfast_raft::snapshot::RaftState;
    use holdfast_raft::types::Membership;
    use holdfast_sled_store::Batch;
    use holdfast_state_machine::{CommandEntry, Machine, Origin, Position};

    fn recipients(me: MemberId, machine: &Machine) -> Recipients {
        let clock: Arc<dyn Clock> = Arc::new(ManualClock::default());
        Recipients {
            shared: Arc::new(Shared::new(
                me,
                machine,
                &RaftState::default(),
                &clock,
                Arc::default(),
            )),
            calls: Arc::default(),
            hub: Hub::new(machine.store()),
            waiters: Arc::default(),
            sessions: Arc::default(),
            lock_lister: Arc::default(),
            locks: Arc::new(LockLedger::new(Origin::default(), &[], machine)),
            auth: Arc::new(AuthState::new(AuthSettings::default(), clock, machine)),
            memory: Arc::default(),
            divergence: Arc::default(),
            lessor: Arc::default(),
            compacted: Arc::default(),
        }
    }

    /// A reader that waits for the entry must see all of it, and a caller may pass the entry's index to
    /// others.
    #[test]
    fn an_entry_of_several_commands_counts_as_applied_after_the_last() {
        let (me, mut machine) = (MemberId(1), Machine::new());
        let recipients = recipients(me, &machine);
        let Recipients { shared, calls, .. } = recipients.clone();
        let mut observer = observer(me, recipients);
        let position = Position { term: 1, index: 7 };
        let applied = shared.applied.subscribe();
        let mut answer = calls.open(3, Default::default(), None, None).expect("a call");
        for is_last in [false, true] {
            let origin = Origin { member: me, call: if is_last { 4 } else { 3 } };
            let entry =
                CommandEntry { at: Timestamp(5), origin, command: Command::Tick, principal: None };
            let outcome = machine.apply(position, &entry, &mut Batch::default()).expect("applied");
            observer(&machine, Observed::Entry { position, entry: &entry, outcome, is_last });
            assert_eq!(*applied.borrow(), if is_last { 7 } else { 0 });
            assert_eq!(shared.visible_index(), 7, "its first command is visible");
            assert_eq!(answer.try_recv().is_ok(), is_last);
        }
    }

    #[test]
    fn compacted_history_that_comes_with_a_state_is_removed() {
        let (me, machine) = (MemberId(1), Machine::new());
        let recipients = recipients(me, &machine);
        let compacted = recipients.compacted.clone();
        let mut observer = observer(me, recipients);
        let position = Position { term: 1, index: 7 };
        observer(&machine, Observed::Other { position, membership: None });
        assert!(compacted.notified().now_or_never().is_none());
        observer(&machine, Observed::Installed { position, membership: Membership::default() });
        assert!(compacted.notified().now_or_never().is_some());
    }
}
