//! The machine's state: how it is loaded after a restart, and how other code reads it.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use bytes::Bytes;
use serde::{Deserialize, Serialize};

use super::alarm::Alarms;
use super::locks::{Cell, LockHistory, PlaceInfo, Places, QueueLoader, Queues, Sessions};
use super::notes::Notes;
use super::receipts::Receipts;
use super::reserve::Reserve;
use super::schema::Subject;
use super::tables::Layout;
use super::{Auth, ClusterVersion, Digest, Fault, Image, LeaseTable, codec, schema};
#[cfg(test)]
use holdfast_base::types::Revision;
use holdfast_base::types::{MemberId, Timestamp};
use holdfast_mvcc::{
    CurrentKeys, Hasher, History, NEVER_COMPACTED, Record, Scrubber, Space, Store, Turnover, stored,
};
use holdfast_sled_store::{Batch, Engine, try_scan};

/// The position of an entry in the log.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub struct Position {
    pub term: u64,
    pub index: u64,
}

/// The replicated state machine.
pub struct Machine {
    pub(super) history: Arc<History>,
    /// The handle of readers, which always refers to `history`.
    store: Store,
    pub(super) keys: CurrentKeys,
    pub(super) leases: LeaseTable,
    pub(super) queues: Queues,
    pub(super) places: Places,
    pub(super) sessions: Sessions,
    pub(super) receipts: Receipts,
    pub(super) members: BTreeMap<MemberId, PublishedMember>,
    /// The removed members.
    pub(super) retired: BTreeSet<MemberId>,
    pub(super) notes: Notes,
    pub(super) alarms: Alarms,
    pub(super) reserve: Reserve,
    pub(super) auth: Arc<Auth>,
    pub(super) space: Space,
    /// The time of the newest entry.
    pub(super) now: Timestamp,
    /// `None` while it cannot be compared with that of other members.
    pub(super) digest: Option<Digest>,
    pub(super) version: ClusterVersion,
    scrubber: Scrubber,
    /// The meta record as of the last batch that was passed to the engine.
    stored_meta: Option<Meta>,
}

/// How clients reach a member, as that member has published it.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct PublishedMember {
    pub name: String,
    pub client_urls: Vec<String>,
}

/// The metadata that changes with nearly every entry.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct Meta {
    pub revision: i64,
    pub compacted: i64,
    pub now: Timestamp,
    pub digest: Option<Digest>,
    pub version: ClusterVersion,
}

impl Machine {
    /// The state before the first entry: revision 1, without keys.
    pub fn new() -> Machine {
        let (compacted, now) = (NEVER_COMPACTED, Timestamp(0));
        let (digest, version) = (Some(Digest::INITIAL), ClusterVersion::FIRST);
        let meta = Meta { revision: 1, compacted, now, digest, version };
        Machine::empty(meta, None)
    }

    /// Loads the state that an engine has stored, or a new state from an empty engine.
    ///
    /// # Errors
    ///
    /// Pairs that cannot be read, that contradict each other, that differ from the stored ones, or that a later release
    /// has added; and errors of the engine.
    pub fn load(engine: &dyn Engine) -> Result<Machine, Fault> {
        let loaded = Machine::load_unverified(engine);
        // This goes first, because a contradiction is only a symptom of such damage.
        if !matches!(loaded, Err(Fault::Storage(_) | Fault::LaterVersion(_))) {
            engine.verify()?;
        }
        loaded
    }

