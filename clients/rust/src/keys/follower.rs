//! The source of watches and views: a listing of a prefix, then the changes after it.

use std::sync::Arc;
use std::sync::atomic::AtomicBool;
use std::sync::atomic::Ordering::SeqCst;
use std::time::Duration;

use bytes::Bytes;
use futures::StreamExt;
use tokio::sync::mpsc;
use tokio::time::{Instant, timeout};

use super::list::{Values, is_too_large, span};
use super::{Keys, Update, copied, needing};
use crate::calls::Backoff;
use crate::error::Error;
use crate::pb::etcd::watch_request::RequestUnion;
use crate::pb::etcd::{RangeRequest, WatchCreateRequest, WatchRequest, WatchResponse};
use crate::session::Session;

/// Longer than it takes to replace a silent member.
const STALE_AFTER: Duration = Duration::from_secs(7);
/// A failure that lasts is logged this often.
const TROUBLE_INTERVAL: Duration = Duration::from_secs(60);
/// A stream has stalled if it was confirmed, and failed after this long without a further message, not even a heartbeat.
const STALLED_AFTER: Duration = Duration::from_secs(4);
/// After so many in a row, the next message is too large for the link. A listing, whose pages shrink, replaces it.
const MAX_STALLS: u32 = 3;

#[derive(Debug)]
pub(super) enum News {
    Listing(i64, Values),
    Changed(Update),
    Alive,
    Stale,
    Failed(Error),
}

/// Passes news on, and turns the signs of life into the beginning and the end of each silence.
///
/// A view gives its follower's `needs_listing`. Then only a listing ends a silence, because a stream does not say where
/// its backlog ends.
pub(super) async fn relay(
    session: &Session,
    prefix: &[u8],
    mut arrived: mpsc::Receiver<News>,
    unread: mpsc::Sender<News>,
    needs_listing: Option<&AtomicBool>,
) {
    let prefix = String::from_utf8_lossy(prefix);
    let mut next = arrived.recv().await;
    while let Some(news) = next {
        let is_stale = matches!(news, News::Stale);
        if let Some(needs_listing) = needs_listing {
            needs_listing.store(is_stale, SeqCst);
        }
        if is_stale {
            let text = format_args!("the keys with the prefix {prefix:?} may be out of date");
            session.events.emit(log::Level::Warn, "stale", text);
        }
        // Without a reader, the task is about to end.
        _ = unread.send(news).await;
        next = loop {
            match (timeout(STALE_AFTER, arrived.recv()).await, is_stale) {
                (Ok(Some(News::Alive)), false) | (Err(_), true) => {}
                (Ok(Some(News::Alive | News::Changed(_))), true) if needs_listing.is_some() => {}
                (news, _) => break news.unwrap_or(Some(News::Stale)),
            }
        };
    }
}

pub(super) struct Follower {
    /// Whether its view is stale.
    pub needs_listing: Arc<AtomicBool>,
    session: Arc<Session>,
    prefix: Bytes,
    news: mpsc::Sender<News>,
    /// The generation of the cluster, and the revision that was reported. `None` if a listing is due.
    position: Option<(u64, i64)>,
    /// Whether the last answer was that of a read. Reading before every stream could hit
    /// the same silent member of a balancer each time.
    has_read: bool,
    stalls: u32,
    /// Why the keys could last not be read, and when such a failure was logged.
    trouble: Option<String>,
    reported_at: Option<Instant>,
}

impl Follower {
    pub fn new(session: Arc<Session>, prefix: &[u8], news: mpsc::Sender<News>) -> Follower {
        Follower {
            session,
            prefix: copied(prefix),
            news,
            needs_listing: Arc::default(),
            position: None,
            has_read: false,
            stalls: 0,
            trouble: None,
            reported_at: None,
        }
    }

    /// Tries until it has reported the first listing, or is refused.
    pub async fn load(&mut self) -> Result<(), Error> {
        let mut backoff = Backoff::default();
        loop {
            match self.locate().await {
                Err(error) if passes(&error) => backoff.pause().await,
                located => return located.map(drop),
            }
        }
    }

    /// Follows the keys until it is refused.
    pub async fn run(&mut self) -> Error {
        let mut backoff = self.session.stream_backoff();
        loop {
            match self.follow().await {
                Err(error) if !passes(&error) => return error,
                _ => backoff.pause().await,
            }
        }
    }

