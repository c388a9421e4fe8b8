//! The state of a cluster as a file that etcd, its tools and `holdfast restore` read.
//!
//! Keys, history, leases, users and roles are in etcd's buckets. Data that etcd has no counterpart
//! for, or that Holdfast stores more precisely, is in a bucket that etcd ignores:
//!
//! ```text
//! bucket "holdfast"   0 -> Header, in JSON
//!                     1 and up -> pairs of the state, all but the records, as in a block of `format.rs`
//! bucket "holdfast2"  empty; it exists if sessions have places, and outlasts the changes that etcd makes to the file
//! ```
//!
//! The work is divided into steps, so that a running member can yield between them. It takes two
//! passes, see [`Writer`].

use prost::Message;
use prost::encoding::{encode_varint, encoded_len_varint};
use sha2::{Digest, Sha256};

use super::super::bolt::{Plan, Writer};
use super::super::format::{HASH_BYTES, Header, encode_header, encode_pairs, payload_bytes};
use super::{
    AUTH, AUTH_ENABLED, AUTH_REVISION, CONF_STATE, CONSISTENT_INDEX, EMPTY_BUCKETS,
    FINISHED_COMPACTION, HOLDFAST, HOLDFAST_PLACES, KEYS, LEASES, META, ROLES,
    SCHEDULED_COMPACTION, StoredLease, StoredPermission, StoredRole, StoredUser, StoredUserOptions,
    TERM, USERS, revision_key,
};
use holdfast_base::types::{KeyRange, Revision};
use holdfast_mvcc::Record;
use holdfast_state_machine::{
    Fault, Image, Pair, Permission, PermissionKind, StateMeta, StatePart, is_place_of_session,
    schema,
};

/// Plans or writes the file of an image.
pub struct Encoder {
    writer: Writer,
    image: Image,
    header: Header,
    numbers: StateMeta,
    /// The users and roles among the pairs written so far.
    auth: Vec<Pair>,
    /// Whether those pairs have a place of a session.
    has_sessions: bool,
    next: Step,
    /// The revision of the last record written.
    last: Revision,
    /// The hash of the output so far.
    hash: Sha256,
}

/// The size of a file with this layout, including the trailing hash.
pub fn file_bytes(plan: Plan) -> u64 {
    plan.file_bytes() + HASH_BYTES as u64
}

enum Step {
    /// The bucket "holdfast": the index of the next pair, and the number of entries written.
    Internal {
        pair: usize,
        entries: u64,
    },
    /// The leases with ids of one sign, starting at the index `pair`.
    Leases {
        pair: usize,
        negative: bool,
    },
    Auth,
    Records,
    Done {
        is_written: bool,
    },
}

impl Encoder {
    /// Finds the layout of the file.
    ///
    /// # Errors
    ///
    /// [`Fault::Corrupt`] if the image lacks its metadata record, which the state machine always includes.
    pub fn plan(image: Image, header: Header) -> Result<Encoder, Fault> {
        Encoder::new(Writer::plan(), image, header)
    }

    /// Writes the file. `plan` was made from the same image and header.
    ///
    /// # Errors
    ///
    /// As [`Encoder::plan`].
    pub fn write(plan: Plan, image: Image, header: Header) -> Result<Encoder, Fault> {
        Encoder::new(Writer::write(plan), image, header)
    }

    fn new(writer: Writer, mut image: Image, header: Header) -> Result<Encoder, Fault> {
        image.convert_for_backup();
        let first = image.table_pairs().after(0).next().map(|pair| StatePart::decode(&pair));
        let Some(StatePart::Meta(numbers)) = first.transpose()? else {
            return Err(Fault::corrupt("the image", "it does not begin with its metadata record"));
        };
        let next = Step::Internal { pair: 0, entries: 0 };
        Ok(Encoder {
            writer,
            image,
            header,
            numbers,
            auth: Vec::new(),
            has_sessions: false,
            next,
            last: Revision::default(),
            hash: Sha256::new(),
        })
    }

