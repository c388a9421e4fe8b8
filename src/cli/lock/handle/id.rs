//! `--id`: the steps of a pipeline find its requests by an id that they all have, without any output of `acquire`.
//!
//! A member derives the secret of a request from the user, the `request_id` and the terms, and its lease from that secret.
//! Here the id is the `request_id`, and the queue entry shows all terms. So a later step computes the handle of each entry
//! as if it were its own, and the lease proves whether it is. An id grants nothing: a handle works only for its user, who
//! may release any entry of that lock by force anyway.
//!
//! The owner is one of the terms, and gets a random tag. So each `acquire` is a request of its own, and waits for an earlier
//! one with the same id as for any other.

use std::cmp::Reverse;
use std::str::FromStr;
use std::time::Duration;

use serde_json::Value;
use tonic::Code;

use super::calls::Reply;
use super::{Failed, by_handle, confirm, new_request_id, report, terms};
use crate::cli::client::ClientError;
use crate::cli::client::endpoints::Endpoints;
use crate::cli::lock::template::check_expanded;
use crate::cli::lock::{EXIT_LOST, EXIT_USAGE, default_owner, failed};
use crate::cli::locks::holders;
use crate::cli::notice;
use holdfast_base::types::LeaseId;
use holdfast_base::types::text::escaped;
use holdfast_lock::http::handle_of;
use holdfast_lock::service::MAX_TEXT_BYTES;
use holdfast_messages::pb::holdfastpb::{
    ForceReleaseRequest, GetRequest, GetResponse, Lock, Place, RightsResponse,
};

/// It also gives the shortest id the length that a `request_id` needs.
const REQUEST_ID_PREFIX: &str = "holdfast pipeline ";
const MAX_ID_BYTES: usize = 200;
const _: () = assert!(REQUEST_ID_PREFIX.len() + MAX_ID_BYTES <= MAX_TEXT_BYTES);

/// One of these is left at the end of `deploy-$RUN_ID` if the variable is unset.
const SEPARATORS: [char; 5] = ['-', '_', '.', '/', ':'];

const TAG_START: &str = " #";
const RANDOM_DIGITS: usize = 12;

/// The id of one run of a pipeline.
#[derive(Debug, Clone)]
pub struct PipelineId(String);

impl FromStr for PipelineId {
    type Err = String;

    /// Refuses what all runs would have in common by mistake, because each would then release the others' locks.
    fn from_str(text: &str) -> Result<PipelineId, String> {
        // An id that has passed through a file can end with a line break.
        let text = text.trim();
        if !text.contains(char::is_alphanumeric) || text.trim_matches(SEPARATORS) != text {
            Err("it is empty, or begins or ends with a separator: is its variable set in this step?".to_owned())
        } else if ["$", "`", "{{"].iter().any(|sign| text.contains(sign))
            || check_expanded(text).is_err()
        {
            Err("it is a template: without expansion, all runs would have this id".to_owned())
        } else if text.len() > MAX_ID_BYTES {
            Err(format!("it has more than {MAX_ID_BYTES} bytes"))
        } else {
            Ok(PipelineId(text.to_owned()))
        }
    }
}

/// A holder or waiter with this id.
struct Entry {
    token: i64,
    handle: String,
    holds: bool,
}

impl PipelineId {
    pub(super) fn request_id(&self) -> String {
        format!("{REQUEST_ID_PREFIX}{}", self.0)
    }

    /// Renews each hold, of which a shared lock can have several. Returns the grant of the oldest.
    pub(super) async fn renew(
        &self,
        endpoints: &mut Endpoints,
        name: &str,
    ) -> Result<Value, Failed> {
        let mut oldest = None;
        for entry in self.entries(endpoints, name).await?.iter().filter(|it| it.holds) {
            oldest = Some(confirm(endpoints, &entry.handle).await?);
        }
        oldest.ok_or_else(|| {
            let text = format_args!(
                "{} is not held with the id {:?} by this user: it was not acquired, has expired, was released, or was taken away; `holdfast locks history NAME` says which",
                escaped(name.as_bytes()),
                self.0
            );
            failed(text, EXIT_LOST)
        })
    }

    /// Ends all holds and waits.
    pub(super) async fn release(
        &self,
        endpoints: &mut Endpoints,
        name: &str,
    ) -> Result<(), Failed> {
        let entries = self.entries(endpoints, name).await?;
        if entries.is_empty() {
            notice::print(format_args!(
                "nothing to release: this user neither holds nor waits for {} with the id {:?}",
                escaped(name.as_bytes()),
                self.0
            ));
        }
        for Entry { token, handle, holds } in entries {
            if holds {
                by_handle(endpoints, "release", &handle).await?;
            } else {
                self.remove_waiter(endpoints, name, token).await.map_err(report)?;
            }
        }
        Ok(())
    }

    /// By force, because a member reports that to the waiter as final. It also works if the waiter has just got its turn.
    async fn remove_waiter(
        &self,
        endpoints: &mut Endpoints,
        name: &str,
        token: i64,
    ) -> Result<(), ClientError> {
        let (by, reason) = (default_owner(), format!("the id {} was released", self.0));
        let request = ForceReleaseRequest { name: name.to_owned().into(), token, by, reason };
        match endpoints.call("/holdfast.v1.Locks/ForceRelease", request).await {
            // It has left already.
            Err(ClientError::Refused(status)) if status.code() == Code::FailedPrecondition => {
                Ok(())
            }
            removed => removed,
        }
    }

