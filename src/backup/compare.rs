//! Compares the states in two files of any format.
//!
//! The files may be larger than memory. So only hashes are kept, a few bytes per key, and the files
//! are read again for the names of the keys that differ.

use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::hash::{BuildHasher, RandomState};

use serde::Serialize;

use super::archive::{Archive, ArchiveError};
use holdfast_base::types::text::escaped;
use holdfast_base::types::{LeaseId, Revision};
use holdfast_mvcc::Record;
use holdfast_state_machine::{Fault, PasswordHash, Permission, StateMeta, StatePart};

/// The maximum number of examples for each kind of difference.
const MAX_EXAMPLES: usize = 10;
/// How many consecutive revisions are hashed together.
const REVISIONS_PER_SPAN: i64 = 1 << 12;

/// The totals of one state.
#[derive(Debug, Clone, PartialEq, Eq, Serialize)]
#[serde(rename_all = "camelCase")]
pub struct Counts {
    pub revision: i64,
    /// -1: all history can be read.
    pub compact_revision: i64,
    pub keys: usize,
    /// Changes after the higher of the two compacted revisions.
    pub changes: usize,
    pub leases: usize,
    pub users: usize,
    pub roles: usize,
    pub auth_enabled: bool,
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize)]
pub struct Comparison {
    pub counts: [Counts; 2],
    /// The kinds of things that differ, each with examples. Empty for equal states.
    pub differences: Vec<Difference>,
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize)]
pub struct Difference {
    pub kind: &'static str,
    pub count: usize,
    pub examples: Vec<String>,
}

/// Compares the states in two files. `with_revisions` also compares revisions, versions and
/// history; without it, a state that was copied key by key equals its original.
///
/// # Errors
///
/// If a file cannot be read.
pub fn compare(mut files: [Archive; 2], with_revisions: bool) -> Result<Comparison, ArchiveError> {
    let [one, other] = files.each_mut().map(Tables::read);
    let tables = [one?, other?];
    let floor = tables[0].numbers.compacted.max(tables[1].numbers.compacted);
    let hasher = RandomState::new();
    let [one, other] = files.each_mut().map(|file| Keys::read(file, &hasher, floor));
    let keys = [one?, other?];

    let mut differences = Vec::new();
    let mut add = |kind, count, examples| {
        if count > 0 {
            differences.push(Difference { kind, count, examples });
        }
    };
    let [a, b] = &tables;
    if with_revisions && a.numbers.revision != b.numbers.revision {
        add("revision", 1, vec![format!("{} and {}", a.numbers.revision, b.numbers.revision)]);
    }
    let different = Keys::differing(&keys, with_revisions);
    if !different.is_empty() {
        add(
            "keys",
            different.len(),
            describe_differing_keys(&mut files, &hasher, &different, with_revisions)?,
        );
    }
    if with_revisions && let Some(span) = Keys::first_different_span(&keys) {
        let revision = first_difference(&mut files, &hasher, floor, span)?;
        add("history", 1, vec![format!("from revision {revision} on")]);
    }
    let (count, examples) = differing(&a.leases, &b.leases, |id| format!("{id}"));
    add("leases", count, examples);
    if a.auth_enabled != b.auth_enabled {
        add("authentication", 1, vec!["enabled in one of them".to_owned()]);
    }
    let (count, examples) = differing(&a.users, &b.users, |name| escaped(name.as_bytes()));
    add("users", count, examples);
    let (count, examples) = differing(&a.roles, &b.roles, |name| escaped(name.as_bytes()));
    add("roles", count, examples);

    let counts = [0, 1].map(|at| {
        let (tables, keys): (&Tables, &Keys) = (&tables[at], &keys[at]);
        Counts {
            revision: tables.numbers.revision,
            compact_revision: tables.numbers.compacted,
            keys: keys.live.len(),
            changes: keys.changes,
            leases: tables.leases.len(),
            users: tables.users.len(),
            roles: tables.roles.len(),
            auth_enabled: tables.auth_enabled,
        }
    });
    Ok(Comparison { counts, differences })
}

