//! Numbers writes, so that they can be repeated. `proto/holdfast/v1/keys.proto` has the cluster's side.
//!
//! This file makes no call. The library and the commands ask it what to send, and tell it what came back.
//!
//! Invariants:
//!
//! - A write keeps its lease, number and slot for as long as an attempt may have been applied.
//! - A write that ends in doubt is abandoned before its caller continues, so no later write precedes it.
//! - A write without a number is never repeated while it is in doubt.

use std::collections::BTreeSet;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use tokio::time::Instant;
use tonic::Status;
use tonic::metadata::MetadataMap;

use crate::error::{Error, is_token_error};
use crate::flight::locked;
use crate::link::{is_from_stray, is_spent};
use crate::pb::holdfast::{OpenWriterRequest, OpenWriterResponse, Reason};

pub(crate) const OPEN_WRITER: &str = "/holdfast.v1.Keys/OpenWriter";
const WRITE: &str = "holdfast-write";
const FINAL: &str = "holdfast-write-final";
/// How tonic refuses a response that is too large for this client.
const OVERSIZED_RESPONSE: &str = "decoded message length too large";
/// How long a refusal of OpenWriter counts.
const REFUSAL_TIME: Duration = Duration::from_secs(5);

/// The lease and the numbers of one client. Clones share them.
#[derive(Clone, Default)]
pub struct Writer(Arc<Mutex<State>>);

#[derive(Default)]
struct State {
    /// The name of the cluster that has answered the latest OpenWriter.
    cluster: String,
    lease: Option<i64>,
    /// The cluster has not judged a new write with the lease, so that is of no use until OpenWriter has confirmed it.
    is_forgotten: bool,
    /// OpenWriter was refused after that. The lease may still live, so it is kept for the next OpenWriter and the close.
    is_suspended: bool,
    /// When OpenWriter is due. `None` is now.
    open_at: Option<Instant>,
    last_number: u64,
    abandoned: u64,
    /// The slots below this have been used. The cluster keeps a record for each, so the lowest free one is taken.
    used_slots: usize,
    free_slots: BTreeSet<u16>,
}

/// What all attempts of a numbered write send.
#[derive(Clone, Copy)]
struct Numbers {
    lease: i64,
    number: u64,
    slot: u16,
    abandoned: u64,
}

impl Writer {
    /// The request of OpenWriter, if that must precede the next attempt at this `cluster`.
    pub fn due(&self, cluster: &str) -> Option<OpenWriterRequest> {
        let mut state = locked(&self.0);
        if state.cluster != cluster {
            (state.cluster, state.lease, state.open_at) = (cluster.to_owned(), None, None);
        }
        let is_due = state.open_at.is_none_or(|at| Instant::now() >= at);
        is_due.then(|| OpenWriterRequest { lease: state.lease.unwrap_or(0) })
    }

    /// Takes the response to an OpenWriter that was sent at `sent_at`.
    pub fn note_opened(&self, sent_at: Instant, response: OpenWriterResponse) {
        let mut state = locked(&self.0);
        let ttl = Duration::from_secs(response.ttl_seconds.clamp(1, u32::MAX.into()) as u64);
        (state.lease, state.is_forgotten, state.is_suspended) =
            (Some(response.lease), false, false);
        state.open_at = Some(sent_at + ttl / 2);
    }

    /// Lets writes go without a number for a while, unless there still is a lease.
    pub fn note_refused(&self) {
        let mut state = locked(&self.0);
        state.is_suspended = state.is_forgotten;
        state.open_at = Some(Instant::now() + REFUSAL_TIME);
    }

    /// Whether new writes get a number.
    pub fn has_numbers(&self) -> bool {
        locked(&self.0).usable_lease().is_some()
    }

    /// The lease that a close revokes.
    pub fn lease(&self) -> Option<i64> {
        locked(&self.0).lease
    }

    /// Begins a write.
    pub fn begin(&self) -> Write {
        Write(Attempts { writer: self.clone(), progress: Arc::default() })
    }
}