    /// The entries of this user and id, newest first, so that releasing one gives no other its turn.
    async fn entries(&self, endpoints: &mut Endpoints, name: &str) -> Result<Vec<Entry>, Failed> {
        let rights = endpoints.call::<RightsResponse>("/holdfast.v1.Inspector/Rights", ()).await;
        let user = rights.map_err(report)?.user;
        let queue = Queue::read(endpoints, name).await.map_err(report)?;
        // As for a handle, the user does not count if authentication was enabled or disabled meanwhile.
        let is_users = |it: &Place| it.user == user || it.user.is_empty() || user.is_empty();
        let own =
            queue.places().filter(|(place, _)| is_users(place)).filter_map(|(place, holds)| {
                Some(Entry { token: place.token, handle: self.handle(name, place)?, holds })
            });
        let mut entries = Vec::from_iter(own);
        if entries.is_empty() && !queue.is_whole() {
            let text = "a member shows only the front of this long queue, and the id is not there: repeat this command later";
            return Err(failed(text, 1));
        }
        entries.sort_by_key(|entry| Reverse(entry.token));
        Ok(entries)
    }

    /// `None` if `place` is not of this id.
    fn handle(&self, name: &str, place: &Place) -> Option<String> {
        let (_, tag) = place.owner.rsplit_once(TAG_START)?;
        let ttl_seconds = u64::from_str_radix(tag.get(RANDOM_DIGITS..)?, 16).ok()?;
        let share = (place.weight, place.limit);
        let request = terms(name, ttl_seconds, &place.owner, share, &self.request_id());
        let user = Some(place.user.as_str()).filter(|user| !user.is_empty());
        handle_of(user, &request, LeaseId(place.lease), place.token)
    }
}

/// Makes `owner` unique. The tag ends with the requested TTL, because the entry shows the granted one, which can be longer.
pub(super) fn tagged(owner: &str, ttl_seconds: u64) -> Result<String, Failed> {
    let tag = format!("{TAG_START}{}{ttl_seconds:x}", &new_request_id()[..RANDOM_DIGITS]);
    let max_bytes = MAX_TEXT_BYTES - tag.len();
    if owner.len() > max_bytes {
        let text = format_args!("with --id, --owner may have at most {max_bytes} bytes");
        return Err(failed(text, EXIT_USAGE));
    }
    Ok(format!("{owner}{tag}"))
}

/// Keeps a waiter to its first queue entry.
///
/// A poll that finds no entry makes a new one. But a release that finds no entry, or a granted one, leaves no mark for the
/// waiter. So a new entry could take the lock after its pipeline has ended.
pub(super) struct Continuity<'a> {
    name: &'a str,
    owner: &'a str,
    is_queued: bool,
    /// A revision after the first entry was made, and before any second one.
    max_token: Option<i64>,
}

impl<'a> Continuity<'a> {
    pub fn new(name: &'a str, owner: &'a str) -> Continuity<'a> {
        Continuity { name, owner, is_queued: false, max_token: None }
    }

    /// Calls `send` for one poll of at most `wait`. After [`Reply::Lost`], the caller must cancel its request.
    pub async fn poll(
        &mut self,
        endpoints: &mut Endpoints,
        mut wait: Duration,
        send: impl AsyncFnOnce(&mut Endpoints, Duration) -> Result<Reply, ClientError>,
    ) -> Result<Reply, ClientError> {
        let lost = || {
            let text = "removed, because its id was released or this command did not reach the cluster in time";
            Ok(Reply::Lost(text.to_owned()))
        };
        if self.is_queued {
            let queue = Queue::read(endpoints, self.name).await?;
            let max_token = *self.max_token.get_or_insert(queue.revision);
            let own = queue.places().find(|(place, _)| place.owner == self.owner);
            if own.map_or(queue.is_whole(), |(place, _)| place.token > max_token) {
                return lost();
            }
        } else {
            // The entry must be known before it waits.
            wait = Duration::ZERO;
        }
        let reply = send(endpoints, wait).await?;
        self.is_queued = true;
        match (&reply, self.max_token) {
            (Reply::Done(grant), Some(max)) if grant["token"].as_i64() > Some(max) => lost(),
            _ => Ok(reply),
        }
    }
}

/// The front of a lock's queue.
struct Queue {
    lock: Lock,
    revision: i64,
}

impl Queue {
    async fn read(endpoints: &mut Endpoints, name: &str) -> Result<Queue, ClientError> {
        let request = GetRequest { name: name.to_owned().into() };
        let found: GetResponse = endpoints.call("/holdfast.v1.Locks/Get", request).await?;
        let revision = found.header.unwrap_or_default().revision;
        Ok(Queue { lock: found.lock.unwrap_or_default(), revision })
    }

    /// Each entry, and whether it holds.
    fn places(&self) -> impl Iterator<Item = (&Place, bool)> {
        let holders = holders(&self.lock).iter().map(|place| (place, true));
        holders.chain(self.lock.waiters.iter().map(|place| (place, false)))
    }

    fn is_whole(&self) -> bool {
        self.places().count() as i64 >= self.lock.holding + self.lock.waiting
    }
}