/// The parts of a state other than keys and their history.
struct Tables {
    numbers: StateMeta,
    /// The TTL of each lease, in seconds.
    leases: BTreeMap<LeaseId, i64>,
    auth_enabled: bool,
    users: BTreeMap<String, (Option<PasswordHash>, BTreeSet<String>)>,
    roles: BTreeMap<String, Vec<Permission>>,
}

/// Why reading has ended early.
enum EarlyExit {
    /// All tables were read, and the rest of the file is not needed.
    Done,
    Failed(ArchiveError),
}

impl From<ArchiveError> for EarlyExit {
    fn from(error: ArchiveError) -> EarlyExit {
        EarlyExit::Failed(error)
    }
}

impl Tables {
    fn read(file: &mut Archive) -> Result<Tables, ArchiveError> {
        let (mut numbers, mut auth_enabled) = (None, false);
        let (mut leases, mut users, mut roles) =
            <(BTreeMap<_, _>, BTreeMap<_, _>, BTreeMap<_, _>)>::default();
        let read = file.read(|pair| {
            match StatePart::decode(&pair).map_err(ArchiveError::from)? {
                StatePart::Meta(found) => numbers = Some(found),
                StatePart::Lease { id, ttl_seconds, .. } => _ = leases.insert(id, ttl_seconds),
                StatePart::AuthMeta { enabled, .. } => auth_enabled = enabled,
                StatePart::User { name, password_hash, roles } => {
                    users.insert(name, (password_hash, roles.into_iter().collect()));
                }
                StatePart::Role { name, permissions } => _ = roles.insert(name, permissions),
                StatePart::Record(_) => return Err(EarlyExit::Done),
                StatePart::Internal => {}
            }
            Ok(())
        });
        if let Err(EarlyExit::Failed(error)) = read {
            return Err(error);
        }
        let numbers = numbers.ok_or_else(|| Fault::corrupt("the state", "it has no revision"))?;
        Ok(Tables { numbers, leases, auth_enabled, users, roles })
    }
}

/// Hashes of the live keys and of the history.
struct Keys {
    live: HashMap<u64, KeyDigest>,
    changes: usize,
    /// A hash of all changes, for each span of revisions.
    spans: BTreeMap<i64, u64>,
}

#[derive(Clone, Copy, PartialEq, Eq)]
struct KeyDigest {
    content: u64,
    /// A hash of create revision, modification revision and version.
    numbers: u64,
}

impl KeyDigest {
    fn new(record: &Record, hasher: &RandomState) -> KeyDigest {
        let numbers = (record.create_revision(), record.mod_revision(), record.version());
        KeyDigest {
            content: hasher.hash_one((record.value(), record.lease())),
            numbers: hasher.hash_one(numbers),
        }
    }
}

impl Keys {
    fn read(file: &mut Archive, hasher: &RandomState, floor: i64) -> Result<Keys, ArchiveError> {
        let mut keys = Keys { live: HashMap::new(), changes: 0, spans: BTreeMap::new() };
        read_records(file, |record| {
            let (key, live) = (hasher.hash_one(record.key()), KeyDigest::new(record, hasher));
            match record.is_tombstone() {
                true => keys.live.remove(&key),
                false => keys.live.insert(key, live),
            };
            let main = record.mod_revision().main;
            if main > floor {
                keys.changes += 1;
                let span = keys.spans.entry(main / REVISIONS_PER_SPAN).or_default();
                *span = hasher.hash_one((*span, key, live.content, live.numbers));
            }
        })?;
        Ok(keys)
    }

    /// The hashes of keys that are not equal in both.
    fn differing([a, b]: &[Keys; 2], with_revisions: bool) -> BTreeSet<u64> {
        let is_equal = |a: &KeyDigest, b: &KeyDigest| {
            a.content == b.content && (!with_revisions || a.numbers == b.numbers)
        };
        let is_in = |other: &Keys, key: &u64, live: &KeyDigest| {
            other.live.get(key).is_some_and(|found| is_equal(found, live))
        };
        let only_a = a.live.iter().filter(|(key, live)| !is_in(b, key, live));
        let only_b = b.live.iter().filter(|(key, live)| !is_in(a, key, live));
        only_a.chain(only_b).map(|(key, _)| *key).collect()
    }