    /// Runs one step. Returns the layout once the file is complete, and `None` before that.
    ///
    /// # Errors
    ///
    /// A pair of the image that cannot be read.
    pub fn advance(&mut self) -> Result<Option<Plan>, Fault> {
        self.next = match self.next {
            Step::Internal { pair, entries } => self.put_internal(pair, entries),
            Step::Leases { pair, negative } => self.put_leases(pair, negative)?,
            Step::Auth => {
                self.put_auth()?;
                self.put_meta();
                EMPTY_BUCKETS.iter().for_each(|name| self.writer.end_bucket(name));
                Step::Records
            }
            Step::Records => self.put_records(),
            Step::Done { .. } => {
                self.next = Step::Done { is_written: true };
                return Ok(Some(self.writer.finish()));
            }
        };
        Ok(None)
    }

    /// The bytes written since the last call. After the last step, they include the trailing hash.
    pub fn take(&mut self) -> Vec<u8> {
        let mut bytes = self.writer.take();
        self.hash.update(&bytes);
        if matches!(self.next, Step::Done { is_written: true }) {
            bytes.extend(self.hash.finalize_reset());
        }
        bytes
    }

    fn put(&mut self, key: &[u8], value: &[u8]) {
        self.writer.put(key, value.len(), |out| out.extend(value));
    }

    fn put_internal(&mut self, pair: usize, entries: u64) -> Step {
        if entries == 0 {
            let header = encode_header(&self.header);
            self.put(&0_u64.to_be_bytes(), &header);
            return Step::Internal { pair, entries: 1 };
        }
        let pairs = &self.image.table_pairs().chunk(pair);
        let is_auth = |(key, _): &&Pair| schema::subject(key) == Some(schema::Subject::Auth);
        self.auth.extend(pairs.iter().filter(is_auth).cloned());
        self.has_sessions |= pairs.iter().any(is_place_of_session);
        if pairs.is_empty() {
            self.writer.end_bucket(HOLDFAST);
            if self.has_sessions {
                self.writer.end_bucket(HOLDFAST_PLACES);
            }
            return Step::Leases { pair: 0, negative: false };
        }
        let key = entries.to_be_bytes();
        self.writer.put(&key, payload_bytes(pairs), |out| encode_pairs(pairs, out));
        Step::Internal { pair: pair + pairs.len(), entries: entries + 1 }
    }

    /// Writes the next batch of leases. etcd sorts lease ids as unsigned numbers, so negative ids come last.
    fn put_leases(&mut self, pair: usize, negative: bool) -> Result<Step, Fault> {
        // The leases follow the meta record.
        let mut leases = self.image.table_pairs().chunk(1 + pair);
        leases.retain(|(key, _)| key.first() == Some(&schema::LEASE_PREFIX));
        let end = pair + leases.len();
        if pair == end && !negative {
            return Ok(Step::Leases { pair: 0, negative: true });
        }
        if pair == end {
            self.writer.end_bucket(LEASES);
            return Ok(Step::Auth);
        }
        for pair in &leases {
            if let StatePart::Lease { id, ttl_seconds, .. } = StatePart::decode(pair)?
                && (id.0 < 0) == negative
            {
                // Store the remaining time only in the bucket "holdfast". Without lease checkpoints (off by
                // default), etcd would renew the lease for only that time on every keep-alive, but report the full
                // TTL to the client.
                let lease = StoredLease { id: id.0, ttl_seconds, remaining_seconds: 0 };
                self.put(&id.0.to_be_bytes(), &lease.encode_to_vec());
            }
        }
        Ok(Step::Leases { pair: end, negative })
    }

