//! Ends a session, together with its last hold. A process that takes one lock then needs one commit for all that follows its work:
//!
//! ```text
//! Leave, Close, the exit code for each name
//! ```
//!
//! These are the commands that would otherwise be proposed one after the other, so they have the same effects.

use futures::channel::oneshot;
use futures::future::join_all;

use super::SessionStream;
use super::messages::ToClient;
use holdfast_raft::replica::Failure;
use holdfast_state_machine::{Command, Note, RequestStanding, SessionAction};

impl SessionStream<'_> {
    /// Closes the session if its only open order is the Leave of a hold, and has not started. Returns whether it did.
    /// Otherwise the orders that are still open take their usual way, which knows what to do about each refusal.
    pub(super) async fn leave_and_close(&mut self) -> Result<bool, Failure> {
        let Some((order, id)) = self.orders.lone_leave() else { return Ok(false) };
        let Some(state) = self.node.request_state(self.session.lease, id) else { return Ok(false) };
        let RequestStanding::Granted { places, .. } = state.standing else { return Ok(false) };
        let (proposer, term) = (&self.node.proposer, self.session.client.term);
        let actions = [SessionAction::Leave { id }, SessionAction::Close];
        let principal = self.session.caller_for(&actions[0])?.principal().cloned();
        let commands = Vec::from(actions.map(|action| self.session.command(action)));
        if !proposer.accepts_series(&commands) {
            return Ok(false);
        }
        // After the Close, a request that was lost earlier looks like one that ended with the session.
        self.report()?;
        self.in_flight.clear();

        let code = self.exit.filter(|(exited, _)| *exited == id).map(|(_, code)| code);
        let notes = places.iter().filter_map(|place| {
            let note = Note::Exit { name: place.name(), token: state.token, code: code? };
            Some(proposer.propose_in_term(term, principal.clone(), Command::Note(note), None))
        });
        // A note has an effect only after the end of its hold.
        let (turn, is_in_log) = oneshot::channel();
        let (series, noted) = tokio::join!(
            biased;
            proposer.propose_series(term, principal.clone(), commands, Some(turn)),
            async {
                _ = is_in_log.await;
                join_all(notes).await
            }
        );
        let [left, closed] = match series {
            Err(Failure::TooManyRequests) => return Ok(false),
            series => series?.try_into().expect("each command has a result"),
        };
        if left.is_err() && closed.is_err() {
            return Ok(false);
        }
        self.orders.start(false);
        let leave = self.orders.finish(order);
        self.on_answer(leave, left)?;
        if closed.is_ok() {
            let has_noted_exit = code.is_some() && noted.iter().all(Result::is_ok);
            self.unsent.push(ToClient::Closed { has_noted_exit });
        }
        Ok(closed.is_ok())
    }
}
