//! Leader election: the leader loop, its value, and following who leads.

use bytes::Bytes;

use crate::client::Client;
use crate::error::Error;
use crate::held::Held;
use crate::outcome::{Outcome, pause_before_next};
use crate::pb::holdfast::observe_response::Response;
use crate::pb::holdfast::{Kind, ObserveRequest, ObserveResponse};
use crate::request::Request;
use crate::tasks::Changes;
use crate::work::refuse_deadlock;

/// An observer keeps this many unread changes.
const MAX_UNREAD: usize = 64;

impl Client {
    /// The election `name`. It is the exclusive lock of that name, so the leader's term is its token.
    pub fn election(&self, name: impl AsRef<[u8]>) -> Election {
        Election(self.lock(name).of_kind(Kind::Election))
    }

    /// Follows the leader of the election `name`, through outages and changes of member.
    ///
    /// # Errors
    ///
    /// Only in a forked child that cannot start its session. [`Observer::next`] has the others.
    pub fn observe(&self, name: impl AsRef<[u8]>) -> Result<Observer, Error> {
        let request = ObserveRequest { name: name.as_ref().to_vec().into(), after_revision: 0 };
        let session = self.session()?.clone();
        let changes = Changes::spawn(self.session()?, MAX_UNREAD, |mut report| async move {
            let receive = |request: &mut ObserveRequest, answer: ObserveResponse| {
                request.after_revision =
                    answer.header.map_or(request.after_revision, |header| header.revision);
                match answer.response {
                    Some(Response::Leader(it) | Response::Updated(it)) => {
                        report(Some(Leader { token: it.term, value: it.value }));
                    }
                    Some(Response::Vacant(_)) => report(None),
                    None => {}
                }
            };
            session.follow("/holdfast.v1.Elections/Observe", request, receive).await
        });
        Ok(Observer { changes, _client: self.clone() })
    }
}

/// A candidacy.
///
/// ```no_run
/// # async fn schedule(token: i64) {}
/// # async fn example(hf: holdfast_client::Client) -> Result<(), holdfast_client::Error> {
/// hf.election("scheduler")
///     .value("10.0.0.7:8080")
///     .lead(async |term| schedule(term.token()).await)
///     .await?;
/// # Ok(()) }
/// ```
#[derive(Debug, Clone)]
#[must_use = "an election does nothing before `lead`"]
pub struct Election(Request);

impl Election {
    /// What observers see while this candidate leads, such as its address.
    pub fn value(self, value: impl AsRef<[u8]>) -> Election {
        Election(self.0.value(value))
    }

    /// As [`Request::label`], for each term.
    pub fn label(self, label: impl Into<String>) -> Election {
        Election(self.0.label(label))
    }

    /// Runs `work` in each term of this candidate, until it returns by itself. Then it resigns.
    ///
    /// A loss, or another client's request to leave, drops `work`. Once all clones of its guard are dropped too, the
    /// candidate queues again at the back. So does a candidate that is asked while it waits.
    ///
    /// It also queues again if `work` returns an `Err` of any type within 5 s after its latest call has failed with
    /// [`Error::Unavailable`]. A call from another task counts only if it is fenced.
    ///
    /// In a spawned task, let `work` own what it uses, with `async move |term|`. The compiler cannot prove that a
    /// closure which borrows is `Send`.
    ///
    /// # Errors
    ///
    /// What waiting does not cure, such as [`Error::Denied`] or [`Error::Closed`].
    pub async fn lead<T>(self, mut work: impl AsyncFnMut(Held) -> T) -> Result<T, Error> {
        let request = self.0.standby();
        refuse_deadlock(&request)?;
        loop {
            let waiter = request.clone().enter()?;
            let view = waiter.ticket.view.clone();
            let term = async {
                let held = waiter.granted().await?;
                drop(waiter);
                let Ok(output) = held.clone().supervise(work(held)).await else { return Ok(None) };
                if Outcome::of(&output, &view) != Outcome::Outage {
                    return Ok::<_, Error>(Some(output));
                }
                drop(output);
                pause_before_next(&view).await;
                Ok(None)
            };
            tokio::select! {
                biased;
                () = view.wait_for(|state| state.was_asked.then_some(())) => {}
                ended = term => if let Some(output) = ended? {
                    return Ok(output);
                },
            }
            view.dropped().await;
        }
    }
}

/// The leader of an election.
#[derive(Debug, Clone, PartialEq, Eq)]
#[non_exhaustive]
pub struct Leader {
    /// Its term. Later leaders have greater ones, unless the cluster was restored or replaced.
    pub token: i64,
    /// What it proclaims.
    pub value: Bytes,
}

/// Follows an election until it is dropped.
///
/// ```no_run
/// # async fn example(hf: holdfast_client::Client) -> Result<(), holdfast_client::Error> {
/// let mut observer = hf.observe("scheduler")?;
/// loop {
///     match observer.next().await? {
///         Some(leader) => println!("{:?} leads", leader.value),
///         None => println!("no leader"),
///     }
/// }
/// # }
/// ```
#[derive(Debug)]
pub struct Observer {
    changes: Changes<Option<Leader>>,
    _client: Client,
}

impl Observer {
    /// The present leader at first, then each change in order. `None` means that there is no leader. A caller that is
    /// more than 64 changes behind skips the oldest. Dropping the future loses nothing.
    ///
    /// # Errors
    ///
    /// What waiting does not cure, such as [`Error::Denied`] or [`Error::Closed`]. It is final.
    pub async fn next(&mut self) -> Result<Option<Leader>, Error> {
        self.changes.next().await
    }
}
