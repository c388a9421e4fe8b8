//! The newest state of the keys with a prefix, which the worker keeps up to date.

use std::fmt;
use std::sync::{Arc, Weak};
use std::time::Duration;

use futures::future::join;
use tokio::sync::{mpsc, oneshot, watch};
use tokio::time::{sleep, timeout};

use super::follower::{Follower, News, relay};
use super::sorted::{Changes, SortedMap};
use super::watch::MAX_INLINE_KEYS;
use crate::client::Client;
use crate::error::Error;
use crate::machine::Event;
use crate::session::Session;
use crate::tasks::Task;

/// It outlasts an election, and suffices for megabytes of keys.
const LOAD_TIMEOUT: Duration = Duration::from_secs(30);
/// A refusal lasts until an operator acts, and checking a password is expensive.
const REFUSED_PAUSE: Duration = Duration::from_secs(5);
/// So many transactions can wait for the next snapshot, and then share it.
const MAX_UNAPPLIED: usize = 64;

impl Client {
    /// Loads the keys with this prefix, and follows them in the background until the view is dropped.
    ///
    /// # Errors
    ///
    /// A refusal at once, and [`Error::Unavailable`] with its cause after 30 s.
    pub async fn view(&self, prefix: impl AsRef<[u8]>) -> Result<View, Error> {
        self.view_within(prefix, LOAD_TIMEOUT).await
    }

    /// As [`Client::view`], with this limit for loading.
    pub async fn view_within(
        &self,
        prefix: impl AsRef<[u8]>,
        limit: Duration,
    ) -> Result<View, Error> {
        let (session, prefix) = (self.session()?.clone(), prefix.as_ref().to_vec());
        let (loaded, loading) = oneshot::channel();
        let task = self.session()?.spawn_on_worker(async move {
            tokio::select! {
                biased;
                () = session.closing() => {}
                () = run(&session, &prefix, limit, loaded) => {}
            }
        });
        let newest = loading.await.map_err(|_| Error::Closed)??;
        Ok(View { newest, _task: Arc::new(task), _client: self.clone() })
    }
}

/// The newest state of the keys with a prefix. Clones share it. A forked child needs a view of its own.
///
/// ```no_run
/// # async fn example(hf: holdfast_client::Client) -> Result<(), holdfast_client::Error> {
/// let config = hf.view("config/").await?;
/// let mut snapshot = config.snapshot();
/// loop {
///     println!("{:?}", snapshot.get("config/color"));
///     snapshot = config.next(&snapshot).await?;
/// }
/// # }
/// ```
#[derive(Debug, Clone)]
pub struct View {
    newest: watch::Receiver<Snapshot>,
    _task: Arc<Task<()>>,
    _client: Client,
}

impl View {
    /// The newest state, at once and also during an outage. It copies no key.
    pub fn snapshot(&self) -> Snapshot {
        let mut snapshot = self.newest.borrow().clone();
        snapshot.is_stale |=
            self.newest.has_changed().is_err() || snapshot.state.session().is_none();
        snapshot
    }

    /// The newest snapshot, as soon as that is another than `after`.
    ///
    /// # Errors
    ///
    /// [`Error::Closed`] if the client is closed, or the view belongs to the parent of this process.
    pub async fn next(&self, after: &Snapshot) -> Result<Snapshot, Error> {
        if self.newest.has_changed().is_err() || after.state.session().is_none() {
            return Err(Error::Closed);
        }
        let mut newest = self.newest.clone();
        let is_other =
            |it: &Snapshot| !Arc::ptr_eq(&it.state, &after.state) || it.is_stale != after.is_stale;
        newest.wait_for(is_other).await.map(|it| it.clone()).map_err(|_| Error::Closed)
    }
}

/// One state of the keys with a prefix. It never changes, and clones share it.
#[derive(Clone)]
pub struct Snapshot {
    state: Arc<State>,
    is_stale: bool,
}

impl Snapshot {
    fn new(session: &Arc<Session>, values: SortedMap, revision: i64) -> Snapshot {
        let state = State { values, revision, session: Arc::downgrade(session) };
        Snapshot { state: Arc::new(state), is_stale: false }
    }

    /// The value of `key`, which includes the prefix.
    pub fn get(&self, key: impl AsRef<[u8]>) -> Option<&[u8]> {
        self.state.values.get(key.as_ref())
    }