    fn put_auth(&mut self) -> Result<(), Fault> {
        let (mut numbers, mut users, mut roles) = ((false, 1), Vec::new(), Vec::new());
        for pair in &self.auth {
            match StatePart::decode(pair)? {
                StatePart::AuthMeta { enabled, revision } => numbers = (enabled, revision),
                StatePart::User { name, password_hash, roles } => {
                    let options = StoredUserOptions { no_password: password_hash.is_none() };
                    let password = password_hash.map_or_else(Vec::new, |hash| hash.0.into_bytes());
                    let (name, roles) = (name.into(), roles.into_iter().map(Vec::from).collect());
                    users.push(StoredUser { name, password, roles, options: Some(options) });
                }
                StatePart::Role { name, permissions } => {
                    let permissions = permissions.into_iter().map(stored_permission).collect();
                    roles.push(StoredRole { name: name.into(), permissions });
                }
                _ => {}
            }
        }
        let (enabled, revision) = numbers;
        self.put(AUTH_ENABLED.as_bytes(), &[u8::from(enabled)]);
        self.put(AUTH_REVISION.as_bytes(), &revision.to_be_bytes());
        self.writer.end_bucket(AUTH);
        users.sort_by(|one, other| one.name.cmp(&other.name));
        users.iter().for_each(|user| self.put(&user.name, &user.encode_to_vec()));
        self.writer.end_bucket(USERS);
        roles.sort_by(|one, other| one.name.cmp(&other.name));
        roles.iter().for_each(|role| self.put(&role.name, &role.encode_to_vec()));
        self.writer.end_bucket(ROLES);
        Ok(())
    }

    fn put_meta(&mut self) {
        let voters = self.header.members.iter().filter(|member| !member.is_learner);
        let voters: Vec<u64> =
            voters.filter_map(|member| u64::from_str_radix(&member.id, 16).ok()).collect();
        let voters = serde_json::json!({ "voters": voters, "auto_leave": false }).to_string();
        let compacted = revision_key(Revision::first_of(self.numbers.compacted), false);
        let mut fields = vec![
            (CONSISTENT_INDEX, self.header.applied_index.to_be_bytes().to_vec()),
            (TERM, self.header.term.to_be_bytes().to_vec()),
            (CONF_STATE, voters.into_bytes()),
        ];
        if self.numbers.compacted > 0 {
            fields.push((SCHEDULED_COMPACTION, compacted.clone()));
            fields.push((FINISHED_COMPACTION, compacted));
        }
        fields.sort_unstable();
        fields.iter().for_each(|(name, value)| self.put(name.as_bytes(), value));
        self.writer.end_bucket(META);
    }

    fn put_records(&mut self) -> Step {
        let records = self.image.next_records();
        for record in &records {
            let value = KeyValue(record);
            let key = revision_key(record.mod_revision(), record.is_tombstone());
            self.writer.put(&key, value.len(), |out| value.write(out));
            self.last = record.mod_revision();
        }
        if !records.is_empty() {
            return Step::Records;
        }
        // etcd derives its revision from the last change. Its own tools also write an empty change
        // to bump the revision.
        let StateMeta { revision, compacted, .. } = self.numbers;
        if revision > self.last.main.max(compacted).max(1) {
            self.put(&revision_key(Revision::first_of(revision), false), &[]);
        }
        self.writer.end_bucket(KEYS);
        Step::Done { is_written: false }
    }
}

fn stored_permission(permission: Permission) -> StoredPermission {
    let kind = match permission.kind {
        PermissionKind::Read => 0,
        PermissionKind::Write => 1,
        PermissionKind::ReadWrite => 2,
        PermissionKind::Unknown(kind) => kind,
    };
    let (key, range_end) = match permission.range {
        KeyRange::One(key) => (key, Default::default()),
        KeyRange::Span { start, end } => (start, end),
        KeyRange::From(start) => (start, vec![0].into()),
    };
    StoredPermission { kind, key, range_end }
}

/// Encodes a record as etcd's `mvccpb.KeyValue`, without an intermediate copy. A tombstone has only
/// its key.
struct KeyValue<'a>(&'a Record);

