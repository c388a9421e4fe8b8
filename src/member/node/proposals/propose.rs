//! Sends each command to the leader's log, and tracks it as a pending *call* until it is applied.

use std::slice::from_ref;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;

use super::calls::{Answer, AnswerReceiver, Sent};
use super::write_limit::Permit;
use crate::node::{Applied, DiskSpace, Failure, Node};
use holdfast_state::machine::{Command, CommandEntry, Origin, Principal, SERIES_SINCE};
use holdfast_state::mutant;
use holdfast_state::types::Timestamp;

/// The pause before a refused proposal is sent again. openraft refuses proposals while the leader's lease has expired,
/// and the next heartbeat renews it.
const REFUSAL_PAUSE: Duration = Duration::from_millis(20);
/// The retry interval for unsent calls. A new leader or stream triggers a retry immediately.
const RESEND_INTERVAL: Duration = Duration::from_millis(100);

/// The next proposal waits until this is dropped.
type Turn = Option<futures::channel::oneshot::Sender<()>>;

/// A call that waits for its outcome. Dropping it closes the call, but its command may still be applied.
pub(in crate::node) struct OpenCall<'a> {
    node: &'a Node,
    pub(in crate::node) id: u64,
    receiver: AnswerReceiver,
}

impl OpenCall<'_> {
    pub(in crate::node) async fn answer(&mut self) -> Result<Answer, Failure> {
        match (&mut self.receiver).await {
            Ok(result) => result,
            Err(_) => Err(Failure::Stopping),
        }
    }
}

impl Drop for OpenCall<'_> {
    fn drop(&mut self) {
        self.node.shared.calls.abandon(self.id);
    }
}

impl Node {
    /// Proposes `command` in the name of `principal`, and returns the result of applying it here. For clients see
    /// [`Node::propose_for`].
    ///
    /// # Errors
    ///
    /// [`Failure::Rejected`] if the state machine rejected the command, on all members alike. After
    /// [`Failure::TimedOut`] or [`Failure::Unknown`] the command may or may not be applied. After any other
    /// error it is not.
    pub async fn propose(
        &self,
        principal: Option<Principal>,
        command: Command,
    ) -> Result<Applied, Failure> {
        if *self.stopping.borrow() {
            return Err(Failure::Stopping);
        }
        self.check_disk_space(&command)?;
        let answer = self.with_timeout(self.call(principal, command)).await;
        let answer = answer.inspect_err(|_| self.meters().proposals_failed.increment())?;
        Ok(Applied { revision: answer.revision, reply: answer.reply? })
    }

    /// Like [`Node::propose`], but never times out and still works during shutdown. For commands whose
    /// outcome must be known, or that undo something.
    pub async fn propose_untimed(
        &self,
        principal: Option<Principal>,
        command: Command,
    ) -> Result<Applied, Failure> {
        self.check_disk_space(&command)?;
        let answer = self.call(principal, command).await?;
        Ok(Applied { revision: answer.revision, reply: answer.reply? })
    }

    /// As [`Node::propose_untimed`] on the leader of `term`, but the command never enters the log in a later term. So
    /// the state of the next leader shows its outcome. It waits for room in the log as long as that takes, and then drops `turn`.
    pub(crate) async fn propose_in_term(
        &self,
        term: u64,
        principal: Option<Principal>,
        command: Command,
        turn: Turn,
    ) -> Result<Applied, Failure> {
        self.check_disk_space(&command).and(self.check_version(&command))?;
        self.check_space(principal.as_ref(), &command).await?;
        let permit = self.admit(principal.as_ref(), from_ref(&command), true).await?;
        let (id, payload) = self.encode(principal, command, self.time_in(term)?)?;
        let mut call = self.append_in_term(term, id, payload, permit)?;
        drop(turn);
        let answer = call.answer().await?;
        Ok(Applied { revision: answer.revision, reply: answer.reply? })
    }

    /// Whether `commands` may be proposed as a series. If not, each has to be proposed alone.
    pub(crate) fn accepts_series(&self, commands: &[Command]) -> bool {
        let passes = |it| self.has_space(it) && self.check_disk_space(it).is_ok();
        self.supports(SERIES_SINCE) && commands.iter().all(passes)
    }

    /// As [`Node::propose_in_term`], for commands of one session that are accepted as a series. Returns the result of each.
    pub(crate) async fn propose_series(
        &self,
        term: u64,
        principal: Option<Principal>,
        commands: Vec<Command>,
        turn: Turn,
    ) -> Result<Vec<Result<Applied, Failure>>, Failure> {
        let permit = self.admit(principal.as_ref(), &commands, true).await?;
        let origin = Origin { member: self.identity.member_id, call: self.proposals.next_call() };
        let principal = self.refreshed(principal);
        let payload = CommandEntry::series(self.time_in(term)?, origin, principal, &commands);
        let mut call = self.append_in_term(
            term,
            origin.call,
            payload.ok_or(Failure::RequestTooLarge)?,
            permit,
        )?;
        drop((commands, turn));
        let Answer { revision, reply, further } = call.answer().await?;
        let all = std::iter::once((revision, reply)).chain(further);
        Ok(all.map(|(revision, reply)| Ok(Applied { revision, reply: reply? })).collect())
    }

    /// The cluster time, if this member leads `term`.
    fn time_in(&self, term: u64) -> Result<Timestamp, Failure> {
        let role = self.shared.role.get();
        let leading = role.leading.filter(|_| role.term == term).ok_or(Failure::NoLeader)?;
        Ok(leading.now(self.clock.as_ref()))
    }

