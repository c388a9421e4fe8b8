//! The calls that wait until their entries are applied here.
//!
//! The member that received a call answers it when it applies the call's entry. No write is applied twice, because a
//! proposal is sent again only if it can never be applied:
//!
//! - An entry of a later term was applied. The log orders all entries of a term before those of later terms, so a
//!   proposal of an earlier term that has not been applied by then is lost.
//! - openraft refused it, as it does while it is not sure of its leadership.
//! - It was sent over a stream that broke, and the barrier of a later stream was applied ([`super::forward`]).

use std::sync::Mutex;

use bytes::Bytes;
use foldhash::HashMap;
use tokio::sync::oneshot;

use super::write_limit::Permit;
use holdfast_base::sync::locked;
use holdfast_raft::replica::Failure;
use holdfast_state_machine::{Rejection, Reply};

/// The maximum of open calls, and of the bytes of their proposals. Further calls fail with
/// [`Failure::TooManyRequests`].
const MAX_CALLS: usize = 100_000;
const MAX_BYTES: usize = 256 << 20;

/// The result of applying a proposal.
#[derive(Debug)]
pub struct Answer {
    pub revision: i64,
    pub reply: Result<Reply, Rejection>,
    /// For the other commands of a series.
    pub further: Vec<(i64, Result<Reply, Rejection>)>,
}

pub type AnswerSender = oneshot::Sender<Result<Answer, Failure>>;
pub type AnswerReceiver = oneshot::Receiver<Result<Answer, Failure>>;

/// How a proposal was last sent: to this member's own log, or over a stream to the leader.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Sent {
    pub term: u64,
    /// The number of the forwarding stream, or zero if this member was the leader.
    pub stream: u64,
}

struct Call {
    answer: AnswerSender,
    /// The encoded entry. Kept, because it may have to be sent again.
    payload: Bytes,
    /// `None` if the call has to be sent.
    sent: Option<Sent>,
    /// The write-limit permit. Held until the proposal is applied or lost, because it delays later entries
    /// until then.
    permit: Option<Permit>,
    /// The caller has stopped waiting.
    is_abandoned: bool,
    /// If set, it is sent in no other term.
    only_term: Option<u64>,
}

#[derive(Default)]
pub struct Calls {
    inner: Mutex<Inner>,
}

#[derive(Default)]
struct Inner {
    calls: HashMap<u64, Call>,
    bytes: usize,
}

impl Inner {
    fn remove(&mut self, id: u64) -> Option<Call> {
        let call = self.calls.remove(&id)?;
        self.bytes -= call.payload.len();
        Some(call)
    }
}

impl Calls {
    /// Opens call `id`. `sent`: how the caller sends it. `None` leaves that to [`Calls::send`].
    ///
    /// # Errors
    ///
    /// [`Failure::TooManyRequests`] at either limit.
    pub fn open(
        &self,
        id: u64,
        payload: Bytes,
        sent: Option<Sent>,
        permit: Option<Permit>,
    ) -> Result<AnswerReceiver, Failure> {
        self.insert(id, payload, sent, permit, None)
    }

    /// As [`Calls::open`], for a call that the leader of `term` appends. It fails where others are sent to the next leader.
    pub fn open_in_term(
        &self,
        id: u64,
        payload: Bytes,
        term: u64,
        permit: Option<Permit>,
    ) -> Result<AnswerReceiver, Failure> {
        let mut only_term = Some(term);
        if holdfast_base::mutant::is("order-outlives-term") {
            only_term = None;
        }
        self.insert(id, payload, Some(Sent { term, stream: 0 }), permit, only_term)
    }

    fn insert(
        &self,
        id: u64,
        payload: Bytes,
        sent: Option<Sent>,
        permit: Option<Permit>,
        only_term: Option<u64>,
    ) -> Result<AnswerReceiver, Failure> {
        let (answer, receiver) = oneshot::channel();
        let mut inner = locked(&self.inner);
        if inner.calls.len() >= MAX_CALLS || inner.bytes + payload.len() > MAX_BYTES {
            return Err(Failure::TooManyRequests);
        }
        inner.bytes += payload.len();
        inner
            .calls
            .insert(id, Call { answer, payload, sent, permit, is_abandoned: false, only_term });
        Ok(receiver)
    }