impl KeyValue<'_> {
    fn numbers(&self) -> [(u8, i64); 3] {
        let record = self.0;
        let modified = if record.is_tombstone() { 0 } else { record.mod_revision().main };
        [(2, record.create_revision()), (3, modified), (4, record.version())]
    }

    fn len(&self) -> usize {
        let bytes = |bytes: &[u8]| match bytes.len() {
            0 => 0,
            length => 1 + encoded_len_varint(length as u64) + length,
        };
        let number = |number: i64| match number {
            0 => 0,
            number => 1 + encoded_len_varint(number as u64),
        };
        let numbers: usize = self.numbers().iter().map(|(_, it)| number(*it)).sum();
        bytes(self.0.key()) + numbers + bytes(self.0.value()) + number(self.0.lease().0)
    }

    fn write(&self, out: &mut Vec<u8>) {
        put_bytes(out, 1, self.0.key());
        self.numbers().iter().for_each(|(field, number)| put_number(out, *field, *number));
        put_bytes(out, 5, self.0.value());
        put_number(out, 6, self.0.lease().0);
    }
}

fn put_bytes(out: &mut Vec<u8>, field: u8, bytes: &[u8]) {
    if !bytes.is_empty() {
        out.push(field << 3 | 2);
        encode_varint(bytes.len() as u64, out);
        out.extend(bytes);
    }
}

fn put_number(out: &mut Vec<u8>, field: u8, number: i64) {
    if number != 0 {
        out.push(field << 3);
        encode_varint(number as u64, out);
    }
}

#[cfg(test)]
mod tests {
    use std::fs::File;
    use std::io::Write;

    use rand::rngs::SmallRng;
    use rand::{RngExt, SeedableRng};

    use super::super::StoredKeyValue;
    use super::*;
    use holdfast_base::types::LeaseId;
    use holdfast_mvcc::RecordParts;

    #[test]
    fn a_record_is_encoded_like_protobuf() {
        for (value, create_revision, version, lease) in
            [(&b"value"[..], 1, 1, 0), (b"", 300, 7, -5), (&[7; 300], 5, i64::MAX, i64::MAX)]
        {
            let (key, mod_revision) = (b"key".as_slice(), Revision::new(1 << 40, 3));
            let lease = LeaseId(lease);
            let parts = RecordParts { key, value, create_revision, mod_revision, version, lease };
            let record = Record::new(parts);
            let expected = StoredKeyValue {
                key: key.into(),
                create_revision,
                mod_revision: mod_revision.main,
                version,
                value: value.to_vec().into(),
                lease: lease.0,
            };
            let mut written = Vec::new();
            KeyValue(&record).write(&mut written);
            assert_eq!(written, expected.encode_to_vec());
            assert_eq!(written.len(), KeyValue(&record).len());
        }
        let mut written = Vec::new();
        KeyValue(&Record::tombstone(b"k", Revision::new(9, 0))).write(&mut written);
        assert_eq!(written, [10, 1, b'k'], "etcd writes the key only");
    }

    /// Writes LARGE_FILE with LARGE_FILE_KEYS keys of 10 kB each, as etcd would, to measure `holdfast restore` with.
    #[test]
    #[ignore = "by hand: makes a file to measure with, and checks nothing"]
    fn a_large_file() {
        let variable = |name| std::env::var(name).unwrap_or_else(|_| panic!("{name} is not set"));
        let keys: i64 = variable("LARGE_FILE_KEYS").parse().expect("a number");
        let mut file = File::create(variable("LARGE_FILE")).expect("a file");
        let mut random = SmallRng::seed_from_u64(1);
        let noise: Vec<u8> = (0..20_000).map(|_| random.random()).collect();
        let mut run = |mut writer: Writer| {
            for main in 2..keys + 2 {
                let key = format!("large/{main:010}");
                let at = usize::try_from(main % 10_000).expect("small");
                let record = Record::new(RecordParts {
                    key: key.as_bytes(),
                    value: &noise[at..at + 10_000],
                    create_revision: main,
                    mod_revision: Revision::first_of(main),
                    version: 1,
                    lease: LeaseId::NONE,
                });
                let value = KeyValue(&record);
                let key = revision_key(record.mod_revision(), false);
                writer.put(&key, value.len(), |out| value.write(out));
                file.write_all(&writer.take()).expect("written");
            }
            writer.end_bucket(KEYS);
            let plan = writer.finish();
            file.write_all(&writer.take()).expect("written");
            plan
        };
        let plan = run(Writer::plan());
        run(Writer::write(plan));
    }
}
