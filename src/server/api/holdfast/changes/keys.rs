//! The feed of a prefix: a listing at one revision, and then a watch from the next.
//!
//! Both are read only as fast as the client takes responses. If a compaction overtakes either, the feed lists again.

use std::sync::Arc;
use std::time::Duration;
use std::vec;

use futures::{StreamExt, stream};
use tonic::Status;

use super::{Feed, take_page};
use holdfast_base::types::KeyRange;
use holdfast_etcd_api::packed_events;
use holdfast_fairness::budget::{CallMemory, Charge};
use holdfast_grpc::large::{self, AnswerSize};
use holdfast_grpc::status::LockRefusal;
use holdfast_messages::pb::holdfastpb::FollowResponse;
use holdfast_mvcc::{Event, Pages, Range};
use holdfast_node::Node;
use holdfast_watch::{Delivery, WatchSpec, WatchStream};

/// How often the cursor of a quiet prefix advances. Otherwise each compaction would make it useless.
const PROGRESS_INTERVAL: Duration = Duration::from_secs(2);

struct Keys {
    node: Arc<Node>,
    range: KeyRange,
    memory: CallMemory,
    phase: Phase,
    /// That of the state after the current update.
    revision: i64,
    /// The events that are read, but in no response yet. One transaction can delete any number of keys.
    unsent: vec::IntoIter<Event>,
    /// For those.
    charge: Charge,
    is_reset_due: bool,
}

enum Phase {
    Unlisted,
    Listing(Box<Pages>),
    Listed,
    Watching(Box<WatchStream>),
}

/// Continues after the revision `known`, or begins with a listing.
pub(super) fn feed(node: Arc<Node>, prefix: &[u8], known: Option<i64>, memory: CallMemory) -> Feed {
    let keys = Keys {
        node,
        range: KeyRange::prefix(prefix),
        phase: if known.is_some() { Phase::Listed } else { Phase::Unlisted },
        revision: known.unwrap_or(0),
        unsent: vec::IntoIter::default(),
        charge: memory.charge(),
        memory,
        is_reset_due: false,
    };
    let next = |mut keys: Box<Keys>| async move { Ok(Some((keys.next().await?, keys))) };
    stream::try_unfold(Box::new(keys), next).boxed()
}

impl Keys {
    async fn next(&mut self) -> Result<FollowResponse, Status> {
        if self.unsent.as_slice().is_empty() {
            let events = loop {
                if let Some(events) = self.read().await? {
                    break events;
                }
            };
            self.charge.resize(size_of_val(&events[..]));
            self.unsent = events.into_iter();
        }
        let size_bytes = |it: &Event| it.record.key().len() + it.record.value().len();
        let (events, _) = take_page(&mut self.unsent, size_bytes);
        if self.unsent.as_slice().is_empty() {
            self.unsent = vec::IntoIter::default();
            self.charge.resize(0);
        }
        let records = Vec::from_iter(events.iter().map(|event| event.record.clone()));
        AnswerSize::of(&records, false).reserve_in_stream(&self.memory).await?;
        Ok(FollowResponse {
            reset: std::mem::take(&mut self.is_reset_due),
            more: !self.unsent.as_slice().is_empty() || matches!(self.phase, Phase::Listing(_)),
            revision: self.revision,
            events: events.iter().map(packed_events::convert).collect(),
            ..Default::default()
        })
    }

    /// Takes one step. Returns the events of the next responses, unless it has only changed the phase.
    async fn read(&mut self) -> Result<Option<Vec<Event>>, Status> {
        match std::mem::replace(&mut self.phase, Phase::Unlisted) {
            Phase::Unlisted => {
                let view = self.node.replica.view();
                (self.revision, self.is_reset_due) = (view.revision(), true);
                let query = Range { revision: self.revision, ..Range::all(self.range.clone()) };
                self.phase = Phase::Listing(Box::new(Pages::new(view, query)));
                Ok(None)
            }
            Phase::Listing(pages) => self.read_page(*pages).await,
            Phase::Listed => {
                let mut watch = self.node.hub().stream(PROGRESS_INTERVAL);
                watch.charge_to(self.memory.charge());
                let spec = WatchSpec::new(self.range.clone(), self.revision + 1);
                let created = watch.create(WatchSpec { progress_notify: true, ..spec });
                created.or(Err(LockRefusal::TooManyRequests))?;
                self.phase = Phase::Watching(Box::new(watch));
                Ok(None)
            }
            Phase::Watching(mut watch) => {
                let (revision, events) = match watch.next().await {
                    Delivery::Events { events, .. } => {
                        let last = events.last().expect("a delivery has an event");
                        (last.record.mod_revision().main, events)
                    }
                    Delivery::Progress { revision, .. } => (revision, Vec::new()),
                    Delivery::Compacted { .. } => return Ok(None),
                };
                (self.revision, self.phase) = (revision, Phase::Watching(watch));
                Ok(Some(events))
            }
        }
    }

    async fn read_page(&mut self, pages: Pages) -> Result<Option<Vec<Event>>, Status> {
        // Other calls on the same thread run between two pages, however fast the client reads.
        tokio::task::yield_now().await;
        let (page, pages) = match large::next_page(pages).await {
            Err(_) if self.node.store().compacted() > self.revision => return Ok(None),
            read => read?,
        };
        let page = page.expect("the listing has not ended");
        self.phase = if page.end.is_some() { Phase::Listed } else { Phase::Listing(pages.into()) };
        Ok(Some(page.records.into_iter().map(|record| Event { record, prev: None }).collect()))
    }
}
