//! The commands of locks and elections, other than those of sessions.
//!
//! If an application has overwritten the key of a place without its lease, the key is *detached*: it does not hold
//! the lock, but still blocks the queue. `registration.rs` says for how long.

use bytes::Bytes;

use super::key::{queue_key, queue_name};
use super::{
    ForcedRelease, JoiningClient, PackedPlace, Place, PlaceInfo, ReleaseRequest, Releaser,
};
use crate::apply::Edit;
use crate::{
    Effect, Enqueue, Enqueued, Fence, Force, Join, Proclaim, Rejection, Release, ReleaseFrom,
    Reply, RequestRelease,
};
use holdfast_base::mutant;
use holdfast_mvcc::Record;

/// The first cluster version in which a lease that the server has created for a caller of etcd's services belongs to its place:
/// Unlock and Resign end it, and the history explains its expiry.
pub const OWNED_LEASES_SINCE: u32 = 7;

impl Edit<'_> {
    pub fn enqueue(&mut self, enqueue: &Enqueue) -> Result<Enqueued, Rejection> {
        let Enqueue { name, lease, value, rewrite } = enqueue;
        let Some(held) = self.leases.get(*lease) else {
            return Err(Rejection::LeaseNotFound(*lease));
        };
        let lease_ttl_seconds = held.ttl_seconds;
        let key = queue_key(name, *lease);
        let existing = self.writer.get(&key);
        let created = existing.is_none();
        let record = match existing {
            Some(record) if !self.places.is_attached(&record) => {
                return Err(Rejection::Detached(*lease));
            }
            Some(record) if *rewrite && record.value() != value => {
                self.write(&key, value, *lease, Some(record))
            }
            Some(record) => record,
            None => self.write(&key, value, *lease, None),
        };
        let first = self.holders(name).has_turn(&key);
        let create_revision = record.create_revision();
        Ok(Enqueued { key, create_revision, created, first, lease_ttl_seconds })
    }

    pub fn leave(&mut self, key: &Bytes, create_revision: i64) -> Reply {
        let existing = self.writer.get(key);
        if mutant::is("leave-unchecked") {
            return self.release_key(existing);
        }
        self.release_key(existing.filter(|it| it.create_revision() == create_revision))
    }

    pub fn unlock(&mut self, key: &Bytes) -> Reply {
        let existing = self.writer.get(key);
        if mutant::is("unlock-unchecked") {
            return self.release_key(existing);
        }
        self.release_key(existing.filter(|record| self.places.may_be_released(record)))
    }

    pub fn proclaim(&mut self, proclaim: &Proclaim) -> Result<Reply, Rejection> {
        let Proclaim { key, create_revision, value, lease } = proclaim;
        let leads = |record: &Record| {
            record.create_revision() == *create_revision
                && queue_name(key).is_some_and(|name| self.holders(name).has_turn(key))
                && self.places.is_exclusive(key)
        };
        let Some(record) = self.writer.get(key).filter(leads) else {
            return Ok(Reply::Proclaimed(false));
        };
        if !lease.is_none() && !self.leases.contains(*lease) {
            return Err(Rejection::LeaseNotFound(*lease));
        }
        // Moving the key to another lease would end its leadership.
        let keeps_lease = lease.is_none() || *lease == record.lease();
        if !keeps_lease || !self.places.is_attached(&record) {
            return Ok(Reply::Proclaimed(false));
        }
        let lease = record.lease();
        self.write(key, value, lease, Some(record));
        Ok(Reply::Proclaimed(true))
    }

    /// Whether the token is that of a holder, and of the only one unless `may_share`.
    pub fn holds_lock(&self, fence: &Fence, may_share: bool) -> bool {
        self.queues.at(&fence.name, fence.token).is_some_and(|(_, key)| {
            self.writer.get(key).is_some_and(|record| self.holders(&fence.name).holds(&record))
                && !self.places.shares_token(key)
                && (may_share || self.places.is_exclusive(key))
        })
    }

    /// Deletes the pair, if there is one.
    fn release_key(&mut self, record: Option<Record>) -> Reply {
        let found = record.is_some();
        if let Some(record) = record {
            self.report_release(&record);
            match self.version.number >= OWNED_LEASES_SINCE {
                true => self.delete_place(record),
                false => self.delete(record),
            }
        }
        Reply::Left(found)
    }

    pub fn join(&mut self, join: &Join) -> Result<Reply, Rejection> {
        let Join { enqueue, owner, client, session, only_if_free } = join;
        let Enqueue { name, lease, .. } = enqueue;
        if !self.leases.contains(*lease) {
            return Err(Rejection::LeaseNotFound(*lease));
        }
        let key = queue_key(name, *lease);
        if *only_if_free && self.holders(name).would_wait(&key) {
            return Ok(Reply::Busy);
        }
        self.joining_client =
            JoiningClient { owner: owner.clone(), client: client.clone(), session: *session };
        let queued = self.enqueue(enqueue)?;
        self.store_client(&queued, Some(owner), client, *session);
        self.effects.push(Effect::PlaceChanged { key: queued.key.clone() });
        Ok(Reply::Enqueued(queued))
    }

    /// Joins a queue for a caller of etcd's services. The lease outlives the place. Unlike [`Edit::join`] this has no
    /// [`Effect::PlaceChanged`], because no call waits for a change of the address.
    pub fn enqueue_from(&mut self, enqueue: &Enqueue, client: &str) -> Result<Enqueued, Rejection> {
        self.joining_client =
            JoiningClient { client: client.to_owned(), ..JoiningClient::default() };
        let queued = self.enqueue(enqueue)?;
        self.store_client(&queued, None, client, false);
        Ok(queued)
    }

    /// Stores the client of a place. If an earlier call created the place, perhaps through another member,
    /// its timestamps are kept. Its owner is also kept if `owner` is `None`.
    fn store_client(
        &mut self,
        queued: &Enqueued,
        owner: Option<&str>,
        client: &str,
        session: bool,
    ) {
        if queued.created && self.places.has_registrations {
            // `join_queue` stored the client when it created the place.
            return;
        }
        let is_known = self.places.update(&queued.key, self.writer.batch(), |info| {
            if let Some(owner) = owner {
                owner.clone_into(&mut info.owner);
            }
            client.clone_into(&mut info.client);
        });
        if is_known {
            return;
        }
        let info = PlaceInfo {
            owner: owner.unwrap_or_default().to_owned(),
            client: client.to_owned(),
            session,
            joined_at: self.now,
            granted_at: queued.first.then_some(self.now),
            ..PlaceInfo::default()
        };
        self.places.insert(queued.key.clone(), info, self.writer.batch());
    }

    /// Releases a place. A forced release also ends a place whose key has lost its lease.
    pub fn release(&mut self, release: &Release) -> Reply {
        self.release_as(release, None)
    }

    /// As [`Edit::release`], but a release by a client that does not own the place is recorded like a forced
    /// one.
    pub fn release_from(&mut self, from: &ReleaseFrom) -> Reply {
        let ReleaseFrom { release, lease, client } = from;
        let place = self.queues.at(&release.name, release.token);
        let info = place.and_then(|(_, key)| self.places.info(key));
        let is_own = info.is_none_or(|info| info.belongs_to(*lease, client, self.user));
        if mutant::is("release-unrecorded") && release.forced.is_none() {
            return self.release(release);
        }
        if release.forced.is_none() && is_own {
            return self.release(release);
        }
        let by_force = release.forced.is_some();
        let releaser = Releaser { user: self.user.to_owned(), client: client.clone(), by_force };
        let forced = release.forced.clone().unwrap_or_else(|| Force {
            by: String::new(),
            reason: "another client released it".to_owned(),
        });
        let release = Release { forced: Some(forced), ..release.clone() };
        match self.release_as(&release, Some(releaser)) {
            Reply::Left(true) if !by_force => Reply::ReleasedByOther,
            reply => reply,
        }
    }

    fn release_as(&mut self, release: &Release, releaser: Option<Releaser>) -> Reply {
        let Release { name, token, forced } = release;
        let place = self.queues.at(name, *token);
        let record = place.and_then(|(_, key)| self.writer.get(key));
        let is_releasable =
            |record: &Record| forced.is_some() || self.places.may_be_released(record);
        let Some(record) = record.filter(is_releasable) else {
            return Reply::Left(false);
        };
        if let Some(force) = forced {
            let info = self.places.by_key.get(record.key());
            let forced = ForcedRelease {
                name: name.clone(),
                token: *token,
                owner: info.map(|info| info.names.owner.clone()).unwrap_or_default(),
                client: info.map(|info| info.names.client.clone()).unwrap_or_default(),
                by: force.by.clone(),
                reason: force.reason.clone(),
                at: self.now,
                releaser,
            };
            self.places.record_release(forced, *self.version, self.writer.batch());
        }
        self.report_release(&record);
        self.delete_place(record);
        Reply::Left(true)
    }

    /// Deletes the key of a place, and revokes the lease if it was created for the place. If another key is
    /// attached to that lease, the lease is kept: the client may have taken a second lock with it, and the
    /// caller may have no right to release that.
    pub fn delete_place(&mut self, record: Record) {
        let info = self.places.by_key.get(record.key());
        let is_session =
            info.is_some_and(PackedPlace::owns_lease) && self.places.is_attached(&record);
        let mut is_only_key = self.leases.keys(record.lease()).nth(1).is_none();
        if mutant::is("release-ends-other-locks") {
            is_only_key = true;
        }
        if is_session && is_only_key {
            self.end_leases([record.lease()]);
        } else {
            self.delete(record);
        }
    }

    /// Asks all holders, or the place with the token if it holds or belongs to a session.
    pub fn request_release(&mut self, request: &RequestRelease) -> Reply {
        let RequestRelease { name, token, by, reason } = request;
        let holders = self.holders(name);
        let may_be_asked = |key: &[u8]| holders.has_turn(key) || self.places.share(key).is_some();
        let asked: Vec<Place> = match token {
            0 => holders.turns().cloned().collect(),
            _ => {
                let place = self.queues.at(name, *token).filter(|(_, key)| may_be_asked(key));
                place.into_iter().cloned().collect()
            }
        };
        let at = self.now;
        for (_, key) in &asked {
            let request =
                ReleaseRequest { by: by.clone(), reason: reason.clone(), at, delivered: false };
            let store = |info: &mut PlaceInfo| info.release_request = Some(request);
            if self.places.update(key, self.writer.batch(), store) {
                self.effects.push(Effect::PlaceChanged { key: key.to_bytes() });
                self.report_request(key);
            }
        }
        Reply::ReleaseRequested(
            asked.into_iter().next().map(|(token, key)| (key.to_bytes(), token)),
        )
    }

    pub fn ack_release_request(&mut self, key: &Bytes, create_revision: i64) -> Reply {
        let same = |record: Record| record.create_revision() == create_revision;
        if self.writer.get(key).is_some_and(same) {
            self.places.update(key, self.writer.batch(), |info| {
                if let Some(release_request) = &mut info.release_request {
                    release_request.delivered = true;
                }
            });
            self.effects.push(Effect::PlaceChanged { key: key.clone() });
        }
        Reply::Done
    }
}
