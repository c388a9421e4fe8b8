//! Watch streams to both clusters, and their responses.
//!
//! Responses are kept by watch id, in order: creations, events, cancellations. Both clusters must
//! send the same, which can be checked only when both have sent everything: after a
//! [`Streams::fence`]. Between fences only the responses that requests wait for are compared.
//!
//! A fence also precedes every operation whose effect depends on a watch's progress: a cancel, a
//! close, and a compaction. In etcd, a compaction removes previous values that are not read yet,
//! and the history of a watch that is still catching up.
//!
//! However events are batched, neither cluster may split a revision, go backwards, or send an event
//! in a response whose header is older.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use tokio::time::{Instant, timeout, timeout_at};

use holdfast_messages::pb::etcdserverpb::watch_client::WatchClient;
use holdfast_messages::pb::etcdserverpb::watch_request::RequestUnion;
use holdfast_messages::pb::{etcdserverpb as pb, mvccpb};

use super::answer::{comparable_event, comparable_watch};
use super::operation::Revisions;
use super::side::{BidiStream, CALL_LIMIT, Interrupted, Side};

/// How long to wait for progress before asking again: etcd leaves a request unanswered while one of
/// the stream's watches is behind.
const PROGRESS_RETRY: Duration = Duration::from_millis(10);

/// How many revisions in the future a watch may start, if a fence is to wait for it.
const FAR_REVISIONS: i64 = 40;

/// The id in answers that are for no watch.
const NO_WATCH: i64 = -1;

/// A message about one watch, or a refusal.
#[derive(Debug, Clone, PartialEq)]
pub enum WatchMessage {
    Created(pb::WatchResponse),
    Event(mvccpb::Event),
    Cancelled(pb::WatchResponse),
    /// A protocol violation.
    Violation(String),
}

/// A description of a difference, and each cluster's response.
#[derive(Debug)]
pub struct Difference {
    pub what: String,
    pub etcd: String,
    pub holdfast: String,
}

#[derive(Debug)]
pub enum Failure {
    Difference(Difference),
    Interrupted(Interrupted),
}

impl From<Interrupted> for Failure {
    fn from(interrupted: Interrupted) -> Failure {
        Failure::Interrupted(interrupted)
    }
}

/// The streams of both clusters, some of them open.
pub struct Streams {
    streams: Vec<Option<Stream>>,
    /// How long to wait for an answer before it counts as none.
    pub response_timeout: Duration,
}

struct Stream {
    response_timeout: Duration,
    /// The Holdfast member that serves the stream.
    member: usize,
    etcd: SideStream,
    holdfast: SideStream,
    /// The ids in use, by etcd's account, and where each watch was asked to start.
    live: BTreeMap<i64, i64>,
}

/// One cluster's end of a stream.
struct SideStream {
    stream: BidiStream<pb::WatchRequest, pb::WatchResponse>,
    messages: BTreeMap<i64, Vec<WatchMessage>>,
    /// For each watch: the revision of its last event, and whether its answer was a fragment.
    last: BTreeMap<i64, (i64, bool)>,
    /// The lease ids picked until the stream was last looked at.
    picked: Vec<i64>,
}

impl Streams {
    pub fn closed(count: usize) -> Streams {
        let streams = (0..count).map(|_| None).collect();
        Streams { streams, response_timeout: CALL_LIMIT }
    }

    pub fn is_open(&self, stream: usize) -> bool {
        self.streams[stream].is_some()
    }

    /// Sends a request to both clusters and compares what they answer to it. A cancel is to be made
    /// after a fence.
    pub async fn execute(
        &mut self,
        (etcd, holdfast): (&mut Side, &mut Side),
        member: usize,
        stream: usize,
        request: &pb::WatchRequest,
        now: Revisions,
    ) -> Result<(), Failure> {
        let response_timeout = self.response_timeout;
        let slot = self.streams[stream].get_or_insert_with(|| Stream {
            response_timeout,
            member,
            etcd: SideStream::open(etcd, 0),
            holdfast: SideStream::open(holdfast, member),
            live: BTreeMap::new(),
        });
        holdfast.catch_up(slot.member).await?;
        slot.copy_lease_ids(etcd, holdfast);
        slot.etcd.stream.send(request.clone()).await?;
        slot.holdfast.stream.send(request.clone()).await?;
        match &request.request_union {
            None | Some(RequestUnion::ProgressRequest(_)) => Ok(()),
            Some(RequestUnion::CreateRequest(create)) => {
                let answer = slot.both("the creation of a watch", |answer| answer.created).await?;
                if answer.canceled {
                    return Ok(());
                }
                let id = answer.watch_id;
                slot.live.insert(id, create.start_revision);
                if (1..now.compacted).contains(&create.start_revision) {
                    let ended = |answer: &pb::WatchResponse| answer.canceled;
                    slot.both("the end of a watch whose start is compacted", ended).await?;
                    slot.live.remove(&id);
                    slot.etcd.forget_compacted(id, Instant::now() + response_timeout).await?;
                }
                Ok(())
            }
            Some(RequestUnion::CancelRequest(cancel)) => {
                // An unused id gets no response. An unexpected one is detected with the next
                // response.
                if slot.live.remove(&cancel.watch_id).is_some() {
                    slot.both("the cancel of a watch", |answer| answer.canceled).await?;
                }
                Ok(())
            }
        }
    }