impl State {
    fn usable_lease(&self) -> Option<i64> {
        self.lease.filter(|_| !self.is_suspended)
    }

    fn take_numbers(&mut self) -> Result<Option<Numbers>, Error> {
        let Some(lease) = self.usable_lease() else { return Ok(None) };
        let unused = u16::try_from(self.used_slots).ok();
        let slot = self.free_slots.pop_first().or(unused).ok_or_else(|| {
            Error::refusal(Reason::TooManyRequests, "a client can make 65,536 writes at once")
        })?;
        self.used_slots = self.used_slots.max(usize::from(slot) + 1);
        self.last_number += 1;
        Ok(Some(Numbers { lease, number: self.last_number, slot, abandoned: self.abandoned }))
    }
}

/// One write, which ends when this is dropped. Its caller keeps this, even if a task makes the attempts.
pub struct Write(Attempts);

/// The side of a [`Write`] that makes its attempts, one at a time.
#[derive(Clone)]
pub struct Attempts {
    writer: Writer,
    /// The writer's mutex is taken under this one.
    progress: Arc<Mutex<Progress>>,
}

#[derive(Default)]
struct Progress {
    numbers: Option<Numbers>,
    /// Whether the latest attempt has no result yet, and whether an earlier one may have been applied.
    is_unanswered: bool,
    is_in_doubt: bool,
    has_ended: bool,
}

/// What follows an attempt that has failed.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Next {
    /// The write ends with this error.
    End,
    /// The error describes only this attempt. Another may follow if it is an outage.
    Undecided,
    /// The write was not applied, and starts again with another number.
    Anew,
}

impl Write {
    /// The handle for its attempts.
    pub fn attempts(&self) -> Attempts {
        self.0.clone()
    }

    /// Refuses further attempts. Returns whether one may have been applied, or may still be.
    pub fn end(&self) -> bool {
        let mut progress = locked(&self.0.progress);
        progress.has_ended = true;
        progress.is_in_doubt |= progress.is_unanswered;
        self.0.give_back(&mut progress);
        progress.is_in_doubt
    }
}

impl Drop for Write {
    fn drop(&mut self) {
        self.end();
    }
}

impl Attempts {
    /// Begins an attempt, and adds its number to `metadata`. Returns whether it has one.
    ///
    /// # Errors
    ///
    /// If the write has ended, or no slot is free.
    pub fn begin(&self, metadata: &mut MetadataMap) -> Result<bool, Error> {
        let mut progress = locked(&self.progress);
        progress.is_in_doubt |= progress.is_unanswered;
        if progress.has_ended || progress.is_in_doubt && progress.numbers.is_none() {
            return Err(Error::Closed);
        }
        if progress.numbers.is_none() {
            progress.numbers = locked(&self.writer.0).take_numbers()?;
        }
        progress.is_unanswered = true;
        let Some(Numbers { lease, number, slot, abandoned }) = progress.numbers else {
            return Ok(false);
        };
        let text = format!("{lease}.{number}.{slot}.{abandoned}");
        metadata.insert(WRITE, text.parse().expect("numbers are ASCII"));
        Ok(true)
    }

    /// Takes the success of an attempt.
    pub fn note_success(&self) {
        let mut progress = locked(&self.progress);
        (progress.is_unanswered, progress.is_in_doubt) = (false, false);
    }

