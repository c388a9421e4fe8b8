//! What each command does when its entry is applied.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use bytes::Bytes;

use super::alarm::Alarms;
use super::auth::Auth;
use super::lease::{self, LeaseTerms, OWNERS_SINCE};
use super::locks::{
    JoiningClient, LASTING_SESSIONS_SINCE, Name, Place, Places, Queues, Removal, Sessions,
    names_request, queue_name,
};
use super::notes::Notes;
use super::receipts::Receipts;
use super::reserve::Reserve;
use super::state::PublishedMember;
use super::{
    ClusterVersion, Command, CommandEntry, Digest, Effect, ExpiredLease, Fault, Fence, KvWrite,
    LeaseTable, Machine, Outcome, Position, Rejection, Reply, Write, codec, digest, incarnation,
    schema, txn,
};
use holdfast_base::mutant;
use holdfast_base::types::{KeyRange, LeaseId, MemberId, Timestamp};
use holdfast_mvcc::txn::{BranchPath, range};
use holdfast_mvcc::{
    DeleteRange, DeleteReply, Event, FormerRole, Put, PutReply, Record, Txn, TxnOp, TxnOpReply,
    TxnReply, Writer, txn_limit,
};
use holdfast_sled_store::{Batch, FlatBatch};

/// A delete finds this many keys at a time. It needs no list of all, and deletes each while it is in the processor's cache.
const DELETE_PAGE_KEYS: usize = 256;

impl Machine {
    /// Applies the entry at `position`. Entries must be applied in the order of the log, each once. The
    /// changes to store are added to `batch`, after those of earlier entries. When this returns, readers
    /// see the new revision.
    ///
    /// # Errors
    ///
    /// [`Fault::LaterVersion`] for an entry that raises the cluster version beyond what this release
    /// supports. After a fault the machine must not be used further.
    pub fn apply(
        &mut self,
        position: Position,
        entry: &CommandEntry,
        batch: &mut Batch,
    ) -> Result<Outcome, Fault> {
        let mut changes = FlatBatch::default();
        let outcome = self.apply_unfinished(position, entry, &mut changes)?;
        batch.extend(&changes)?;
        self.finish_batch(batch);
        Ok(outcome)
    }

    /// As [`Machine::apply`], but leaves out the changes that the next entries would replace. `batch` must not be stored
    /// before [`Machine::finish_batch`].
    pub(crate) fn apply_unfinished(
        &mut self,
        position: Position,
        entry: &CommandEntry,
        batch: &mut FlatBatch,
    ) -> Result<Outcome, Fault> {
        if let Command::RaiseVersion(version) = &entry.command {
            version.check()?;
        }
        self.now = self.now.max(entry.at);
        self.places.begin_entry();
        let (uses_reserve, rejection) = match self.check_alarms(entry) {
            Ok(uses_reserve) => (uses_reserve, None),
            Err(rejection) => (false, Some(rejection)),
        };
        let mut edit = Edit {
            writer: Writer::new(&self.history, &mut self.keys, &mut self.space, batch),
            leases: &mut self.leases,
            queues: &mut self.queues,
            places: &mut self.places,
            sessions: &mut self.sessions,
            receipts: &mut self.receipts,
            members: &mut self.members,
            retired: &self.retired,
            notes: &mut self.notes,
            alarms: &mut self.alarms,
            reserve: &mut self.reserve,
            uses_reserve,
            auth: &mut self.auth,
            version: &mut self.version,
            user: entry.user(),
            is_by_server: matches!(entry.principal, Some(super::Principal::Server)),
            now: self.now,
            index: position.index,
            effects: Vec::new(),
            removed_places: Vec::new(),
            previous_heads: BTreeMap::new(),
        };
        let reply = match rejection.or_else(|| edit.auth_refusal(entry)) {
            Some(rejection) => Err(rejection),
            None => edit.run(entry),
        };
        let (revision, events, effects) = edit.finish();
        let outcome = Outcome { revision, reply, events, effects };
        self.digest = if digest::restarts_after(entry) {
            Some(Digest { since: position.index, ..Digest::INITIAL })
        } else {
            let compacted = self.history.compacted();
            self.digest.map(|digest| digest.with_outcome(position, self.now, compacted, &outcome))
        };
        Ok(outcome)
    }
}

