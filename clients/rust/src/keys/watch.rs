//! Gives the application each transaction that changes the keys with a prefix.
//!
//! The task reads on only when the application takes what has arrived. So the changes for a slow reader wait in the
//! cluster, and if they are compacted there, a new listing replaces them.

use std::collections::BTreeMap;
use std::sync::Arc;

use futures::{Stream, StreamExt, stream};
use tokio::sync::mpsc;

use super::follower::{Follower, News, relay};
use super::list::Values;
use crate::client::Client;
use crate::error::Error;
use crate::tasks::Task;

const MAX_UNREAD: usize = 8;
/// Larger updates are applied by the worker, because the reader's thread may also renew or wait for a loss. That costs a
/// copy of all values.
pub(super) const MAX_INLINE_KEYS: usize = 4096;
const MAX_INLINE_BYTES: usize = 4 << 20;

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

impl Update {
    fn is_large(&self) -> bool {
        let sizes =
            self.changes.iter().map(|(key, value)| key.len() + value.as_ref().map_or(0, Vec::len));
        self.changes.len() > MAX_INLINE_KEYS || sizes.sum::<usize>() > MAX_INLINE_BYTES
    }

    fn apply_to(&self, values: &mut Values) {
        for (key, value) in &self.changes {
            match value {
                Some(value) => values.insert(key.clone(), value.clone()),
                None => values.remove(key),
            };
        }
    }
}

fn differences(old: &Values, new: &Values) -> BTreeMap<Vec<u8>, Option<Vec<u8>>> {
    let deleted = old.keys().filter(|key| !new.contains_key(*key));
    let written = new.iter().filter(|(key, value)| old.get(*key) != Some(value));
    let written = written.map(|(key, value)| (key.clone(), Some(value.clone())));
    deleted.map(|key| (key.clone(), None)).chain(written).collect()
}

impl Client {
    /// Follows the keys with this prefix, through outages, compactions and restores.
    ///
    /// # Errors
    ///
    /// Only in a forked child that cannot start its session. [`Watch::next`] has the others.
    pub fn watch(&self, prefix: impl AsRef<[u8]>) -> Result<Watch, Error> {
        let (session, prefix) = (self.session()?.clone(), prefix.as_ref().to_vec());
        let ((news, arrived), (relayed, unread)) = (mpsc::channel(1), mpsc::channel(MAX_UNREAD));
        let mut follower = Follower::new(session.clone(), &prefix, news);
        let follow = async move {
            let refusal = follower.run().await;
            follower.send(News::Failed(refusal)).await;
        };
        let task = self.session()?.spawn_on_worker(async move {
            tokio::select! {
                biased;
                () = session.closing() => {}
                _ = futures::future::join(follow, relay(&session, &prefix, arrived, relayed, None)) => {}
            }
        });
        Ok(Watch {
            unread,
            values: Arc::default(),
            applying: None,
            revision: 0,
            error: Error::Closed,
            _task: task,
            client: self.clone(),
        })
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
    values: Arc<Values>,
    /// The next update with the values after it, while the worker makes them.
    applying: Option<Task<(Update, Values)>>,
    revision: i64,
    /// What ends it.
    error: Error,
    _task: Task<()>,
    client: Client,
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
        if self.applying.is_none() {
            match self.unread.recv().await.ok_or_else(|| self.error.clone())? {
                News::Listing(revision, found) => self.begin(move |old| {
                    (Update { changes: differences(old, &found), revision, is_stale: false }, found)
                })?,
                News::Changed(update) if update.is_large() => self.begin(|old| {
                    let mut values = old.clone();
                    update.apply_to(&mut values);
                    (update, values)
                })?,
                News::Changed(update) => {
                    update.apply_to(Arc::make_mut(&mut self.values));
                    self.revision = update.revision;
                    return Ok(update);
                }
                News::Alive => return Ok(unchanged),
                News::Stale => return Ok(Update { is_stale: true, ..unchanged }),
                News::Failed(error) => {
                    self.error = error.clone();
                    return Err(error);
                }
            }
        }
        self.finish().await
    }