    fn first_different_span([a, b]: &[Keys; 2]) -> Option<i64> {
        let spans = a.spans.keys().chain(b.spans.keys());
        spans.filter(|span| a.spans.get(span) != b.spans.get(span)).min().copied()
    }
}

fn read_records(file: &mut Archive, mut visit: impl FnMut(&Record)) -> Result<(), ArchiveError> {
    file.read(|pair| {
        if let StatePart::Record(record) = StatePart::decode(&pair)? {
            visit(&record);
        }
        Ok(())
    })
}

/// Finds the keys whose hashes are in `different`, and describes how the first [`MAX_EXAMPLES`] differ.
fn describe_differing_keys(
    files: &mut [Archive; 2],
    hasher: &RandomState,
    different: &BTreeSet<u64>,
    with_revisions: bool,
) -> Result<Vec<String>, ArchiveError> {
    let mut found: BTreeMap<Vec<u8>, [Option<Record>; 2]> = BTreeMap::new();
    for (at, file) in files.iter_mut().enumerate() {
        read_records(file, |record| {
            if different.contains(&hasher.hash_one(record.key())) {
                let states = found.entry(record.key().to_vec()).or_default();
                states[at] = (!record.is_tombstone()).then(|| record.clone());
                // A dropped key sorts after `MAX_EXAMPLES` others, so it is never needed again.
                if found.len() > MAX_EXAMPLES {
                    found.pop_last();
                }
            }
        })?;
    }
    let describe = |(key, states): (Vec<u8>, [Option<Record>; 2])| {
        let how = match &states {
            [None, None] => return None,
            [Some(_), None] => "only in the first".to_owned(),
            [None, Some(_)] => "only in the second".to_owned(),
            [Some(a), Some(b)] if a.value() != b.value() => "another value".to_owned(),
            [Some(a), Some(b)] if a.lease() != b.lease() => {
                format!("lease {} and {}", a.lease(), b.lease())
            }
            [Some(a), Some(b)] if with_revisions => format!(
                "modified at revision {} and {}, version {} and {}",
                a.mod_revision().main,
                b.mod_revision().main,
                a.version(),
                b.version()
            ),
            _ => return None,
        };
        Some(format!("{}: {how}", escaped(&key)))
    };
    Ok(found.into_iter().filter_map(describe).collect())
}

/// The first revision of `span` at which the histories differ.
fn first_difference(
    files: &mut [Archive; 2],
    hasher: &RandomState,
    floor: i64,
    span: i64,
) -> Result<i64, ArchiveError> {
    let mut changes: [BTreeMap<Revision, (u64, KeyDigest)>; 2] = Default::default();
    for (file, changes) in files.iter_mut().zip(&mut changes) {
        read_records(file, |record| {
            let revision = record.mod_revision();
            if revision.main > floor && revision.main / REVISIONS_PER_SPAN == span {
                let key = hasher.hash_one(record.key());
                changes.insert(revision, (key, KeyDigest::new(record, hasher)));
            }
        })?;
    }
    let [a, b] = &changes;
    let revisions = a.keys().chain(b.keys());
    let first = revisions.filter(|revision| a.get(revision) != b.get(revision)).min();
    Ok(first.map_or(span * REVISIONS_PER_SPAN, |revision| revision.main))
}

/// Returns the number of differing entries, and descriptions of the first [`MAX_EXAMPLES`].
fn differing<K: Ord, V: PartialEq>(
    a: &BTreeMap<K, V>,
    b: &BTreeMap<K, V>,
    name: impl Fn(&K) -> String,
) -> (usize, Vec<String>) {
    let all: BTreeSet<&K> = a.keys().chain(b.keys()).collect();
    let different: Vec<&K> = all.into_iter().filter(|key| a.get(key) != b.get(key)).collect();
    let describe = |key: &&K| {
        let how = match (a.get(key), b.get(key)) {
            (Some(_), None) => "only in the first",
            (None, Some(_)) => "only in the second",
            _ => "different",
        };
        format!("{}: {how}", name(key))
    };
    (different.len(), different.iter().take(MAX_EXAMPLES).map(describe).collect())
}