    /// The keys in order, with their values.
    pub fn iter(&self) -> impl Iterator<Item = (&[u8], &[u8])> {
        self.state.values.iter()
    }

    /// The number of keys.
    pub fn len(&self) -> usize {
        self.state.values.len()
    }

    /// Whether no key has the prefix.
    pub fn is_empty(&self) -> bool {
        self.len() == 0
    }

    /// The revision at which the cluster had this state.
    pub fn revision(&self) -> i64 {
        self.state.revision
    }

    /// Whether no member had confirmed the state for seven seconds, or the client was closed.
    pub fn is_stale(&self) -> bool {
        self.is_stale
    }
}

impl fmt::Debug for Snapshot {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        let mut fields = formatter.debug_struct("Snapshot");
        fields.field("len", &self.len()).field("revision", &self.revision());
        fields.field("is_stale", &self.is_stale).finish_non_exhaustive()
    }
}

struct State {
    values: SortedMap,
    revision: i64,
    session: Weak<Session>,
}

impl State {
    fn session(&self) -> Option<Arc<Session>> {
        self.session.upgrade().filter(|session| !session.is_inherited())
    }
}

impl Drop for State {
    /// The worker frees many values, because the reader's thread may also renew or wait for a loss.
    fn drop(&mut self) {
        if self.values.unshared_keys() > MAX_INLINE_KEYS
            && let Some(session) = self.session().filter(|session| !session.is_closing())
        {
            let values = std::mem::take(&mut self.values);
            session.worker().spawn(async move { drop(values) });
        }
    }
}

/// The task of a view. If the caller no longer waits for `loaded`, it is about to be dropped.
async fn run(
    session: &Arc<Session>,
    prefix: &[u8],
    limit: Duration,
    loaded: oneshot::Sender<Result<watch::Receiver<Snapshot>, Error>>,
) {
    let (news, arrived) = mpsc::channel(1);
    let mut follower = Follower::new(session.clone(), prefix, news);
    if limit <= session.setup.settings.timeout {
        // No call fails so soon, so only the session can show why the members are out of reach.
        session.handle(Event::Start);
    }
    let listed = timeout(limit, follower.load()).await;
    if let Err(error) = listed.unwrap_or_else(|_| Err(follower.not_loaded(limit))) {
        return drop(loaded.send(Err(error)));
    }
    let (relayed, mut unapplied) = mpsc::channel(MAX_UNAPPLIED);
    let needs_listing = follower.needs_listing.clone();
    let relay = relay(session, prefix, arrived, relayed, Some(&needs_listing));
    let follow = async {
        loop {
            let refusal = follower.run().await;
            follower.report_trouble(&refusal);
            sleep(REFUSED_PAUSE).await;
        }
    };
    let update = async {
        let newest = watch::Sender::new(Snapshot::new(session, SortedMap::default(), 0));
        let (mut loaded, mut news) = (Some(loaded), Vec::new());
        while unapplied.recv_many(&mut news, MAX_UNAPPLIED).await > 0 {
            let last = newest.borrow().clone();
            newest.send_replace(apply(session, &last, news.drain(..)));
            if let Some(loaded) = loaded.take() {
                _ = loaded.send(Ok(newest.subscribe()));
            }
        }
    };
    join(join(follow, relay), update).await;
}

fn apply(session: &Arc<Session>, last: &Snapshot, news: impl Iterator<Item = News>) -> Snapshot {
    let empty = SortedMap::default();
    let (mut before, mut changes) = (&last.state.values, Changes::new());
    let (mut revision, mut is_stale) = (None, false);
    for news in news {
        is_stale = matches!(news, News::Stale);
        match news {
            News::Listing(listed_at, found) => {
                (before, revision) = (&empty, Some(listed_at));
                changes = found.into_iter().map(|(key, value)| (key, Some(value))).collect();
            }
            News::Changed(update) => {
                revision = Some(update.revision);
                changes.extend(update.changes);
            }
            News::Alive | News::Stale => {}
            News::Failed(_) => unreachable!("only the task of a watch sends a failure"),
        }
    }
    let changed = |revision| Snapshot::new(session, before.changed(changes), revision);
    Snapshot { is_stale, ..revision.map_or_else(|| last.clone(), changed) }
}