    fn load_unverified(engine: &dyn Engine) -> Result<Machine, Fault> {
        let Some(meta) = engine.get(&schema::META_KEY)? else {
            check_no_unknown_tables(engine)?;
            let is_table = |subject: Option<Subject>| subject.is_some_and(|it| it != Subject::Raft);
            check_no_pairs(engine, is_table, "the store has no revision")?;
            return Ok(Machine::new());
        };
        // Decode this first: if a later release wrote the state, this error names the release to start.
        let meta = codec::decode_meta(&meta)?;
        check_no_unknown_tables(engine)?;
        let mut machine = Machine::empty(meta, Some(meta));
        machine.places.has_registrations = Places::uses_registrations(meta.version);
        try_scan::<Fault>(engine, schema::LEASE_PREFIX, |key, value| {
            let (id, lease) = codec::decode_lease(key, value)?;
            machine.leases.insert(id, lease);
            Ok(())
        })?;
        try_scan::<Fault>(engine, schema::MEMBER_PREFIX, |key, value| {
            let id = schema::member_id(key).ok_or_else(|| codec::bad_key("member", key))?;
            let member = codec::decode_member(value)?;
            machine.members.insert(id, member);
            Ok(())
        })?;
        try_scan::<Fault>(engine, schema::RETIRED_PREFIX, |key, _| {
            let id = schema::retired_id(key).ok_or_else(|| codec::bad_key("retired", key))?;
            machine.retired.insert(id);
            Ok(())
        })?;
        try_scan::<Fault>(engine, schema::SESSION_PREFIX, |key, value| {
            let lease = schema::session_lease(key).ok_or_else(|| codec::bad_key("session", key))?;
            if !machine.leases.contains(lease) {
                return Err(Fault::corrupt(format!("session {lease}"), "its lease is missing"));
            }
            machine.sessions.by_lease.insert(lease, codec::decode_session(value)?);
            Ok(())
        })?;
        try_scan::<Fault>(engine, schema::RECEIPT_PREFIX, |key, value| {
            let lease = machine.receipts.load(key, value)?;
            if !machine.leases.contains(lease) {
                return Err(Fault::corrupt(
                    format!("a receipt of {lease}"),
                    "its lease is missing",
                ));
            }
            Ok(())
        })?;
        try_scan::<Fault>(engine, schema::CLAIMS_PREFIX, |key, value| {
            let claims = codec::decode_claims(value)?;
            machine.places.claims.insert(Bytes::copy_from_slice(&key[1..]), claims);
            Ok(())
        })?;
        try_scan::<Fault>(engine, schema::FORCED_PREFIX, |key, value| {
            let number =
                schema::forced_number(key).ok_or_else(|| codec::bad_key("forced release", key))?;
            machine.places.forced.push_back((number, codec::decode_forced(value)?));
            Ok(())
        })?;
        let mut past = Vec::new();
        try_scan::<Fault>(engine, schema::PAST_PREFIX, |key, value| {
            past.push((key.to_vec(), value.to_vec()));
            Ok(())
        })?;
        machine.places.history = LockHistory::load(&past)?;
        try_scan::<Fault>(engine, schema::ALARM_PREFIX, |key, value| {
            let alarm = schema::alarm(key).ok_or_else(|| codec::bad_key("alarm", key))?;
            machine.alarms.load(alarm, value);
            Ok(())
        })?;
        try_scan::<Fault>(engine, schema::RESERVE_PREFIX, |key, value| {
            machine.reserve.load(key, value)
        })?;
        if let Some(notes) = engine.get(&schema::NOTES_KEY)? {
            machine.notes = codec::decode_value("the notes", &notes)?;
        }
        if let Some(ttls) = engine.get(&schema::LONGEST_TTLS_KEY)? {
            machine.places.longest_ttls = codec::decode_value("the longest TTLs", &ttls)?;
        }
        let mut tables = Auth::default();
        if let Some(auth_meta) = engine.get(&schema::AUTH_KEY)? {
            tables.load_meta(&auth_meta)?;
        }
        try_scan::<Fault>(engine, schema::USER_PREFIX, |key, value| tables.load_user(key, value))?;
        try_scan::<Fault>(engine, schema::ROLE_PREFIX, |key, value| tables.load_role(key, value))?;
        machine.auth = Arc::new(tables);
        let mut loader = machine.history.loader(&mut machine.space);
        try_scan::<Fault>(engine, schema::RECORD_PREFIX, |key, value| {
            let revision =
                stored::record_revision(key).ok_or_else(|| codec::bad_key("record", key))?;
            if revision.main > meta.revision {
                let reason = format!("the store is at revision {}", meta.revision);
                return Err(Fault::corrupt(format!("{}.{}", revision.main, revision.sub), reason));
            }
            loader.insert(codec::decode_record(revision, value)?);
            Ok(())
        })?;
        // There are no registered places yet, so this finds those of cluster version 0.
        let places = &machine.places;
        let is_leased_or_queued = |it: &Record| !it.lease().is_none() || places.is_place(it.key());
        let (keys, pairs) = loader.finish(is_leased_or_queued);
        machine.keys = keys;
        machine.places.expect(&pairs);
        try_scan::<Fault>(engine, schema::PLACE_PREFIX, |key, value| {
            machine.load_place(&key[1..], codec::decode_place(value)?, None)
        })?;
        try_scan::<Fault>(engine, schema::CELL_PREFIX, |key, value| {
            let cell = schema::cell(key).ok_or_else(|| codec::bad_key("cell", key))?;
            let (key, info) = codec::decode_cell(value)?;
            machine.load_place(key, info, Some(cell))
        })?;
        machine.derive_tables(&pairs)?;
        Ok(machine)
    }

