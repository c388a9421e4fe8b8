//! The commands of locks and elections, other than those of sessions.
//!
//! If an application has overwritten the key of a place without its lease, the key is *detached*: it does not hold
//! the lock, but still blocks the queue. `registration.rs` says for how long.

use bytes::Bytes;

use super::key::queue_name;
use super::{
    ANNOTATIONS_SINCE, ForcedRelease, JoiningClient, PackedPlace, Place, PlaceInfo, ReleaseRequest,
    Releaser, Removal, RequestKind,
};
use crate::apply::Edit;
use crate::{
    Effect, Enqueued, Fence, Force, Join, Proclaim, Rejection, Release, Reply, RequestRelease,
};
use holdfast_base::mutant;
use holdfast_mvcc::Record;

/// The first cluster version in which a lease that the server has created for a caller of etcd's services belongs to its place:
/// Unlock and Resign end it, and the history explains its expiry.
pub const OWNED_LEASES_SINCE: u32 = 7;
/// The first cluster version in which a forced release names its request, so that an Attach can report it.
const FORCED_REQUESTS_SINCE: u32 = 7;

impl Edit<'_> {
    pub fn join(&mut self, join: &Join) -> Result<Reply, Rejection> {
        let key = join.key();
        if let Some(claim) = &join.claim {
            self.places.check_hold_limit(&key, claim)?;
        }
        let Some(lease) = self.leases.get(join.lease) else {
            return Err(Rejection::LeaseNotFound(join.lease));
        };
        if join.only_if_free && self.holders(&join.name).would_wait(&key) {
            return Ok(Reply::Busy);
        }
        let queued = self.enqueue(join, key, lease.ttl_seconds)?;
        self.store_client(join, &queued);
        // A new address alone has no effect, because no call waits for one.
        if join.owner.is_some() {
            self.effects.push(Effect::PlaceChanged { key: queued.key.clone() });
        }
        if let Some(claim) = &join.claim {
            self.places.add_claim(&queued.key, queued.created, claim, self.writer.batch());
        }
        Ok(Reply::Enqueued(queued))
    }

    /// Creates the key of `join`, or finds it.
    fn enqueue(
        &mut self,
        join: &Join,
        key: Bytes,
        lease_ttl_seconds: i64,
    ) -> Result<Enqueued, Rejection> {
        let Join { name, lease, value, rewrite, .. } = join;
        let kind = if *rewrite { RequestKind::Election } else { RequestKind::Lock };
        let client = JoiningClient {
            owner: join.owner.as_deref().unwrap_or_default(),
            address: join.client.as_deref().unwrap_or_default(),
            owns_lease: join.owns_lease,
            kind: (self.version.number >= ANNOTATIONS_SINCE).then_some(kind),
            label: &join.label,
        };
        let existing = self.writer.get(&key);
        let created = existing.is_none();
        let record = match existing {
            Some(record) if !self.places.is_attached(&record) => {
                return Err(Rejection::Detached(*lease));
            }
            Some(record) if *rewrite && record.value() != value => {
                self.write(&key, value, *lease, Some(record), client)
            }
            Some(record) => record,
            None => self.write(&key, value, *lease, None, client),
        };
        let first = self.holders(name).has_turn(&key);
        let create_revision = record.create_revision();
        Ok(Enqueued { key, create_revision, created, first, lease_ttl_seconds })
    }

    /// Stores the client of a place. If an earlier call created the place, perhaps through another member,
    /// its timestamps are kept.
    fn store_client(&mut self, join: &Join, queued: &Enqueued) {
        let Join { owner, client, owns_lease, .. } = join;
        // `join_queue` stores the client of a place that it registers.
        let is_stored = queued.created && self.places.has_registrations;
        if is_stored || owner.is_none() && client.is_none() {
            return;
        }
        let client = client.as_deref().unwrap_or_default();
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
            owner: owner.clone().unwrap_or_default(),
            client: client.to_owned(),
            owns_lease: *owns_lease,
            joined_at: self.now,
            granted_at: queued.first.then_some(self.now),
            ..PlaceInfo::default()
        };
        self.places.insert(queued.key.clone(), info, self.writer.batch());
    }

    pub fn leave(&mut self, key: &Bytes, create_revision: i64, removal: Removal<'_>) -> Reply {
        let existing = self.writer.get(key);
        if mutant::is("leave-unchecked") {
            return self.release_key(existing, removal);
        }
        self.release_key(existing.filter(|it| it.create_revision() == create_revision), removal)
    }

    pub fn unlock(&mut self, key: &Bytes, removal: Removal<'_>) -> Reply {
        let existing = self.writer.get(key);
        if mutant::is("unlock-unchecked") {
            return self.release_key(existing, removal);
        }
        self.release_key(existing.filter(|record| self.places.may_be_released(record)), removal)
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
        self.write(key, value, lease, Some(record), JoiningClient::default());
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
    fn release_key(&mut self, record: Option<Record>, removal: Removal<'_>) -> Reply {
        let found = record.is_some();
        if let Some(record) = record {
            self.report_release(&record);
            match self.version.number >= OWNED_LEASES_SINCE {
                true => self.delete_place(record, removal),
                false => self.delete(record, removal),
            }
        }
        Reply::Left(found)
    }

    /// Releases a place. A forced release also ends a place whose key has lost its lease. A release by a client that does
    /// not own the place is recorded like a forced one.
    pub fn release(&mut self, release: &Release, removal: Removal<'_>) -> Reply {
        let Release { name, token, forced, lease, client } = release;
        let Some(client) = client else { return self.release_as(release, None, removal) };
        let place = self.queues.at(name, *token);
        let info = place.and_then(|(_, key)| self.places.info(key));
        let is_own = info.is_none_or(|info| info.belongs_to(*lease, client, self.user));
        if mutant::is("release-unrecorded") && forced.is_none() {
            return self.release_as(release, None, removal);
        }
        if forced.is_none() && is_own {
            return self.release_as(release, None, removal);
        }
        let by_force = forced.is_some();
        let releaser = Releaser { user: self.user.to_owned(), client: client.clone(), by_force };
        let forced = forced.clone().unwrap_or_else(|| Force {
            by: String::new(),
            reason: "another client released it".to_owned(),
        });
        let release = Release { forced: Some(forced), ..Release::new(name.clone(), *token) };
        match self.release_as(&release, Some(releaser), removal) {
            Reply::Left(true) if !by_force => Reply::ReleasedByOther,
            reply => reply,
        }
    }

    fn release_as(
        &mut self,
        release: &Release,
        releaser: Option<Releaser>,
        removal: Removal<'_>,
    ) -> Reply {
        let Release { name, token, forced, .. } = release;
        let place = self.queues.at(name, *token);
        let record = place.and_then(|(_, key)| self.writer.get(key));
        let is_releasable =
            |record: &Record| forced.is_some() || self.places.may_be_released(record);
        let Some(record) = record.filter(is_releasable) else {
            return Reply::Left(false);
        };
        if let Some(force) = forced {
            let info = self.places.by_key.get(record.key());
            let request = self.places.share(record.key());
            let request = request.filter(|_| self.version.number >= FORCED_REQUESTS_SINCE);
            let forced = ForcedRelease {
                name: name.clone(),
                token: *token,
                owner: info.map(|info| info.names.owner.clone()).unwrap_or_default(),
                client: info.map(|info| info.names.client.clone()).unwrap_or_default(),
                by: force.by.clone(),
                reason: force.reason.clone(),
                at: self.now,
                releaser,
                request: request.map(|(lease, share)| (lease, share.id)),
                label: info.map(|info| info.label().to_owned()).unwrap_or_default(),
            };
            self.places.record_release(forced, *self.version, self.writer.batch());
        }
        self.report_release(&record);
        self.delete_place(record, removal);
        Reply::Left(true)
    }

    /// Deletes the key of a place, and revokes the lease if it was created for the place. If another key is
    /// attached to that lease, the lease is kept: the client may have taken a second lock with it, and the
    /// caller may have no right to release that.
    pub fn delete_place(&mut self, record: Record, removal: Removal<'_>) {
        let info = self.places.by_key.get(record.key());
        let owns_lease =
            info.is_some_and(PackedPlace::owns_lease) && self.places.is_attached(&record);
        let mut is_only_key = self.leases.keys(record.lease()).nth(1).is_none();
        if mutant::is("release-ends-other-locks") {
            is_only_key = true;
        }
        if owns_lease && is_only_key {
            self.end_leases([record.lease()], removal);
        } else {
            self.delete(record, removal);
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