    /// The newest revision at which a watch is still to start, of those that
    /// [`Streams::cancel_never_starting`] leaves.
    pub fn newest_start(&self, stream: usize) -> i64 {
        let starts = self.streams[stream].iter().flat_map(|slot| slot.live.values());
        starts.max().copied().unwrap_or(0)
    }

    /// Cancels the watches that start too far in the future to wait for: etcd reports no progress
    /// on their stream until they start.
    pub async fn cancel_never_starting(
        &mut self,
        (etcd, holdfast): (&mut Side, &mut Side),
        stream: usize,
        now: Revisions,
    ) -> Result<(), Failure> {
        let Some(slot) = &self.streams[stream] else { return Ok(()) };
        let too_far = now.current.saturating_add(FAR_REVISIONS);
        let never = slot.live.iter().filter(|(_, start)| **start > too_far);
        for watch_id in never.map(|(id, _)| *id).collect::<Vec<_>>() {
            let request_union =
                Some(RequestUnion::CancelRequest(pb::WatchCancelRequest { watch_id }));
            let request = pb::WatchRequest { request_union };
            self.execute((etcd, holdfast), 0, stream, &request, now).await?;
        }
        Ok(())
    }

    /// Waits until both clusters have sent everything up to the current revision on an open stream,
    /// and compares it. That revision must be newer than the stream's last fence, so that a late
    /// response to that fence is not mistaken for one to this, and not below the start of any of
    /// its watches.
    pub async fn fence(
        &mut self,
        (etcd, holdfast): (&Side, &Side),
        stream: usize,
        now: Revisions,
    ) -> Result<(), Failure> {
        let Some(slot) = &mut self.streams[stream] else { return Ok(()) };
        slot.copy_lease_ids(etcd, holdfast);
        if !slot.live.is_empty() {
            let deadline = Instant::now() + slot.response_timeout;
            let (etcd, holdfast) = tokio::join!(
                slot.etcd.progress(now.current, deadline),
                slot.holdfast.progress(now.current, deadline)
            );
            slot.same("progress of a watch stream", etcd?, holdfast?)?;
        }
        slot.compare_messages()
    }

    pub fn close(&mut self, stream: usize) {
        self.streams[stream] = None;
    }
}

impl Stream {
    fn copy_lease_ids(&mut self, etcd: &Side, holdfast: &Side) {
        self.etcd.picked.clone_from(&etcd.picked);
        self.holdfast.picked.clone_from(&holdfast.picked);
    }

    /// Waits on both sides for a matching response, and returns it if both are equal.
    async fn both(
        &mut self,
        what: &str,
        is: impl Fn(&pb::WatchResponse) -> bool,
    ) -> Result<pb::WatchResponse, Failure> {
        let deadline = Instant::now() + self.response_timeout;
        let (etcd, holdfast) = tokio::join!(
            self.etcd.receive_until(deadline, &is),
            self.holdfast.receive_until(deadline, &is)
        );
        self.same(what, etcd?, holdfast?)
    }

    fn same(
        &self,
        what: &str,
        etcd: Option<pb::WatchResponse>,
        holdfast: Option<pb::WatchResponse>,
    ) -> Result<pb::WatchResponse, Failure> {
        match (etcd, holdfast) {
            (None, None) => {
                let text = format!("neither cluster answered: {what}");
                Err(Interrupted(text).into())
            }
            (Some(etcd), holdfast) if holdfast.as_ref() == Some(&etcd) => Ok(etcd),
            (etcd, holdfast) => {
                let shown = |answer: Option<pb::WatchResponse>| match answer {
                    Some(answer) => format!("{answer:#?}"),
                    None => format!("no such answer in {:?}", self.response_timeout),
                };
                let (etcd, holdfast) = (shown(etcd), shown(holdfast));
                Err(Failure::Difference(Difference { what: what.to_owned(), etcd, holdfast }))
            }
        }
    }

    /// Compares all recorded messages, and clears them.
    fn compare_messages(&mut self) -> Result<(), Failure> {
        let etcd = std::mem::take(&mut self.etcd.messages);
        let mut holdfast = std::mem::take(&mut self.holdfast.messages);
        let ids: BTreeSet<i64> = etcd.keys().chain(holdfast.keys()).copied().collect();
        for id in ids {
            let etcd = etcd.get(&id).map_or(&[][..], Vec::as_slice);
            let holdfast = holdfast.remove(&id).unwrap_or_default();
            let is_fine = |(etcd, ours): &(&WatchMessage, &WatchMessage)| {
                etcd == ours && !matches!(etcd, WatchMessage::Violation(_))
            };
            let same = etcd.iter().zip(&holdfast).take_while(is_fine).count();
            if same < etcd.len().max(holdfast.len()) {
                let shown = |messages: &[WatchMessage]| match messages.get(same) {
                    Some(message) => format!("{message:#?}"),
                    None => "nothing more".to_owned(),
                };
                let (etcd, holdfast) = (shown(etcd), shown(&holdfast));
                let what = format!("watch {id} after {same} equal answers and events");
                return Err(Failure::Difference(Difference { what, etcd, holdfast }));
            }
        }
        Ok(())
    }
}