    /// The number of open calls.
    pub fn count(&self) -> usize {
        locked(&self.inner).calls.len()
    }

    /// Removes call `id`. If its caller still waits, it receives [`Failure::Stopping`].
    pub fn close(&self, id: u64) {
        locked(&self.inner).remove(id);
    }

    /// Abandons call `id`, whose caller has stopped waiting. A call that was sent and holds a permit stays
    /// registered until its proposal is applied or lost. Any other is removed at once.
    pub fn abandon(&self, id: u64) {
        let mut inner = locked(&self.inner);
        let kept = inner.calls.get_mut(&id).filter(|it| it.sent.is_some() && it.permit.is_some());
        match kept {
            Some(call) => {
                call.is_abandoned = true;
                let payload = std::mem::take(&mut call.payload);
                inner.bytes -= payload.len();
            }
            None => drop(inner.remove(id)),
        }
    }

    /// Answers call `id`, if it is still open.
    pub fn answer(&self, id: u64, answer: Answer) {
        let call = locked(&self.inner).remove(id);
        if let Some(call) = call {
            // Fails if the caller has stopped waiting.
            let _ = call.answer.send(Ok(answer));
        }
    }

    /// Marks call `id` as sent, and returns its payload. `None` if the call is closed or already sent.
    pub fn send(&self, id: u64, sent: Sent) -> Option<Bytes> {
        let mut inner = locked(&self.inner);
        let call = inner.calls.get_mut(&id)?;
        if call.sent.is_some() {
            return None;
        }
        if call.only_term.is_some_and(|term| term != sent.term) {
            // Fails if the caller has stopped waiting.
            let _ = inner.remove(id)?.answer.send(Err(Failure::NoLeader));
            return None;
        }
        call.sent = Some(sent);
        Some(call.payload.clone())
    }

    /// Marks call `id` to be sent again, because the proposal that was sent as `sent` was certainly not appended. Has
    /// no effect if the call was sent again since.
    pub fn mark_unsent(&self, id: u64, sent: Sent) {
        let mut inner = locked(&self.inner);
        match inner.calls.get_mut(&id) {
            Some(call) if call.sent == Some(sent) && !call.is_abandoned => call.sent = None,
            Some(call) if call.sent == Some(sent) => drop(inner.remove(id)),
            _ => {}
        }
    }

    /// Marks calls to be sent again. `lost` returns whether a proposal that was sent this way can never be applied.
    pub fn mark_unsent_if(&self, lost: impl Fn(Sent) -> bool) {
        locked(&self.inner).calls.retain(|_, call| {
            let is_lost = call.sent.is_some_and(&lost);
            if is_lost {
                call.sent = None;
            }
            // The payload of an abandoned call is gone.
            !(is_lost && call.is_abandoned)
        });
    }

    /// The calls that have to be sent, in the order in which they were opened.
    pub fn unsent(&self) -> Vec<u64> {
        let inner = locked(&self.inner);
        let mut ids: Vec<u64> =
            inner.calls.iter().filter(|(_, call)| call.sent.is_none()).map(|(id, _)| *id).collect();
        ids.sort_unstable();
        ids
    }

    /// Whether any call was sent in `term` over a stream before `stream`.
    pub fn any_sent_before(&self, term: u64, stream: u64) -> bool {
        let before = |sent: Sent| sent.term == term && sent.stream != 0 && sent.stream < stream;
        locked(&self.inner).calls.values().any(|call| call.sent.is_some_and(before))
    }