    fn empty(meta: Meta, stored_meta: Option<Meta>) -> Machine {
        let history = Arc::new(History::new(meta.revision, meta.compacted));
        Machine {
            store: Store::new(history.clone()),
            history,
            keys: CurrentKeys::default(),
            leases: LeaseTable::default(),
            queues: Queues::default(),
            places: Places::default(),
            sessions: Sessions::default(),
            receipts: Receipts::default(),
            members: BTreeMap::new(),
            retired: BTreeSet::new(),
            notes: Notes::default(),
            alarms: Alarms::default(),
            reserve: Reserve::default(),
            auth: Arc::default(),
            space: Space::default(),
            now: meta.now,
            digest: meta.digest,
            version: meta.version,
            scrubber: Scrubber::default(),
            stored_meta,
        }
    }

    /// Loads a place after the keys.
    fn load_place(&mut self, key: &[u8], info: PlaceInfo, cell: Option<Cell>) -> Result<(), Fault> {
        let shared = self.keys.shared(key).ok_or_else(|| missing_key(key))?;
        let count = self.places.by_key.len();
        self.places.load(shared.to_bytes(), info, cell);
        if self.places.by_key.len() == count {
            let what = format!("place {}", key.escape_ascii());
            return Err(Fault::corrupt(what, "it is stored twice"));
        }
        Ok(())
    }

    /// Derives lease attachments and queues from `pairs`, which are all pairs with a lease and the places of cluster
    /// version 0, and publishes the existing keys to readers.
    fn derive_tables(&mut self, pairs: &[Record]) -> Result<(), Fault> {
        let mut queues = QueueLoader::new(self);
        for record in pairs {
            let (key, lease) = (queues.add(self, record), record.lease());
            if !lease.is_none() && !self.leases.attach(lease, key) {
                let what = format!("key {}", record.key().escape_ascii());
                return Err(Fault::corrupt(what, format!("its lease {lease} is missing")));
            }
        }
        queues.finish(self);
        self.history.publish_keys(self.history.published(), self.keys.counted().clone());
        let mut claimed = self.places.claims.sorted().into_iter().map(|(key, _)| key);
        claimed.find(|key| self.keys.get(key).is_none()).map_or(Ok(()), |key| Err(missing_key(key)))
    }

    /// A handle for readers on other threads.
    pub fn store(&self) -> Store {
        self.store.clone()
    }

    /// Continues with the state of `other`, which was loaded from a snapshot. Handles on this machine's
    /// store read the new state from now on. Returns the former state, which may take long to drop.
    pub fn exchange(&mut self, other: Machine) -> Machine {
        let store = self.store.clone();
        store.replace(other.history.clone());
        std::mem::replace(self, Machine { store, ..other })
    }

    /// The number of existing keys.
    pub fn live_keys(&self) -> usize {
        self.keys.len()
    }

    pub fn leases(&self) -> &LeaseTable {
        &self.leases
    }

    /// Cluster time: the time of the newest entry.
    pub fn now(&self) -> Timestamp {
        self.now
    }

