//! Follows the keys with a prefix: a listing, then the changes after it.
//!
//! The task reads on only when the application takes what has arrived. So the changes for a slow reader wait in the
//! cluster, and if they are compacted there, a new listing replaces them.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use futures::StreamExt;
use tokio::sync::mpsc;
use tokio::time::timeout;

use super::Keys;
use super::list::{Values, is_too_large, span};
use crate::calls::Backoff;
use crate::client::Client;
use crate::error::Error;
use crate::pb::etcd::{RangeRequest, WatchCreateRequest, WatchRequest, WatchResponse};
use crate::session::Session;
use crate::tasks::Task;

/// Longer than it takes to replace a silent member.
const STALE_AFTER: Duration = Duration::from_secs(7);
const MAX_UNREAD: usize = 8;

/// One step from a state of the watched keys to the next.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct Update {
    /// The keys that were written since the previous update. `None` is a deleted key.
    pub changes: BTreeMap<Vec<u8>, Option<Vec<u8>>>,
    /// The revision at which the cluster had the new state.
    pub revision: i64,
    /// Whether no member has confirmed the state for seven seconds. Another update follows when one does.
    pub is_stale: bool,
}

#[derive(Debug)]
enum News {
    Listing(i64, Values),
    Changed(Update),
    Alive,
    Stale,
    Failed(Error),
}

impl Client {
    /// Follows the keys with this prefix, through outages, compactions and restores.
    ///
    /// # Errors
    ///
    /// Only in a forked child that cannot start its session. [`Watch::next`] has the others.
    pub fn watch(&self, prefix: impl AsRef<[u8]>) -> Result<Watch, Error> {
        let (session, range) = (self.session()?.clone(), span(prefix.as_ref()));
        let ((news, arrived), (relayed, unread)) = (mpsc::channel(1), mpsc::channel(MAX_UNREAD));
        let shown = String::from_utf8_lossy(prefix.as_ref()).into_owned();
        let follower =
            Follower { session: session.clone(), range, news, position: None, has_read: false };
        let task = self.session()?.spawn(async move {
            tokio::select! {
                biased;
                () = session.closing() => {}
                _ = futures::future::join(follower.run(), relay(&session, &shown, arrived, relayed)) => {}
            }
        });
        let (values, error) = (Values::new(), Error::Closed);
        Ok(Watch { unread, values, revision: 0, error, _owned: (task, self.clone()) })
    }
}

/// Follows keys until it is dropped.
///
/// ```no_run
/// # async fn example(hf: holdfast_client::Client) -> Result<(), holdfast_client::Error> {
/// let mut config = hf.watch("config/")?;
/// loop {
///     let update = config.next().await?;
///     println!("{} of {} keys have changed", update.changes.len(), config.values().len());
/// }
/// # }
/// ```
#[derive(Debug)]
pub struct Watch {
    unread: mpsc::Receiver<News>,
    values: Values,
    revision: i64,
    /// What ends it.
    error: Error,
    _owned: (Task<()>, Client),
}

impl Watch {
    /// All present keys at first, then the changes of each transaction in order. If the cluster has compacted changes
    /// that were not read yet, one update has all differences. Dropping the future loses nothing.
    ///
    /// # Errors
    ///
    /// What waiting does not cure, such as [`Error::Denied`] or [`Error::Closed`]. It is final.
    pub async fn next(&mut self) -> Result<Update, Error> {
        let unchanged = Update { revision: self.revision, ..Update::default() };
        let update = match self.unread.recv().await.ok_or_else(|| self.error.clone())? {
            News::Listing(revision, found) => {
                let deleted = self.values.keys().filter(|key| !found.contains_key(*key));
                let mut changes = BTreeMap::from_iter(deleted.map(|key| (key.clone(), None)));
                let written =
                    found.into_iter().filter(|(key, value)| self.values.get(key) != Some(value));
                changes.extend(written.map(|(key, value)| (key, Some(value))));
                Update { changes, revision, is_stale: false }
            }
            News::Changed(update) => update,
            News::Alive => unchanged,
            News::Stale => Update { is_stale: true, ..unchanged },
            News::Failed(error) => {
                self.error = error.clone();
                return Err(error);
            }
        };
        for (key, value) in &update.changes {
            match value {
                Some(value) => self.values.insert(key.clone(), value.clone()),
                None => self.values.remove(key),
            };
        }
        self.revision = update.revision;
        Ok(update)
    }

