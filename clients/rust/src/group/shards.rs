//! Work shared among the living workers of a group.
//!
//! A worker holds `GROUP/workers` with its number of shards plus 1 as the weight. The members of the cluster tell it which
//! shards it should own, and it locks `GROUP/shard-N` for each. Workers whose news differ delay a move, but the lock never
//! has two owners.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use futures::StreamExt;
use futures::future::{AbortHandle, Aborted, abortable};
use futures::stream::FuturesUnordered;
use tokio::sync::watch;
use tokio::time::timeout;

use super::{Group, WORKERS, lock_name, stay};
use crate::error::{Cause, Error};
use crate::held::{Grant, Held};
use crate::machine::{FEWEST_MEMBERS, check_label};
use crate::outcome::{Outcome, pause_before_next};
use crate::pb::holdfast::follow_request::{self, Subject};
use crate::pb::holdfast::{FollowRequest, FollowResponse, Reason};
use crate::request::Request;
use crate::session::Session;
use crate::tasks::Changes;

/// A single worker must be able to hold them all, beside its membership.
const MAX_SHARDS: u32 = 9_999;
/// Even without a grace, work has this long to stop before it counts as hung.
const MIN_GRACE: Duration = Duration::from_secs(1);

impl Group {
    /// Runs `work` for each of the shards `0..count` that this member owns, until one of them returns an `Err`.
    ///
    /// Each shard has one owner at a time, and the workers' numbers of shards differ by at most one. A move or a loss drops
    /// that shard's `work`. Work that returns anything else runs again after 1 s, and so does work that an outage has ended,
    /// as for [`Election::lead`](crate::Election::lead). All of them run in the caller's task, and in a spawned one you
    /// need `async move`. Every worker must use the same `count`.
    ///
    /// # Errors
    ///
    /// [`Error::Invalid`] unless `count` is from 1 to 9,999 and that of the older workers; [`Error::Refused`] if the
    /// cluster is older than 0.10.0; those of [`Group::members`].
    pub async fn shards<T>(
        self,
        count: u32,
        work: impl AsyncFn(u32, Held) -> T,
    ) -> Result<T, Error> {
        if !(1..=MAX_SHARDS).contains(&count) {
            let text = format!("a group can have 1 to {MAX_SHARDS} shards, not {count}");
            return Err(Error::Invalid(text));
        }
        check_label(&self.label).map_err(Error::Invalid)?;
        let Group { changes, client, name, member, label, .. } = self;
        drop(changes);
        let (session, (hung, followed)) = (client.session()?.clone(), watch::channel(0));
        let membership =
            client.unowned()?.read(lock_name(&name, WORKERS)).value(&member).weight(count + 1);
        let subject = follow_request::Group { name: name.clone(), member, shards: count };
        let mut shares = Changes::spawn(client.session()?, 1, |report| async move {
            tokio::select! {
                biased;
                error = stay(membership, followed) => error,
                error = follow_share(&session, subject, report) => error,
            }
        });
        let mut owned = BTreeMap::<u32, AbortHandle>::new();
        let mut running = FuturesUnordered::new();
        loop {
            let share: BTreeSet<u32> = tokio::select! {
                biased;
                share = shares.next() => share?,
                failure = first_output(&mut running) => return failure,
            };
            owned
                .extract_if(.., |shard, _| !share.contains(shard))
                .for_each(|(_, moved)| moved.abort());
            for shard in share {
                owned.entry(shard).or_insert_with(|| {
                    let lock = client.lock(lock_name(&name, &format!("/shard-{shard}")));
                    let (task, handle) =
                        abortable(own(lock.label(&label), shard, hung.clone(), &work));
                    running.push(task);
                    handle
                });
            }
        }
    }
}

/// Reports the shards that the worker should own, whenever they may have changed.
async fn follow_share(
    session: &Arc<Session>,
    subject: follow_request::Group,
    mut report: impl FnMut(BTreeSet<u32>),
) -> Error {
    let request = FollowRequest { subject: Some(Subject::Group(subject)), cursor: String::new() };
    let mut too_old = 0;
    loop {
        let receive = |_: &mut FollowRequest, response: FollowResponse| {
            too_old = 0;
            if let Some(group) = response.group.filter(|_| !response.more) {
                report(group.shards.into_iter().collect());
            }
        };
        let error = session.follow("/holdfast.v1.Changes/Follow", request.clone(), receive).await;
        too_old += 1;
        // During an upgrade, another member may be new enough.
        if error.reason() != Reason::ClusterVersion
            || too_old >= session.count_addresses().max(FEWEST_MEMBERS)
        {
            return error;
        }
        session.try_next_member();
    }
}

/// Runs `work` under the lock of a shard, again and again until it fails.
async fn own<T>(
    request: Request,
    shard: u32,
    hung: watch::Sender<usize>,
    work: &impl AsyncFn(u32, Held) -> T,
) -> Result<T, Error> {
    let request = request.standby();
    loop {
        let held = request.clone().acquire().await?;
        let view = held.view.clone();
        view.session.runtime.spawn(stay_out_while_hung(held.grant(), shard, hung.clone()));
        if let Ok(output) = held.clone().supervise(work(shard, held)).await {
            if Outcome::of(&output, &view) == Outcome::Failed {
                return Ok(output);
            }
            drop(output);
            pause_before_next(&view).await;
        }
        view.dropped().await;
    }
}

/// Work that outlasts its lock keeps this member from its shard, so others must take it. This runs on the session's
/// runtime, because the work may block the caller's.
async fn stay_out_while_hung(grant: Grant, shard: u32, hung: watch::Sender<usize>) {
    let (view, session) = (&grant.view, &grant.view.session);
    let limit = session.grace().max(MIN_GRACE);
    if grant.lost().await.cause != Cause::Released && timeout(limit, view.dropped()).await.is_err()
    {
        let text = "outlasts its lock: leaving the group until it returns";
        session.events.emit(
            log::Level::Error,
            "hung",
            format_args!("the work of shard {shard} {text}"),
        );
        hung.send_modify(|count| *count += 1);
        view.dropped().await;
        hung.send_modify(|count| *count -= 1);
    }
}

/// Runs the works until one ends.
async fn first_output<T>(
    running: &mut FuturesUnordered<impl Future<Output = Result<T, Aborted>>>,
) -> T {
    while let Some(ended) = running.next().await {
        if let Ok(output) = ended {
            return output;
        }
    }
    std::future::pending().await
}