/// Mutable access to the machine while one entry is applied. All changes of an entry share one main revision.
/// If the entry ends several leases, their keys are deleted together, in key order.
pub(super) struct Edit<'m> {
    pub(super) writer: Writer<'m>,
    pub(super) leases: &'m mut LeaseTable,
    pub(super) queues: &'m mut Queues,
    pub(super) places: &'m mut Places,
    pub(super) sessions: &'m mut Sessions,
    pub(super) receipts: &'m mut Receipts,
    members: &'m mut BTreeMap<MemberId, PublishedMember>,
    retired: &'m BTreeSet<MemberId>,
    pub(super) notes: &'m mut Notes,
    pub(super) alarms: &'m mut Alarms,
    pub(super) reserve: &'m mut Reserve,
    /// Whether the store is full, and the entry is charged to the reserve.
    pub(super) uses_reserve: bool,
    pub(super) auth: &'m mut Arc<Auth>,
    pub(super) version: &'m mut ClusterVersion,
    /// The authenticated user who proposed the entry; empty without one.
    pub(super) user: &'m str,
    /// Whether a member proposed the entry on its own, although a client could have.
    pub(super) is_by_server: bool,
    pub(super) now: Timestamp,
    index: u64,
    pub(super) effects: Vec<Effect>,
    /// The places that the entry has removed from their queues: create revision and key.
    pub(super) removed_places: Vec<(i64, Bytes)>,
    /// The previous head of each queue in which a waiter may get its turn.
    pub(super) previous_heads: BTreeMap<Name, Place>,
}