    /// All keys with their values, as of the last update that was returned.
    pub fn values(&self) -> &BTreeMap<Vec<u8>, Vec<u8>> {
        &self.values
    }
}

/// Passes news on, and turns the signs of life into the beginning and the end of each silence.
async fn relay(
    session: &Session,
    prefix: &str,
    mut arrived: mpsc::Receiver<News>,
    unread: mpsc::Sender<News>,
) {
    let mut next = arrived.recv().await;
    while let Some(news) = next {
        let is_stale = matches!(news, News::Stale);
        if is_stale {
            let text = format_args!("the keys with the prefix {prefix:?} may be out of date");
            session.events.emit(log::Level::Warn, "stale", text);
        }
        // Without a reader, the task is about to end.
        _ = unread.send(news).await;
        next = loop {
            match (timeout(STALE_AFTER, arrived.recv()).await, is_stale) {
                (Ok(Some(News::Alive)), false) | (Err(_), true) => {}
                (news, _) => break news.unwrap_or(Some(News::Stale)),
            }
        };
    }
}

struct Follower {
    session: Arc<Session>,
    range: RangeRequest,
    news: mpsc::Sender<News>,
    /// The generation of the cluster, and the revision that was reported. `None` if a listing is due.
    position: Option<(u64, i64)>,
    /// Whether the last answer was that of a read. Reading before every stream could hit
    /// the same silent member of a balancer each time.
    has_read: bool,
}

impl Follower {
    async fn run(mut self) {
        let mut backoff = Backoff::default();
        loop {
            match self.follow().await {
                Err(error) if !error.may_pass() && !error.is_alarm() => {
                    return self.send(News::Failed(error)).await;
                }
                _ => backoff.pause().await,
            }
        }
    }

    async fn follow(&mut self) -> Result<(), Error> {
        let generation = self.session.route.generation();
        let revision = self.catch_up(generation).await?;
        self.position = Some((generation, revision));
        self.has_read = true;
        let RangeRequest { key, range_end, .. } = self.range.clone();
        let create_request =
            Some(WatchCreateRequest { key, range_end, start_revision: revision + 1 });
        let mut answers = self.session.answers(
            generation,
            "/etcdserverpb.Watch/Watch",
            WatchRequest { create_request },
        );
        while let Some(answer) = answers.next().await {
            self.has_read &= answer.is_err();
            if answer
                .as_ref()
                .map_or_else(is_too_large, |it: &WatchResponse| it.compact_revision != 0)
            {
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
            self.send(News::Alive).await;
        }
        Ok(())
    }

    /// The revision after which to watch. Reports a listing if the last position is of no use.
    async fn catch_up(&self, generation: u64) -> Result<i64, Error> {
        let keys = Keys { session: &self.session, holder: None };
        if let Some((_, revision)) = self.position.filter(|(known, _)| *known == generation) {
            if self.has_read {
                return Ok(revision);
            }
            // This renews an expired login, and shows that the member is up to date.
            let page = keys.page(RangeRequest { count_only: true, ..self.range.clone() }).await?;
            if page.header.unwrap_or_default().revision >= revision {
                return Ok(revision);
            }
        }
        let (revision, found) = keys.list(&self.range).await?;
        self.send(News::Listing(revision, found)).await;
        Ok(revision)
    }

    async fn send(&self, news: News) {
        self.news.send(news).await.expect("the relay ends after the follower");
    }
}