impl SideStream {
    fn open(side: &Side, member: usize) -> SideStream {
        let channel = side.channel(member);
        let stream =
            BidiStream::open(
                |requests| async move { WatchClient::new(channel).watch(requests).await },
            );
        SideStream {
            stream,
            messages: BTreeMap::new(),
            last: BTreeMap::new(),
            picked: side.picked.clone(),
        }
    }

    /// Reads the stream up to a matching response; `None` if none arrives by the deadline.
    async fn receive_until(
        &mut self,
        deadline: Instant,
        is: impl Fn(&pb::WatchResponse) -> bool,
    ) -> Result<Option<pb::WatchResponse>, Interrupted> {
        loop {
            let Ok(answer) = timeout_at(deadline, self.stream.receive()).await else {
                return Ok(None);
            };
            let answer = self.take(answer?);
            if is(&answer) {
                return Ok(Some(answer));
            }
        }
    }

    /// Makes etcd remove a watch that it has cancelled because of a compaction, as Holdfast does by
    /// itself: see [`super::answer`].
    async fn forget_compacted(
        &mut self,
        watch_id: i64,
        deadline: Instant,
    ) -> Result<(), Interrupted> {
        let request_union = Some(RequestUnion::CancelRequest(pb::WatchCancelRequest { watch_id }));
        self.stream.send(pb::WatchRequest { request_union }).await?;
        let cancels = |answer: &pb::WatchResponse| answer.canceled && answer.watch_id == watch_id;
        if self.receive_until(deadline, cancels).await?.is_none() {
            return Err(Interrupted(format!(
                "etcd does not cancel the compacted watch {watch_id}"
            )));
        }
        self.messages.entry(watch_id).or_default().pop();
        Ok(())
    }

    /// Requests progress until the stream reports `revision`.
    async fn progress(
        &mut self,
        revision: i64,
        deadline: Instant,
    ) -> Result<Option<pb::WatchResponse>, Interrupted> {
        let request = || pb::WatchRequest {
            request_union: Some(RequestUnion::ProgressRequest(pb::WatchProgressRequest {})),
        };
        self.stream.send(request()).await?;
        while Instant::now() < deadline {
            match timeout(PROGRESS_RETRY, self.stream.receive()).await {
                Err(_) => self.stream.send(request()).await?,
                Ok(answer) => {
                    let answer = self.take(answer?);
                    if is_progress(&answer) && shown_revision(&answer) >= revision {
                        return Ok(Some(answer));
                    }
                }
            }
        }
        Ok(None)
    }

    /// Records a response, and returns it in comparable form.
    fn take(&mut self, answer: pb::WatchResponse) -> pb::WatchResponse {
        let answer = comparable_watch(answer);
        let id = answer.watch_id;
        let last = self.last.remove(&id);
        let messages = self.messages.entry(id).or_default();
        if answer.created {
            messages.push(WatchMessage::Created(answer.clone()));
        } else if answer.canceled {
            messages.push(WatchMessage::Cancelled(answer.clone()));
        } else if !answer.events.is_empty() {
            let revisions =
                || answer.events.iter().filter_map(|e| Some(e.kv.as_ref()?.mod_revision));
            let (first, newest) = (revisions().next(), revisions().next_back());
            let violation = match (first.zip(newest), last) {
                (None, _) => Some("an event without a pair"),
                _ if !revisions().is_sorted() => Some("events go back in an answer"),
                (Some((first, _)), Some((last, fragment)))
                    if first < last || first == last && !fragment =>
                {
                    Some("an answer goes back to the revision of the one before")
                }
                (Some((_, newest)), _) if newest > shown_revision(&answer) => {
                    Some("the header is older than an event")
                }
                _ => None,
            };
            if let Some(newest) = newest {
                self.last.insert(id, (newest, answer.fragment));
            }
            messages
                .extend(violation.map(|how| WatchMessage::Violation(format!("{how}: {answer:?}"))));
            let events = answer.events.iter().cloned();
            messages.extend(
                events.map(|event| WatchMessage::Event(comparable_event(event, &self.picked))),
            );
        } else if !is_progress(&answer) {
            messages.push(WatchMessage::Violation(format!("an empty response: {answer:?}")));
        }
        answer
    }
}

fn is_progress(answer: &pb::WatchResponse) -> bool {
    answer.watch_id == NO_WATCH && !answer.created && !answer.canceled && answer.events.is_empty()
}

fn shown_revision(answer: &pb::WatchResponse) -> i64 {
    answer.header.as_ref().map_or(0, |header| header.revision)
}