    pub fn report_trouble(&mut self, error: &Error) {
        self.trouble = Some(error.detail());
        if self.reported_at.is_none_or(|at| at.elapsed() >= TROUBLE_INTERVAL) {
            self.reported_at = Some(Instant::now());
            let prefix = String::from_utf8_lossy(&self.prefix);
            let text = format_args!("cannot read the prefix {prefix:?} (retrying): {error}");
            self.session.events.emit(log::Level::Warn, "cannot_watch", text);
        }
    }

    pub fn not_loaded(&self, limit: Duration) -> Error {
        let of_session = || self.session.status.borrow().unavailable().detail();
        let why = self.trouble.clone().unwrap_or_else(of_session);
        let prefix = String::from_utf8_lossy(&self.prefix);
        Error::Unavailable(format!(
            "the keys with the prefix {prefix:?} were not loaded within {limit:?}: {why}"
        ))
    }

    /// Sets the position for the next stream, and returns it.
    async fn locate(&mut self) -> Result<(u64, i64), Error> {
        let generation = self.session.route.generation();
        let revision = self.catch_up(generation).await?;
        self.has_read = true;
        Ok(*self.position.insert((generation, revision)))
    }

    async fn follow(&mut self) -> Result<(), Error> {
        let (generation, revision) = self.locate().await?;
        let RangeRequest { key, range_end, .. } = span(&self.prefix);
        let create = WatchCreateRequest {
            key,
            range_end,
            start_revision: revision + 1,
            ..WatchCreateRequest::default()
        };
        let mut answers = self.session.answers(
            generation,
            "/etcdserverpb.Watch/Watch",
            WatchRequest { request_union: Some(RequestUnion::CreateRequest(create)) },
        );
        let (mut received, mut heard_at) = (0_u64, Instant::now());
        while let Some(answer) = answers.next().await {
            self.has_read &= answer.is_err();
            if received == 1 {
                let has_stalled = answer.is_err() && heard_at.elapsed() >= STALLED_AFTER;
                self.stalls = if has_stalled { self.stalls + 1 } else { 0 };
            }
            let is_compacted = |it: &WatchResponse| it.compact_revision != 0;
            let has_gap = answer.as_ref().map_or_else(is_too_large, is_compacted);
            if has_gap || self.stalls == MAX_STALLS || self.needs_listing.load(SeqCst) {
                self.stalls = 0;
                self.position = None;
                break;
            }
            let WatchResponse { canceled: false, events, .. } = answer? else { break };
            let pairs: Vec<_> = events.into_iter().filter_map(|event| event.kv).collect();
            for together in pairs.chunk_by(|a, b| a.mod_revision == b.mod_revision) {
                let changes = together
                    .iter()
                    .map(|it| (it.key.to_vec(), (it.version > 0).then(|| it.value.to_vec())))
                    .collect();
                let revision = together[0].mod_revision;
                self.position = Some((generation, revision));
                self.send(News::Changed(Update { changes, revision, is_stale: false })).await;
            }
            if self.stalls == 0 {
                self.send(News::Alive).await;
            }
            (received, heard_at) = (received + 1, Instant::now());
        }
        Ok(())
    }

    /// The revision after which to watch. Reports a listing if the last position is of no use.
    async fn catch_up(&mut self, generation: u64) -> Result<i64, Error> {
        let keys = Keys { session: &self.session, holder: None };
        if let Some((_, revision)) = self.position.filter(|(known, _)| *known == generation) {
            if self.has_read {
                return Ok(revision);
            }
            // This renews an expired login, and shows that the member is up to date.
            let page = keys.page(RangeRequest { count_only: true, ..span(&self.prefix) }).await;
            let page = page.map_err(needing("read on the prefix", &[&self.prefix]))?;
            if page.header.unwrap_or_default().revision >= revision {
                return Ok(revision);
            }
        }
        let listed = keys.list(&self.prefix).await;
        if let Some(error) = listed.as_ref().err().filter(|error| passes(error)) {
            self.report_trouble(error);
        }
        let (revision, found) = listed?;
        self.send(News::Listing(revision, found)).await;
        Ok(revision)
    }

    pub async fn send(&self, news: News) {
        self.news.send(news).await.expect("the relay ends after the follower");
    }
}

fn passes(error: &Error) -> bool {
    error.may_pass() || error.is_alarm()
}