    /// Takes the failure of an attempt.
    pub fn note_failure(&self, status: &Status) -> Next {
        let mut progress = locked(&self.progress);
        progress.is_unanswered = false;
        let Some(numbers) = progress.numbers else {
            progress.is_in_doubt |= may_be_applied(status);
            return if progress.is_in_doubt { Next::End } else { Next::Undecided };
        };
        let reason = Error::from_status(status).reason();
        // tonic adds the headers of a success to an error that interrupts its body.
        let is_final = status.metadata().contains_key(FINAL) && !may_be_applied(status);
        if reason == Reason::WriteForgotten {
            let mut state = locked(&self.writer.0);
            state.open_at = None;
            // Of a repetition, only the response may be forgotten.
            if progress.is_in_doubt {
                return Next::End;
            }
            state.is_forgotten |= state.lease == Some(numbers.lease);
        } else if reason == Reason::WriteOvertaken || is_final && is_token_error(status) {
            progress.is_in_doubt = false;
        } else if is_final {
            progress.is_in_doubt = false;
            return Next::End;
        } else {
            progress.is_in_doubt |= may_be_applied(status);
            return Next::Undecided;
        }
        self.give_back(&mut progress);
        Next::Anew
    }

    /// Frees the slot, and abandons the number if the write is in doubt.
    fn give_back(&self, progress: &mut Progress) {
        if let Some(Numbers { number, slot, .. }) = progress.numbers.take() {
            let mut state = locked(&self.writer.0);
            state.free_slots.insert(slot);
            if progress.is_in_doubt {
                state.abandoned = state.abandoned.max(number);
            }
        }
    }
}

fn may_be_applied(status: &Status) -> bool {
    let error = Error::from_status(status);
    let is_unknown = matches!(error, Error::Unavailable(_))
        || error.reason() == Reason::Stopping
        || status.message().contains(OVERSIZED_RESPONSE);
    is_unknown && !is_spent(status) && !is_from_stray(status)
}

#[cfg(test)]
mod tests {
    use tokio::time::sleep;

    use super::*;

    const CLUSTER: &str = "1-1";

    fn open(writer: &Writer, lease: i64) {
        assert!(writer.due(CLUSTER).is_some());
        writer.note_opened(Instant::now(), OpenWriterResponse { lease, ttl_seconds: 60 });
    }

    fn opened() -> Writer {
        let writer = Writer::default();
        open(&writer, 7);
        writer
    }

    /// Begins an attempt, and returns its header.
    fn send(write: &Write) -> String {
        let mut metadata = MetadataMap::new();
        write.0.begin(&mut metadata).unwrap();
        metadata.get(WRITE).map_or("none", |it| it.to_str().unwrap()).to_owned()
    }

    fn with(key: &'static str, value: &str) -> Status {
        tagged(Status::failed_precondition("refused"), key, value)
    }

    fn tagged(mut status: Status, key: &'static str, value: &str) -> Status {
        status.metadata_mut().insert(key, value.parse().unwrap());
        status
    }

    fn timed_out() -> Status {
        Status::unavailable("etcdserver: request timed out")
    }

    #[test]
    fn a_write_keeps_its_numbers_and_concurrent_ones_have_the_lowest_free_slots() {
        let writer = opened();
        let (first, second) = (writer.begin(), writer.begin());
        assert_eq!([send(&first), send(&second)], ["7.1.0.0", "7.2.1.0"]);
        assert_eq!(first.0.note_failure(&timed_out()), Next::Undecided);
        assert_eq!(send(&first), "7.1.0.0");
        first.0.note_success();
        assert!(!first.end());
        assert_eq!(send(&writer.begin()), "7.3.0.0");
    }

    #[test]
    fn a_write_that_is_dropped_in_doubt_is_abandoned_and_makes_no_further_attempt() {
        let writer = opened();
        let (older, dropped) = (writer.begin(), writer.begin());
        let attempts = dropped.attempts();
        assert_eq!([send(&older), send(&dropped)], ["7.1.0.0", "7.2.1.0"]);
        drop(dropped);
        assert!(attempts.begin(&mut MetadataMap::new()).is_err());
        assert_eq!(send(&older), "7.1.0.0");
        assert_eq!(older.0.note_failure(&with("holdfast-reason", "WRITE_OVERTAKEN")), Next::Anew);
        assert_eq!(send(&older), "7.3.0.2");
        older.0.note_failure(&Status::unavailable("etcdserver: no leader"));
        assert!(!older.end());
    }

