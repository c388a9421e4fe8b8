//! Opens calls, and routes them to the leader until they are applied or certain to be lost.
//!
//! Nothing here checks whether the store has space, so the parts that make room can use it.

use std::slice::from_ref;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;

use super::Router;
use super::calls::{Answer, AnswerReceiver, Calls, Sent};
use super::write_limit::Permit;
use holdfast_base::mutant;
use holdfast_base::types::Timestamp;
use holdfast_raft::replica::Failure;
use holdfast_state_machine::{Command, CommandEntry, Origin, Principal, Reply};

/// The pause before a refused proposal is sent again. openraft refuses proposals while the leader's lease has expired,
/// and the next heartbeat renews it.
const REFUSAL_PAUSE: Duration = Duration::from_millis(20);
/// The retry interval for unsent calls. A new leader or stream triggers a retry immediately.
const RESEND_INTERVAL: Duration = Duration::from_millis(100);

/// A call that waits for its outcome. Dropping it closes the call, but its command may still be applied.
pub struct OpenCall<'a> {
    calls: &'a Calls,
    pub id: u64,
    receiver: AnswerReceiver,
}

impl OpenCall<'_> {
    pub async fn answer(&mut self) -> Result<Answer, Failure> {
        (&mut self.receiver).await.unwrap_or(Err(Failure::Stopping))
    }
}

impl Drop for OpenCall<'_> {
    fn drop(&mut self) {
        self.calls.abandon(self.id);
    }
}

impl Router {
    /// The cluster time, if this member leads `term`.
    pub fn time_in(&self, term: u64) -> Result<Timestamp, Failure> {
        let role = self.replica.role();
        let leading = role.leading.filter(|_| role.term == term).ok_or(Failure::NoLeader)?;
        Ok(leading.now(self.replica.clock.as_ref()))
    }