    /// Fails all sent calls with [`Failure::Unknown`]. Called when a snapshot is installed, because it may
    /// cover their entries, whose outcomes are then never seen here.
    pub fn fail_sent(&self) {
        let mut inner = locked(&self.inner);
        let mut ids: Vec<u64> =
            inner.calls.iter().filter(|(_, call)| call.sent.is_some()).map(|(id, _)| *id).collect();
        // The order of the table differs between processes, and a simulation must repeat.
        ids.sort_unstable();
        for id in ids {
            if let Some(call) = inner.remove(id) {
                let _ = call.answer.send(Err(Failure::Unknown));
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use super::*;
    use holdfast_base::clock::ManualClock;
    use holdfast_fairness::fair::{Resource, Scheduler, Units};

    fn sent(term: u64, stream: u64) -> Option<Sent> {
        Some(Sent { term, stream })
    }

    #[test]
    fn only_proposals_that_can_never_be_applied_are_resent() {
        let calls = Calls::default();
        let _old = calls.open(1, Bytes::new(), sent(3, 0), None).expect("open");
        let _new = calls.open(2, Bytes::new(), sent(4, 0), None).expect("open");
        calls.mark_unsent_if(|sent| sent.term < 4);
        assert_eq!(calls.unsent(), vec![1]);
        assert!(calls.send(1, Sent { term: 4, stream: 0 }).is_some());
        assert!(calls.send(1, Sent { term: 4, stream: 0 }).is_none(), "never twice at once");
        assert_eq!(calls.unsent(), Vec::<u64>::new());
    }

    #[test]
    fn an_abandoned_proposal_counts_until_it_is_applied_or_lost() {
        let calls = Calls::default();
        let flow = Scheduler::new(Arc::new(ManualClock::default())).flow("");
        let permits = || Arc::strong_count(&flow) - 1;
        for id in 1..=3 {
            let permit = flow.try_take(Resource::Log, Units(1), false).map(Permit::from);
            let how = if id == 3 { None } else { sent(3, 1) };
            drop(calls.open(id, Bytes::from_static(b"x"), how, permit).expect("open"));
            calls.abandon(id);
        }
        assert_eq!((calls.count(), permits()), (2, 2), "one was never sent");
        let reply = Ok(Reply::Compacted);
        calls.answer(1, Answer { revision: 1, reply, further: Vec::new() });
        assert_eq!(permits(), 1);
        calls.mark_unsent_if(|sent| sent.term == 3);
        assert_eq!((calls.count(), permits()), (0, 0));
        assert_eq!(calls.unsent(), Vec::<u64>::new());
    }

    #[tokio::test]
    async fn skipped_entries_leave_sent_calls_unknown_and_others_waiting() {
        let calls = Calls::default();
        let in_flight = calls.open(1, Bytes::new(), sent(3, 0), None).expect("open");
        let _waiting = calls.open(2, Bytes::new(), None, None).expect("open");
        calls.fail_sent();
        assert!(matches!(in_flight.await, Ok(Err(Failure::Unknown))));
        assert_eq!(calls.unsent(), vec![2]);
    }

    #[test]
    fn a_call_for_one_term_is_resent_only_in_that_term() {
        let calls = Calls::default();
        let mut answer = calls.open_in_term(1, Bytes::new(), 3, None).expect("open");
        for term in [3, 4] {
            calls.mark_unsent_if(|_| true);
            assert_eq!(calls.send(1, Sent { term, stream: 0 }).is_some(), term == 3);
        }
        assert!(matches!(answer.try_recv(), Ok(Err(Failure::NoLeader))));
    }

    #[test]
    fn proposals_are_bounded_in_bytes() {
        let calls = Calls::default();
        let big = Bytes::from(vec![0; MAX_BYTES]);
        let _held = calls.open(1, big, None, None).expect("fits exactly");
        let refused = calls.open(2, Bytes::from_static(b"x"), None, None);
        assert!(matches!(refused, Err(Failure::TooManyRequests)));
        calls.close(1);
        assert!(calls.open(2, Bytes::from_static(b"x"), None, None).is_ok());
    }
}