    /// The digest of all applied entries, for comparison with other members; `None` in a state written by a
    /// release without digests.
    pub fn digest(&self) -> Option<Digest> {
        self.digest
    }

    /// The cluster version, which all members support.
    pub fn version(&self) -> ClusterVersion {
        self.version
    }

    /// The first key that has its turn in the queue `name`: the lock's first holder.
    pub fn queue_head(&self, name: &[u8]) -> Option<Record> {
        let (_, key) = self.holders(name).turns().next()?;
        self.keys.get(key)
    }

    /// Users and roles as of the newest entry.
    pub fn auth(&self) -> &Arc<Auth> {
        &self.auth
    }

    pub fn published_members(&self) -> &BTreeMap<MemberId, PublishedMember> {
        &self.members
    }

    /// The removed members. Their ids are never used again.
    pub fn retired_members(&self) -> &BTreeSet<MemberId> {
        &self.retired
    }

    /// Marks members as removed, after a committed change of membership. The changes to store are added to
    /// `batch`, in order with those of [`Machine::apply`].
    pub fn retire(&mut self, ids: impl IntoIterator<Item = MemberId>, batch: &mut Batch) {
        for id in ids {
            self.retired.insert(id);
            // Only the key matters.
            batch.put(schema::retired_key(id), [1]);
            if self.members.remove(&id).is_some() {
                batch.remove(schema::member_key(id));
            }
        }
        self.finish_batch(batch);
    }

    /// The whole state as pairs for another engine. While the image exists, no records are removed
    /// physically.
    pub fn image(&self) -> Image {
        Image::new(&self.history, self.tables(Layout::Portable))
    }

    /// Removes garbage that compactions have left, by a scan of about `budget` records. The engine's keys
    /// to remove are added to `batch`. Readers do not notice. Returns whether more garbage may remain.
    /// Nothing is removed while an image exists, so a caller that repeats this should pause between calls.
    pub fn scrub(&mut self, budget: usize, batch: &mut Batch) -> bool {
        self.scrubber.run(&self.history, budget, batch)
    }

    /// Whether [`Machine::scrub`] would make progress now.
    pub fn can_scrub(&self) -> bool {
        self.scrubber.has_work(&self.history) && !self.history.is_pinned()
    }

    /// The size of the compacted records that [`Machine::scrub`] has yet to remove. They still take memory.
    pub fn pending_removal_bytes(&self) -> u64 {
        self.scrubber.pending_bytes(&self.history, &self.space)
    }

    pub fn turnover(&self) -> Turnover {
        self.scrubber.turnover(&self.space)
    }

    /// Whether an image or a reader prevents physical removal.
    pub fn is_history_pinned(&self) -> bool {
        self.history.is_pinned()
    }

    /// How many images and readers prevent physical removal.
    pub fn history_pins(&self) -> usize {
        self.history.pins()
    }