    fn append_in_term(
        &self,
        term: u64,
        id: u64,
        payload: Bytes,
        permit: Option<Permit>,
    ) -> Result<OpenCall<'_>, Failure> {
        let receiver = self.shared.calls.open_in_term(id, payload.clone(), term, permit)?;
        let call = OpenCall { node: self, id, receiver };
        self.append(id, term, payload).map(|()| call)
    }

    fn check_disk_space(&self, command: &Command) -> Result<(), Failure> {
        let refused = self.disk().room < DiskSpace::Enough
            && command.growth_bytes() > 0
            && !self.needs_no_space(command);
        if refused { Err(Failure::DiskFull) } else { Ok(()) }
    }

    /// Proposes `command` as an entry, and waits until it is applied here.
    pub(in crate::node) async fn call(
        &self,
        principal: Option<Principal>,
        command: Command,
    ) -> Result<Answer, Failure> {
        self.check_version(&command)?;
        self.check_space(principal.as_ref(), &command).await?;
        let permit = self.admit(principal.as_ref(), from_ref(&command), false).await?;
        // After the wait, during which other deletes may have taken memory.
        self.check_deletion_memory(&command)?;
        let role = self.shared.role.get();
        let Some(leading) = role.leading else {
            let (mut call, _) = self.open(principal, command, Timestamp(0), None, permit)?;
            if !self.send(call.id).await {
                self.shared.unsent.notify_one();
            }
            return call.answer().await;
        };
        let at = leading.now(self.clock.as_ref());
        let sent = Sent { term: role.term, stream: 0 };
        let (mut call, payload) = self.open(principal, command, at, Some(sent), permit)?;
        self.append(call.id, role.term, payload)?;
        call.answer().await
    }

    /// Opens a call, and encodes its entry.
    ///
    /// # Errors
    ///
    /// [`Failure::RequestTooLarge`], or any error of [`super::calls::Calls::open`].
    pub(in crate::node) fn open(
        &self,
        principal: Option<Principal>,
        command: Command,
        at: Timestamp,
        sent: Option<Sent>,
        permit: Option<Permit>,
    ) -> Result<(OpenCall<'_>, Bytes), Failure> {
        let (id, payload) = self.encode(principal, command, at)?;
        let receiver = self.shared.calls.open(id, payload.clone(), sent, permit)?;
        Ok((OpenCall { node: self, id, receiver }, payload))
    }

    /// The number of a new call, and its entry.
    fn encode(
        &self,
        principal: Option<Principal>,
        command: Command,
        at: Timestamp,
    ) -> Result<(u64, Bytes), Failure> {
        let id = self.proposals.next_call();
        let origin = Origin { member: self.identity.member_id, call: id };
        let principal = self.refreshed(principal);
        let payload = CommandEntry { at, origin, command, principal }.encode();
        if !CommandEntry::is_decodable(&payload) {
            // If committed, this entry would stop every member, and stop it again on every restart.
            return Err(Failure::RequestTooLarge);
        }
        Ok((id, payload))
    }

    /// Sends call `id`, unless it is closed or already sent: to the log if this member leads, otherwise over the stream
    /// to the leader. Returns false if neither is possible. Then [`Node::run_router`] sends it later.
    async fn send(&self, id: u64) -> bool {
        let role = self.shared.role.get();
        if role.leading.is_some() {
            let sent = Sent { term: role.term, stream: 0 };
            let Some(payload) = self.shared.calls.send(id, sent) else { return true };
            match self.stamp(role.term, &payload).map(|payload| self.append(id, role.term, payload))
            {
                Some(Ok(())) => {}
                // This member no longer leads.
                None => {
                    self.shared.calls.mark_unsent(id, sent);
                    return false;
                }
                Some(Err(_)) => self.shared.calls.close(id),
            }
            return true;
        }
        let Some(stream) = self.proposals.forwarder.stream(role.term) else { return false };
        let sent = Sent { term: role.term, stream: stream.number };
        let Some(payload) = self.shared.calls.send(id, sent) else { return true };
        let is_sent = stream.send(payload).await;
        if !is_sent {
            self.shared.calls.mark_unsent(id, sent);
        }
        is_sent
    }

    /// Sends the calls that could not be sent, or whose proposals are lost. Runs as long as the member.
    pub(in crate::node) async fn run_router(self: Arc<Self>) {
        let mut role = self.shared.role.subscribe();
        let mut streams = self.proposals.forwarder.watch();
        loop {
            let now = *role.borrow_and_update();
            streams.borrow_and_update();
            self.shared.calls.mark_unsent_if(|it| it.term < now.applied_term);
            if mutant::is("forwarded-twice") {
                self.shared.calls.mark_unsent_if(|it| it.stream != 0);
            }
            let mut needs_resend = false;
            for id in self.shared.calls.unsent() {
                needs_resend |= !self.send(id).await;
            }
            tokio::select! {
                changed = role.changed() => if changed.is_err() { return },
                changed = streams.changed() => if changed.is_err() { return },
                () = self.shared.refused.notified() => tokio::time::sleep(REFUSAL_PAUSE).await,
                () = self.shared.unsent.notified(), if !needs_resend => {}
                () = tokio::time::sleep(RESEND_INTERVAL), if needs_resend => {}
            }
        }
    }
}