    pub fn append_in_term(
        &self,
        term: u64,
        id: u64,
        payload: Bytes,
        permit: Option<Permit>,
    ) -> Result<OpenCall<'_>, Failure> {
        let receiver = self.calls.open_in_term(id, payload.clone(), term, permit)?;
        let call = OpenCall { calls: &self.calls, id, receiver };
        self.append(id, term, payload).map(|()| call)
    }

    /// Puts an admitted command into the log, and waits for its outcome. Has no timeout.
    pub async fn submit(
        &self,
        principal: Option<Principal>,
        command: &Command,
        permit: Option<Permit>,
    ) -> Result<Answer, Failure> {
        let role = self.replica.role();
        let Some(leading) = role.leading else {
            let (mut call, _) = self.open(principal, command, Timestamp(0), None, permit)?;
            if !self.send(call.id).await {
                self.unsent.notify_one();
            }
            return call.answer().await;
        };
        let at = leading.now(self.replica.clock.as_ref());
        let sent = Sent { term: role.term, stream: 0 };
        let (mut call, payload) = self.open(principal, command, at, Some(sent), permit)?;
        self.append(call.id, role.term, payload)?;
        call.answer().await
    }

    /// As [`Router::submit`], for a series or a chain, whose commands are applied in their order.
    pub async fn submit_series(
        &self,
        principal: Option<Principal>,
        commands: &[Command],
        permit: Option<Permit>,
    ) -> Result<Answer, Failure> {
        let (id, payload) = self.encode_series(principal, commands, Timestamp(0))?;
        let receiver = self.calls.open(id, payload, None, permit)?;
        let mut call = OpenCall { calls: &self.calls, id, receiver };
        if !self.send(id).await {
            self.unsent.notify_one();
        }
        call.answer().await
    }

    /// The number of a new call, and its series.
    pub fn encode_series(
        &self,
        principal: Option<Principal>,
        commands: &[Command],
        at: Timestamp,
    ) -> Result<(u64, Bytes), Failure> {
        let origin = Origin { member: self.replica.identity.member_id, call: self.next_call() };
        let payload = CommandEntry::series(at, origin, self.auth.refreshed(principal), commands);
        let payload = payload.filter(|it| CommandEntry::is_decodable(it));
        Ok((origin.call, payload.ok_or(Failure::RequestTooLarge)?))
    }

    /// Proposes a command of the server that takes no space and deletes no keys. Has no timeout.
    pub async fn call_as_server(&self, command: Command) -> Result<Reply, Failure> {
        debug_assert!(command.growth_bytes() == 0 && command.bulk_deletes().is_empty());
        self.replica.check_version(&command)?;
        let refusal = || self.replica.shared.space.alarm_kinds().refusal(&command);
        if refusal().is_some() {
            // The alarm may be disarmed already, by an entry that is not applied here.
            self.reader.read_barrier().await?;
            refusal().map_or(Ok(()), Err)?;
        }
        let principal = Some(Principal::Server);
        let cost = self.write_limit.cost(principal.as_ref(), &command);
        let permit = self.write_limit.admit(from_ref(&command), cost, false).await?;
        Ok(self.submit(principal, &command, permit).await?.reply?)
    }

    /// Opens a call, and encodes its entry.
    ///
    /// # Errors
    ///
    /// [`Failure::RequestTooLarge`], or any error of [`super::calls::Calls::open`].
    pub fn open(
        &self,
        principal: Option<Principal>,
        command: &Command,
        at: Timestamp,
        sent: Option<Sent>,
        permit: Option<Permit>,
    ) -> Result<(OpenCall<'_>, Bytes), Failure> {
        let (id, payload) = self.encode(principal, command, at)?;
        let receiver = self.calls.open(id, payload.clone(), sent, permit)?;
        Ok((OpenCall { calls: &self.calls, id, receiver }, payload))
    }

    /// The number of a new call, and its entry.
    pub fn encode(
        &self,
        principal: Option<Principal>,
        command: &Command,
        at: Timestamp,
    ) -> Result<(u64, Bytes), Failure> {
        let id = self.next_call();
        let origin = Origin { member: self.replica.identity.member_id, call: id };
        let principal = self.auth.refreshed(principal);
        let payload = CommandEntry::encode_parts(at, origin, command, principal.as_ref());
        if !CommandEntry::is_decodable(&payload) {
            // If committed, this entry would stop every member, and stop it again on every restart.
            return Err(Failure::RequestTooLarge);
        }
        Ok((id, payload))
    }

    /// Sends call `id`, unless it is closed or already sent: to the log if this member leads, otherwise over the stream
    /// to the leader. Returns false if neither is possible. Then [`Router::run_router`] sends it later.
    async fn send(&self, id: u64) -> bool {
        let role = self.replica.role();
        if role.leading.is_some() {
            let sent = Sent { term: role.term, stream: 0 };
            let Some(payload) = self.calls.send(id, sent) else { return true };
            match self.stamp(role.term, &payload).map(|payload| self.append(id, role.term, payload))
            {
                Some(Ok(())) => {}
                // This member no longer leads.
                None => {
                    self.calls.mark_unsent(id, sent);
                    return false;
                }
                Some(Err(_)) => self.calls.close(id),
            }
            return true;
        }
        let Some(stream) = self.forwarder.stream(role.term) else { return false };
        let sent = Sent { term: role.term, stream: stream.number };
        let Some(payload) = self.calls.send(id, sent) else { return true };
        let is_sent = stream.send(payload).await;
        if !is_sent {
            self.calls.mark_unsent(id, sent);
        }
        is_sent
    }

    /// Sends the calls that could not be sent, or whose proposals are lost. Runs as long as the member.
    pub async fn run_router(self: Arc<Self>) {
        let mut role = self.replica.watch_role();
        let mut streams = self.forwarder.watch();
        loop {
            let now = *role.borrow_and_update();
            streams.borrow_and_update();
            self.calls.mark_unsent_if(|it| it.term < now.applied_term);
            if mutant::is("forwarded-twice") {
                self.calls.mark_unsent_if(|it| it.stream != 0);
            }
            let mut needs_resend = false;
            for id in self.calls.unsent() {
                needs_resend |= !self.send(id).await;
            }
            tokio::select! {
                changed = role.changed() => if changed.is_err() { return },
                changed = streams.changed() => if changed.is_err() { return },
                () = self.refused.notified() => tokio::time::sleep(REFUSAL_PAUSE).await,
                () = self.unsent.notified(), if !needs_resend => {}
                () = tokio::time::sleep(RESEND_INTERVAL), if needs_resend => {}
            }
        }
    }
}