    /// A hash of the complete logical state. It is equal on members that have applied the same entries,
    /// independent of restarts and of garbage that is not removed yet. It does not include the digest,
    /// which also changes with entries that do not change the state.
    pub fn hash(&self) -> u64 {
        let mut hasher = Hasher::default();
        let meta = self.meta();
        hasher.number(meta.revision as u64);
        hasher.number(meta.compacted as u64);
        hasher.number(meta.now.0);
        // Version 0 is left out, because earlier releases hash nothing here.
        if meta.version > ClusterVersion::FIRST {
            hasher.number(u64::from(meta.version.number));
        }
        for (id, lease) in self.leases.iter() {
            hasher.number(id.0 as u64);
            hasher.number(lease.ttl_seconds as u64);
            hasher.number(lease.deadline.0);
            hasher.number(lease.renewed_at_index);
            hasher.number(lease.keys.len() as u64);
            lease.keys.iter().for_each(|key| hasher.bytes(key));
            if let Some(user) = self.leases.terms().get(&id).and_then(|it| it.user.as_ref()) {
                hasher.bytes(user.as_bytes());
            }
        }
        for (id, member) in &self.members {
            hasher.number(id.0);
            hasher.bytes(member.name.as_bytes());
            hasher.number(member.client_urls.len() as u64);
            member.client_urls.iter().for_each(|url| hasher.bytes(url.as_bytes()));
        }
        for id in &self.retired {
            hasher.number(id.0);
        }
        for (key, place) in self.places.by_key.sorted() {
            hasher.bytes(key);
            hasher.bytes(&codec::encode_place(&place.info()));
        }
        for (lease, session) in self.sessions.by_lease.sorted() {
            hasher.number(lease.0 as u64);
            hasher.bytes(&codec::encode_session(session));
        }
        for ((lease, slot), receipt) in self.receipts.by_slot.sorted() {
            hasher.bytes(&schema::receipt_key(*lease, *slot));
            hasher.bytes(&receipt.stored);
        }
        for (key, claims) in self.places.claims.sorted() {
            hasher.bytes(key);
            hasher.bytes(&codec::encode_claims(claims));
        }
        for (number, forced) in &self.places.forced {
            hasher.number(*number);
            hasher.bytes(&codec::encode_forced(forced));
        }
        let notes = self.notes.pair().into_iter().chain(self.places.longest_ttls.pair());
        for (key, rows) in self.places.history.pairs(Layout::Portable).chain(notes) {
            hasher.bytes(&key);
            hasher.bytes(&rows);
        }
        for alarm in &self.alarms.raised {
            hasher.bytes(&[&schema::alarm_key(*alarm), self.alarms.value(*alarm)].concat());
        }
        for (key, value) in self.reserve.pairs().chain(self.auth.pairs()) {
            hasher.bytes(&key);
            hasher.bytes(&value);
        }
        hasher.history(&self.history, meta.revision, meta.compacted);
        hasher.finish()
    }

    /// For tests: removes a key without an entry, to simulate divergence.
    pub fn lose(&mut self, key: &[u8]) {
        assert!(self.keys.get(key).is_some(), "the key to remove exists");
        self.keys.remove(key);
    }

    /// What [`Machine::used_bytes`] must return, computed from all records.
    #[cfg(test)]
    pub fn recount_bytes(&self) -> u64 {
        let compacted = self.history.compacted();
        let last = Revision::last_of(self.history.published());
        let records = self.history.records(Revision::default(), last);
        let counted = records.filter(|record| self.history.survives(record, compacted));
        let history = counted.map(|record| holdfast_mvcc::record_bytes(&record)).sum::<u64>();
        history + self.rows_bytes()
    }

    pub(super) fn meta(&self) -> Meta {
        Meta {
            revision: self.history.published(),
            compacted: self.history.compacted(),
            now: self.now,
            digest: self.digest,
            version: self.version,
        }
    }

    /// Adds to `batch` what [`Machine::apply_unfinished`] has left out, unless the engine has it already.
    pub fn finish_batch(&mut self, batch: &mut Batch) {
        self.places.finish_batch(batch);
        let meta = self.meta();
        if self.stored_meta != Some(meta) {
            batch.put(schema::META_KEY, codec::encode_meta(&meta));
            self.stored_meta = Some(meta);
        }
    }
}

impl Default for Machine {
    fn default() -> Machine {
        Machine::new()
    }
}

fn missing_key(place: &[u8]) -> Fault {
    Fault::corrupt(format!("place {}", place.escape_ascii()), "the key is missing")
}

/// Refuses a state with pairs of unknown kinds. Ignoring them would silently drop part of the stored state.
fn check_no_unknown_tables(engine: &dyn Engine) -> Result<(), Fault> {
    let reason = "a later release of Holdfast has written it: start that one";
    check_no_pairs(engine, |subject| subject.is_none(), reason)
}

fn check_no_pairs(
    engine: &dyn Engine,
    is_refused: fn(Option<Subject>) -> bool,
    reason: &str,
) -> Result<(), Fault> {
    for kind in (0..=u8::MAX).filter(|kind| is_refused(schema::subject(&[*kind]))) {
        try_scan::<Fault>(engine, kind, |key, _| {
            Err(Fault::corrupt(format!("pair at {}", key.escape_ascii()), reason))
        })?;
    }
    Ok(())
}