    #[test]
    fn only_a_final_error_ends_a_doubt() {
        for (error, next, is_in_doubt) in [
            (with(FINAL, "1"), Next::End, false),
            (Status::permission_denied("denied"), Next::Undecided, true),
            (with("holdfast-reason", "WRITE_FORGOTTEN"), Next::End, true),
        ] {
            let write = opened().begin();
            send(&write);
            send(&write);
            assert_eq!((write.0.note_failure(&error), write.end()), (next, is_in_doubt), "{error}");
        }
    }

    #[test]
    fn a_success_whose_body_cannot_be_read_is_in_doubt() {
        let oversized = format!("Error, {OVERSIZED_RESPONSE}: found 9 bytes");
        for error in [Status::internal("h2 protocol error"), Status::out_of_range(oversized)] {
            let write = opened().begin();
            send(&write);
            assert_eq!(write.0.note_failure(&tagged(error, FINAL, "1")), Next::Undecided);
            assert!(write.end());
        }
    }

    #[test]
    fn a_forgotten_response_costs_neither_the_lease_nor_the_abandoned_number() {
        let writer = opened();
        let write = writer.begin();
        send(&write);
        send(&write);
        write.0.note_failure(&with("holdfast-reason", "WRITE_FORGOTTEN"));
        drop(write);
        assert_eq!(writer.due(CLUSTER), Some(OpenWriterRequest { lease: 7 }));
        writer.note_refused();
        assert_eq!(send(&writer.begin()), "7.2.0.1");
    }

    #[test]
    fn a_forgotten_write_starts_anew_with_the_next_lease_or_without_a_number() {
        for (next_lease, expected) in [(Some(8), "8.2.0.0"), (None, "none")] {
            let writer = opened();
            let write = writer.begin();
            send(&write);
            let forgotten = with("holdfast-reason", "WRITE_FORGOTTEN");
            assert_eq!(write.0.note_failure(&forgotten), Next::Anew);
            match next_lease {
                Some(lease) => open(&writer, lease),
                None => writer.note_refused(),
            }
            assert_eq!(send(&write), expected);
            assert_eq!(writer.lease(), next_lease.or(Some(7)));
        }
    }

    #[test]
    fn a_write_without_a_number_is_repeated_only_after_a_refusal() {
        let writer = Writer::default();
        let write = writer.begin();
        assert_eq!(send(&write), "none");
        let no_leader = Status::unavailable("etcdserver: no leader");
        assert_eq!(write.0.note_failure(&no_leader), Next::Undecided);
        send(&write);
        assert_eq!(write.0.note_failure(&timed_out()), Next::End);
        open(&writer, 7);
        assert!(write.0.begin(&mut MetadataMap::new()).is_err() && write.end());
    }

    #[tokio::test(start_paused = true)]
    async fn the_lease_is_renewed_after_half_its_ttl_and_outlasts_a_refusal_but_not_its_cluster() {
        let writer = opened();
        sleep(Duration::from_secs(29)).await;
        assert_eq!(writer.due(CLUSTER), None);
        sleep(Duration::from_secs(1)).await;
        assert_eq!(writer.due(CLUSTER), Some(OpenWriterRequest { lease: 7 }));
        writer.note_refused();
        assert_eq!((writer.due(CLUSTER), writer.lease()), (None, Some(7)));
        sleep(REFUSAL_TIME).await;
        assert!(writer.due(CLUSTER).is_some());
        assert_eq!(writer.due("1-2"), Some(OpenWriterRequest { lease: 0 }));
    }

    #[test]
    fn a_write_beyond_the_last_slot_is_refused_until_one_is_free() {
        let writer = opened();
        locked(&writer.0).used_slots = usize::from(u16::MAX);
        let (last, further) = (writer.begin(), writer.begin());
        assert_eq!(send(&last), "7.1.65535.0");
        assert!(further.0.begin(&mut MetadataMap::new()).unwrap_err().may_pass());
        drop(last);
        assert_eq!(send(&further), "7.2.65535.1");
    }
}