impl Edit<'_> {
    fn run(&mut self, entry: &CommandEntry) -> Result<Reply, Rejection> {
        let removal = Removal::of(entry);
        match &entry.command {
            Command::Write(write) => match &write.number {
                Some(number) => self.run_numbered(number, write, removal),
                None => self.run_write(write, removal),
            },
            Command::Compact { revision } => self.compact(*revision),
            Command::LeaseGrant { id, ttl_seconds, .. } => self.grant(*id, *ttl_seconds),
            Command::LeaseRevoke { id, .. } => self.revoke(*id, removal),
            Command::LeaseRenew { ids } => {
                Ok(Reply::LeaseRenewed(ids.iter().map(|id| self.renew(*id)).collect()))
            }
            // The term needs no check: cluster time is replicated, so a deadline that has passed has passed
            // for every leader, and a renewal by another leader changes `renewed_at_index`.
            Command::LeaseExpire { term: _, leases } => Ok(self.expire(leases, removal)),
            Command::Join(join) => self.join(join),
            Command::Withdraw { key, create_revision, claim } => {
                Ok(self.withdraw(key, *create_revision, claim, removal))
            }
            Command::Unlock { key, .. } => Ok(self.unlock(key, removal)),
            Command::Leave { key, create_revision, .. } => {
                Ok(self.leave(key, *create_revision, removal))
            }
            Command::Release(release) => Ok(self.release(release, removal)),
            Command::ReleaseHold(release) => Ok(self.release_hold(release, removal)),
            Command::Proclaim(proclaim) => self.proclaim(proclaim),
            Command::RequestRelease(request) => Ok(self.request_release(request)),
            Command::AckReleaseRequest { key, create_revision } => {
                Ok(self.ack_release_request(key, *create_revision))
            }
            Command::ReportLosses(holds) => Ok(self.report_losses(holds)),
            Command::Session(command) => {
                self.check_session_user(entry, command)?;
                self.session(command, removal)
            }
            Command::ExpireRequests(requests) => Ok(self.expire_requests(requests, removal)),
            // The entry was proposed before the member was removed.
            Command::PublishMember { id, .. } if self.retired.contains(id) => Ok(Reply::Done),
            Command::PublishMember { id, name, client_urls } => {
                if *id == incarnation::RESERVED_MEMBER && !self.members.contains_key(id) {
                    self.skip_revisions(name, client_urls);
                }
                let member =
                    PublishedMember { name: name.clone(), client_urls: client_urls.clone() };
                let stored = codec::encode_member(&member);
                self.writer.batch().put(schema::member_key(*id), stored);
                self.members.insert(*id, member);
                Ok(Reply::Done)
            }
            Command::Note(note) => Ok(self.note(note)),
            Command::Tick => Ok(Reply::Done),
            Command::DropTombstones => {
                self.writer.drop_tombstones();
                Ok(Reply::Done)
            }
            Command::RaiseVersion(version) => {
                *self.version = (*self.version).max(*version);
                if Places::uses_registrations(*self.version) && !self.places.has_registrations {
                    self.register_existing_places(removal);
                }
                Ok(Reply::Done)
            }
            Command::Alarm(action) => self.alarm(*action),
            Command::Auth(change) => self.change_auth(change),
        }
    }

    fn auth_refusal(&self, entry: &CommandEntry) -> Option<Rejection> {
        let is_anothers =
            |lease| self.is_idle_session_of_another(lease) || self.is_writer_of_another(lease);
        self.auth.refusal(entry, self.leases, &is_anothers)
    }

    fn compact(&mut self, revision: i64) -> Result<Reply, Rejection> {
        self.writer.compact(revision)?;
        self.reserve.refund_history(revision, self.writer.batch());
        Ok(Reply::Compacted)
    }

    fn check_fences(&self, fences: &[Fence], may_share: bool) -> Result<(), Rejection> {
        if mutant::is("fence-unchecked") {
            return Ok(());
        }
        let stale = fences.iter().find(|fence| !self.holds_lock(fence, may_share));
        stale.map_or(Ok(()), |stale| Err(Rejection::StaleFence { token: stale.token }))
    }

    /// The fences are checked against the state before the write.
    pub(super) fn run_write(
        &mut self,
        write: &Write,
        removal: Removal<'_>,
    ) -> Result<Reply, Rejection> {
        self.check_fences(&write.shared_fences, true)?;
        self.check_fences(&write.fences, false)?;
        match &write.op {
            KvWrite::Put(put) => {
                txn::check_lease(self.leases, put)?;
                txn::check_key_exists(self.writer.snapshot(), put)?;
                Ok(Reply::Put(self.put(put, &write.client)))
            }
            KvWrite::DeleteRange(delete) => {
                Ok(Reply::DeleteRange(self.delete_range(delete, removal)))
            }
            KvWrite::Txn(txn) => self.txn(txn, &write.client, removal),
            KvWrite::DeleteData(delete) => self.delete_data(delete, removal),
        }
    }

    fn delete_data(
        &mut self,
        delete: &DeleteRange,
        removal: Removal<'_>,
    ) -> Result<Reply, Rejection> {
        // What the key of a job's record contains. It is a rule of `apply`, so it never changes.
        const RECORD: &[u8] = b".once/";
        let mut is_data = true;
        self.writer.snapshot().scan(&delete.range, |record| {
            let key = record.key();
            is_data = !self.places.is_place(key)
                && super::rw_mutex_of(key, record.lease()).is_none()
                && !key.windows(RECORD.len()).any(|it| it == RECORD);
            is_data
        });
        if !is_data {
            return Err(Rejection::NotOnlyData);
        }
        Ok(Reply::DeleteRange(self.delete_range(delete, removal)))
    }

    fn put(&mut self, put: &Put, client: &str) -> PutReply {
        let prev = self.writer.get(&put.key);
        // Only a transaction that deletes a key and then puts it with `ignore_value` or `ignore_lease`
        // could get here without a pair. Such transactions are refused before they are proposed.
        let value = match (&put.value, &prev) {
            (Some(value), _) => &value[..],
            (None, Some(prev)) => prev.value(),
            (None, None) => &[][..],
        };
        let lease = match (put.lease, &prev) {
            (Some(lease), _) => lease,
            (None, Some(prev)) => prev.lease(),
            (None, None) => LeaseId::NONE,
        };
        let reply = PutReply { prev: if put.prev_kv { prev.clone() } else { None } };
        let client = JoiningClient { address: client, ..JoiningClient::default() };
        self.write(&put.key, value, lease, prev.clone(), client);
        reply
    }

    fn delete_range(&mut self, delete: &DeleteRange, removal: Removal<'_>) -> DeleteReply {
        let mut reply = DeleteReply { deleted: 0, prev: Vec::new() };
        let (mut page, mut rest) = (Vec::new(), None);
        loop {
            let range = rest.as_ref().unwrap_or(&delete.range);
            self.writer.snapshot().scan(range, |record| {
                page.push(record.clone());
                page.len() <= DELETE_PAGE_KEYS
            });
            let next = if page.len() > DELETE_PAGE_KEYS { page.pop() } else { None };
            self.writer.reserve(if next.is_some() { self.writer.count(range) } else { page.len() });
            reply.deleted += page.len() as i64;
            if delete.prev_kv {
                reply.prev.extend_from_slice(&page);
            }
            page.drain(..).for_each(|record| self.delete(record, removal));
            let Some(next) = next else { return reply };
            let (start, _) = next.shared();
            rest = Some(match &delete.range {
                KeyRange::Span { end, .. } => KeyRange::Span { start, end: end.clone() },
                KeyRange::From(_) => KeyRange::From(start),
                KeyRange::One(_) => unreachable!("one key fills no page"),
            });
        }
    }

    fn txn(&mut self, txn: &Txn, client: &str, removal: Removal<'_>) -> Result<Reply, Rejection> {
        let before = self.writer.snapshot();
        if self.version.number >= txn::LIMIT_SINCE && txn_limit::steps(before, txn).is_none() {
            return Ok(Reply::Busy);
        }
        let path = BranchPath::choose(before, txn);
        txn::check(&path, before, self.leases, txn)?;
        Ok(Reply::Txn(self.run_branch(txn, &path, client, removal)))
    }

    fn run_branch(
        &mut self,
        txn: &Txn,
        path: &BranchPath,
        client: &str,
        removal: Removal<'_>,
    ) -> TxnReply {
        let mut nested = path.nested.iter();
        let mut responses = Vec::with_capacity(path.branch(txn).len());
        for op in path.branch(txn) {
            responses.push(match op {
                TxnOp::Range(query) => range(self.writer.snapshot(), query),
                TxnOp::Put(put) => {
                    let reply = self.put(put, client);
                    TxnOpReply::Put { revision: self.writer.revision(), reply }
                }
                TxnOp::DeleteRange(delete) => {
                    let reply = self.delete_range(delete, removal);
                    TxnOpReply::DeleteRange { revision: self.writer.revision(), reply }
                }
                TxnOp::Txn(txn) => {
                    let path = nested.next().expect("each nested transaction has a path");
                    TxnOpReply::Txn(self.run_branch(txn, path, client, removal))
                }
            });
        }
        TxnReply { succeeded: path.succeeded, responses }
    }

    pub(super) fn grant(&mut self, id: LeaseId, ttl_seconds: i64) -> Result<Reply, Rejection> {
        // Zero is not a valid id. It is never proposed, and is refused like an id in use.
        if id.is_none() || self.leases.contains(id) {
            return Err(Rejection::LeaseExists(id));
        }
        let has_user = self.version.number >= OWNERS_SINCE && !self.user.is_empty();
        let lease = LeaseTerms {
            ttl_seconds,
            deadline: lease::deadline(self.now, ttl_seconds),
            renewed_at_index: self.index,
            user: has_user.then(|| Arc::new(self.user.to_owned())),
        };
        store_lease(&mut self.effects, self.writer.batch(), id, &lease);
        self.leases.insert(id, lease);
        self.charge_row();
        Ok(Reply::LeaseGranted { id, ttl_seconds })
    }

    fn revoke(&mut self, id: LeaseId, removal: Removal<'_>) -> Result<Reply, Rejection> {
        if !self.leases.contains(id) {
            return Err(Rejection::LeaseNotFound(id));
        }
        self.end_leases([id], removal);
        Ok(Reply::LeaseRevoked)
    }

    /// Returns the granted TTL; `None` if the lease does not exist.
    pub(super) fn renew(&mut self, id: LeaseId) -> Option<i64> {
        let lease = self.leases.renew(id, self.now, self.index)?;
        store_lease(&mut self.effects, self.writer.batch(), id, lease);
        Some(lease.ttl_seconds)
    }

    fn expire(&mut self, expired: &[ExpiredLease], removal: Removal<'_>) -> Reply {
        let due = expired.iter().filter(|lease| self.leases.is_expired(lease, self.now));
        let due: Vec<LeaseId> = due.map(|lease| lease.id).collect();
        Reply::LeaseExpired(self.end_leases(due, removal))
    }

    /// Ends the leases and deletes their keys, ignoring unknown ids. Returns how many ended; duplicates count
    /// once.
    pub(super) fn end_leases(
        &mut self,
        ids: impl IntoIterator<Item = LeaseId>,
        removal: Removal<'_>,
    ) -> usize {
        let mut keys = Vec::new();
        let mut ended = 0;
        for id in ids {
            let Some(terms) = self.leases.terms().get(&id) else { continue };
            self.reserve.refund_row(terms.user(), self.writer.batch());
            let lease = self.leases.remove(id).expect("it has terms");
            self.writer.batch().remove(schema::lease_key(id));
            self.effects.push(Effect::LeaseEnded { id });
            self.end_session(id);
            self.end_receipts(id);
            keys.extend(self.end_detached_places(id, removal));
            keys.extend(lease.keys);
            ended += 1;
        }
        keys.sort_unstable();
        // A detached key may end both with its session and with its present lease.
        keys.dedup();
        self.writer.reserve(keys.len());
        for key in &keys {
            let record = self.writer.get(key).expect("an attached key exists");
            self.delete(record, removal);
        }
        ended
    }

    /// Writes a pair, and updates lease attachments and queues. The lease must exist. `client` is stored if the
    /// write creates a place.
    pub(super) fn write(
        &mut self,
        key: &[u8],
        value: &[u8],
        lease: LeaseId,
        prev: Option<Record>,
        client: JoiningClient<'_>,
    ) -> Record {
        let attached_to = prev.as_ref().map_or(LeaseId::NONE, |prev| prev.lease());
        let created = prev.is_none();
        let replaced = prev.as_ref().filter(|_| self.uses_reserve).cloned();
        let record = self.writer.put(key, value, lease, prev);
        self.charge_place(&record, replaced.as_ref());
        // The lease and the place share this.
        let mut shared_key = None;
        if attached_to != lease {
            self.leases.detach(attached_to, key);
            if mutant::is("lease-keeps-moved-key") {
                self.leases.attach(attached_to, key.to_vec().into());
            }
            if !lease.is_none() {
                let key = shared_key.insert(self.writer.shared(key).to_bytes());
                let exists = self.leases.attach(lease, key.clone());
                assert!(exists, "lease {lease} was checked before");
            }
        }
        if created {
            self.join_queue(&record, shared_key, client);
        } else if attached_to != lease && self.places.is_place(key) {
            self.places.lease_changed(key, lease);
            self.note_ttl(queue_name(key).unwrap_or_default(), lease);
            // The client may have lost the lock that it holds by this key.
            self.effects.push(Effect::PlaceChanged { key: Bytes::copy_from_slice(key) });
            self.report_request(key);
        }
        record
    }

    /// Deletes an existing pair, and updates lease attachments and queues.
    pub(super) fn delete(&mut self, record: Record, removal: Removal<'_>) {
        self.leases.detach(record.lease(), record.key());
        let role = match self.remove_from_queue(&record, removal) {
            _ if self.version.number < LASTING_SESSIONS_SINCE => None,
            Some(share) => Some(FormerRole::Place { shared_since: share.shared_since }),
            None => names_request(record.key(), record.lease()).then_some(FormerRole::Data),
        };
        self.writer.delete(record, role);
    }

    /// Publishes the changes. The order of effects is: leases; keys that left their queues, in the order of
    /// the deletes; places that get their turn, by queue name.
    fn finish(mut self) -> (i64, Vec<Event>, Vec<Effect>) {
        loop {
            for (create_revision, key) in std::mem::take(&mut self.removed_places) {
                self.effects.push(Effect::QueueLeft { key, create_revision });
            }
            let Some((name, previous_head)) = self.previous_heads.pop_first() else { break };
            self.extend_turns(name.as_bytes(), &previous_head);
        }
        let (revision, events) = self.writer.publish();
        (revision, events, self.effects)
    }
}

/// Stores a lease that was granted or renewed, and adds the effect.
fn store_lease(effects: &mut Vec<Effect>, batch: &mut FlatBatch, id: LeaseId, lease: &LeaseTerms) {
    batch.put(schema::lease_key(id), codec::encode_lease(lease));
    let &LeaseTerms { deadline, renewed_at_index, .. } = lease;
    effects.push(Effect::LeaseHeld { id, deadline, renewed_at_index });
}