    /// Lets the worker derive the next update and values from the present values.
    fn begin(
        &mut self,
        apply: impl FnOnce(&Values) -> (Update, Values) + Send + 'static,
    ) -> Result<(), Error> {
        let old = self.values.clone();
        self.applying = Some(self.client.session()?.spawn_on_worker(async move { apply(&old) }));
        Ok(())
    }

    async fn finish(&mut self) -> Result<Update, Error> {
        let applied = self.applying.as_mut().expect("it has begun").join().await;
        self.applying = None;
        if applied.is_err() {
            // The client is closed. Later updates would lack this one.
            self.unread = mpsc::channel(1).1;
        }
        let (update, values) = applied?;
        let old = std::mem::replace(&mut self.values, Arc::new(values));
        self.revision = update.revision;
        // Freeing many values takes about as long as copying them.
        self.client.session()?.worker().spawn(async move { drop(old) });
        Ok(update)
    }

    /// All keys with their values, as of the last update that was returned.
    pub fn values(&self) -> &BTreeMap<Vec<u8>, Vec<u8>> {
        &self.values
    }

    /// The value of `key`, as of the last update that was returned.
    pub fn get(&self, key: impl AsRef<[u8]>) -> Option<&[u8]> {
        self.values.get(key.as_ref()).map(Vec::as_slice)
    }

    /// The results of [`Watch::next`]. The stream ends after an error.
    pub fn into_stream(self) -> impl Stream<Item = Result<Update, Error>> + Send + Unpin {
        let step = |watch: Option<Watch>| async move {
            let mut watch = watch?;
            let update = watch.next().await;
            let rest = update.is_ok().then_some(watch);
            Some((update, rest))
        };
        stream::unfold(Some(self), step).boxed()
    }
}

#[cfg(test)]
mod tests {
    use futures::FutureExt;
    use tokio::runtime::Handle;

    use super::*;
    use crate::Config;

    #[tokio::test]
    async fn a_large_update_is_applied_off_the_renewing_runtime_and_survives_a_dropped_future() {
        let client = Config::default().runtime(Handle::current()).build().unwrap();
        let session = client.session().unwrap().clone();
        let (news, unread) = mpsc::channel(1);
        let mut watch = Watch {
            unread,
            values: Arc::default(),
            applying: None,
            revision: 0,
            error: Error::Closed,
            _task: session.spawn(async {}),
            client,
        };
        let count = MAX_INLINE_KEYS + 1;
        let values =
            Values::from_iter((0..count).map(|it| (it.to_be_bytes().to_vec(), Vec::new())));
        let changes = values.keys().map(|key| (key.clone(), None)).collect();
        let deletion = Update { changes, revision: 2, is_stale: false };
        for (large, before, after) in
            [(News::Listing(1, values), 0, count), (News::Changed(deletion), count, 0)]
        {
            let (resume, paused) = std::sync::mpsc::channel();
            let mut busy = session.spawn_on_worker(async move {
                paused.recv().unwrap();
                std::thread::current().id()
            });
            news.send(large).await.unwrap();
            assert!(watch.next().now_or_never().is_none());
            assert_eq!(watch.values().len(), before);
            resume.send(()).unwrap();
            assert_ne!(busy.join().await.unwrap(), std::thread::current().id());
            assert_eq!(watch.next().await.unwrap().changes.len(), count);
            assert_eq!(watch.values().len(), after);
            assert_eq!(watch.get(0_usize.to_be_bytes()).is_some(), after > 0);
        }
        news.send(News::Alive).await.unwrap();
        drop(news);
        let rest: Vec<_> = watch.into_stream().collect().await;
        assert_eq!(rest, [Ok(Update { revision: 2, ..Update::default() }), Err(Error::Closed)]);
    }
}
