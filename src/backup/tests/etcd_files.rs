//! Files that etcd has written or changed.

use super::*;

/// What a file of etcd holds.
pub(super) struct EtcdState {
    parts: Vec<StatePart>,
    orphans: usize,
}

impl EtcdState {
    fn revision(&self) -> i64 {
        let numbers = self.parts.iter().find_map(|part| match part {
            StatePart::Meta(numbers) => Some(numbers.revision),
            _ => None,
        });
        numbers.expect("the numbers")
    }

    /// The newest state of each key.
    fn records(&self) -> BTreeMap<Vec<u8>, Record> {
        let mut records = BTreeMap::new();
        for part in &self.parts {
            if let StatePart::Record(record) = part {
                match record.is_tombstone() {
                    true => records.remove(record.key()),
                    false => records.insert(record.key().to_vec(), record.clone()),
                };
            }
        }
        records
    }
}

pub(super) fn read_etcd(file: &[u8]) -> Result<EtcdState, EtcdError> {
    let mut file = EtcdFile::open(Cursor::new(file), file.len() as u64)?;
    let mut parts = Vec::new();
    file.read(|pair| {
        parts.push(StatePart::decode(&pair).expect("it was encoded"));
        Ok::<(), EtcdError>(())
    })?;
    Ok(EtcdState { parts, orphans: file.orphans() })
}

#[test]
fn an_etcd_snapshot_is_read_as_etcd_reads_it() {
    let state = read_etcd(&ETCD[..ETCD.len() - HASH_BYTES]).expect("whole");
    assert_eq!(state.revision(), 8);
    // What `etcdctl get` showed of that etcd.
    let records = state.records();
    assert_eq!(records.len(), 53);
    assert_eq!(records.keys().filter(|key| key.starts_with(b"k/0")).count(), 51);
    let again = &records[b"k/005".as_slice()];
    assert_eq!((again.create_revision(), again.mod_revision().main, again.version()), (5, 5, 1));
    assert_eq!(records[b"big".as_slice()].value(), vec![b'b'; 9_000]);
    let lease = records[b"leased".as_slice()].lease();
    assert_eq!(lease, LeaseId(7533855901250696451));
    let leases: Vec<_> =
        state.parts.iter().filter(|part| matches!(part, StatePart::Lease { .. })).collect();
    let deadline = Timestamp(500_000);
    assert_eq!(leases, [&StatePart::Lease { id: lease, ttl_seconds: 500, deadline }]);
    assert_eq!(state.orphans, 0);
    let is_user = |part: &&StatePart| matches!(part, StatePart::User { .. });
    let is_role = |part: &&StatePart| matches!(part, StatePart::Role { .. });
    assert_eq!(state.parts.iter().filter(is_user).count(), 1);
    assert_eq!(state.parts.iter().filter(is_role).count(), 1);
}

/// A page of bbolt that is a leaf with these elements: flags, key, value.
pub(super) fn leaf(number: u64, elements: &[(u32, Vec<u8>, Vec<u8>)]) -> Vec<u8> {
    let mut page = number.to_le_bytes().to_vec();
    page.extend(2_u16.to_le_bytes());
    page.extend((elements.len() as u16).to_le_bytes());
    page.extend(0_u32.to_le_bytes());
    let mut pairs = Vec::new();
    for (at, (flags, key, value)) in elements.iter().enumerate() {
        let position = (elements.len() - at) * 16 + pairs.len();
        for number in [*flags, position as u32, key.len() as u32, value.len() as u32] {
            page.extend(number.to_le_bytes());
        }
        pairs.extend([key.as_slice(), value].concat());
    }
    page.extend(pairs);
    page
}

fn elements_of(page: &[u8]) -> Vec<(u32, Vec<u8>, Vec<u8>)> {
    let count = u16::from_le_bytes([page[10], page[11]]) as usize;
    let element = |at: usize| {
        let begin = 16 + at * 16;
        let number = |field: usize| {
            let at = begin + field * 4;
            u32::from_le_bytes(page[at..at + 4].try_into().expect("four bytes"))
        };
        let key = begin + number(1) as usize;
        let value = key + number(2) as usize;
        let end = value + number(3) as usize;
        (number(0), page[key..value].to_vec(), page[value..end].to_vec())
    };
    (0..count).map(element).collect()
}

/// [`ETCD`] without its hash, as `etcdutl migrate --target-version 3.6` leaves it: with the version of
/// the storage among the metadata, and nothing else changed.
fn etcd_3_6() -> Vec<u8> {
    // The outermost tree is one leaf, and each small bucket a leaf within it.
    const ROOT: usize = 8;
    const PAGE_BYTES: usize = 4_096;
    const BUCKET_HEADER_BYTES: usize = 16;
    let mut file = ETCD[..ETCD.len() - HASH_BYTES].to_vec();
    let root = &mut file[ROOT * PAGE_BYTES..(ROOT + 1) * PAGE_BYTES];
    let mut buckets = elements_of(root);
    let (_, _, meta) = buckets.iter_mut().find(|(_, name, _)| name == b"meta").expect("metadata");
    let mut fields = elements_of(&meta[BUCKET_HEADER_BYTES..]);
    fields.push((0, b"storageVersion".to_vec(), b"3.6.0".to_vec()));
    fields.sort_by(|(_, one, _), (_, other, _)| one.cmp(other));
    meta.truncate(BUCKET_HEADER_BYTES);
    meta.extend(leaf(0, &fields));
    let page = leaf(ROOT as u64, &buckets);
    root[..page.len()].copy_from_slice(&page);
    file
}

#[test]
fn a_file_in_the_form_of_etcd_3_6_is_read_as_that_of_3_5() {
    let [old, new] = [ETCD[..ETCD.len() - HASH_BYTES].to_vec(), etcd_3_6()];
    assert_ne!(old, new);
    let mut seen = Vec::new();
    let mut bolt = Bolt::open(Cursor::new(&new), new.len() as u64).expect("whole");
    let fields = bolt.read_bucket(b"meta", |name, value| {
        seen.push((name.to_vec(), value.to_vec()));
        Ok::<(), BoltError>(())
    });
    fields.expect("whole");
    assert_eq!(seen.len(), 6);
    assert!(seen.contains(&(b"storageVersion".to_vec(), b"3.6.0".to_vec())));
    let [old, new] = [old, new].map(|file| read_etcd(&file).expect("whole").parts);
    assert_eq!(old, new);
}

#[test]
fn a_cluster_restored_from_etcd_continues_where_etcd_was() {
    let mut scene = Fixture::new();
    let file = scene.file(ETCD);
    let member = scene.member();
    let restored = attempt(&file, RestoreRebase { bump_revision: 100, ..DEFAULT }, &member);
    let restored = restored.expect("whole");
    assert!(restored.hash_checked && restored.is_from_etcd);
    let summary = restored.restored_member.summary;
    assert_eq!((summary.revision, summary.compacted, summary.keys), (108, 108, 53));
    let machine = load(&member.data_dir);
    assert_eq!(StateSummary::from_machine(&machine), summary);
    let lease = machine.leases().get(LeaseId(7533855901250696451)).expect("the lease");
    assert_eq!((lease.deadline, lease.keys.len()), (Timestamp(500_000), 1));
    assert_eq!(machine.auth().users().count(), 1);

    let (restored_member, machine) = scene.restored(&file, UNCHANGED);
    assert_eq!(restored_member.summary.revision, 8);
    let compacted = restored_member.summary.compacted;
    let changes = machine.store().view().changes(Revision::first_of(compacted), &everything(), 99);
    assert!(!changes.expect("history").events.is_empty());

    let mut damaged = ETCD.to_vec();
    damaged[40_000] ^= 1;
    let damaged = scene.file(&damaged);
    let member = scene.member();
    let refused = attempt(&damaged, DEFAULT, &member).expect_err("the hash does not match");
    let is_wrong_hash = matches!(
        refused,
        RestoreError::File { source: Failure::Archive(ArchiveError::WrongHash), .. }
    );
    assert!(is_wrong_hash, "{refused}");
    assert!(!member.data_dir.exists());
    // A member's db has no hash, and room to grow.
    let db = scene.file(&[&ETCD[..ETCD.len() - HASH_BYTES], &[0; 4_096]].concat());
    assert!(!attempt(&db, DEFAULT, &scene.member()).expect("whole").hash_checked);
}

fn compared(one: &Path, other: &Path, with_revisions: bool) -> Comparison {
    let files = [one, other].map(|path| Archive::open(path, true).expect("a file"));
    compare(files, with_revisions).expect("both read")
}

#[test]
fn a_comparison_names_what_differs_and_nothing_else() {
    let mut scene = Fixture::new();
    let mut member = with_lock();
    for n in 0..5_000 {
        member.apply(Command::put(put(&format!("many/{n}"), "1")));
    }
    let old = scene.file(&snapshot_of(&member.machine));
    let new = scene.file(&in_etcd_format(&member.machine));
    let same = compared(&old, &new, true);
    assert_eq!(same.differences, []);
    assert_eq!((same.counts[0].keys, same.counts[0].leases), (5_003, 1));
    assert_eq!(same.counts[0], same.counts[1]);

    let changed_at = member.machine.store().revision() + 1;
    member.apply(Command::put(put("data", "2")));
    member.apply(Command::put(put("more", "")));
    member.apply(Command::put(put("many/7", "1")));
    member.apply(grant(9, 60));
    let later = scene.file(&in_etcd_format(&member.machine));
    let differences = compared(&old, &later, true).differences;
    let kinds: Vec<_> = differences.iter().map(|it| (it.kind, it.count)).collect();
    assert_eq!(kinds, [("revision", 1), ("keys", 3), ("history", 1), ("leases", 1)]);
    let examples = &differences[1].examples;
    assert_eq!(examples[0], "data: another value");
    assert!(examples[1].starts_with("many/7: modified at revision "), "{examples:?}");
    assert_eq!(examples[2], "more: only in the second");
    assert_eq!(differences[2].examples, [format!("from revision {changed_at} on")]);
    // A key that was only written again has the same content.
    let differences = compared(&old, &later, false).differences;
    let kinds: Vec<_> = differences.iter().map(|it| (it.kind, it.count)).collect();
    assert_eq!(kinds, [("keys", 2), ("leases", 1)]);
}

/// Sets the newer meta page as bbolt leaves it after its first transaction.
pub(super) fn mark_as_changed_by_etcd(bytes: &mut [u8]) {
    let meta = 4_096 + 16;
    bytes[meta + 48] = 2;
    let checksum = bytes[meta..meta + 56].iter().fold(0xcbf2_9ce4_8422_2325_u64, |hash, byte| {
        (hash ^ u64::from(*byte)).wrapping_mul(0x0100_0000_01b3)
    });
    bytes[meta + 56..meta + 64].copy_from_slice(&checksum.to_le_bytes());
}

#[test]
fn a_file_that_etcd_has_changed_is_read_as_an_etcd_file() {
    let mut scene = Fixture::new();
    let mut bytes = in_etcd_format(&with_lock().machine);
    let own = scene.file(&bytes);
    assert!(!Archive::open(&own, true).expect("whole").is_from_etcd());
    assert_eq!(check(&own).expect("whole").locks, 1);
    mark_as_changed_by_etcd(&mut bytes);
    let changed = scene.file(&bytes[..bytes.len() - HASH_BYTES]);
    assert!(Archive::open(&changed, true).expect("whole").is_from_etcd());
    assert_eq!(compared(&own, &changed, true).differences, [], "etcd has all of it, too");
}

#[test]
fn the_newer_valid_meta_page_is_used() {
    let content = &ETCD[..ETCD.len() - HASH_BYTES];
    let revision = |file: &[u8]| read_etcd(file).map(|state| state.revision());
    for meta in [0, 4_096] {
        let mut damaged = content.to_vec();
        damaged[meta + 16 + 48] ^= 1;
        assert_eq!(revision(&damaged).expect("the other meta page is intact"), 8, "meta at {meta}");
    }
    let mut damaged = content.to_vec();
    damaged[64] ^= 1;
    damaged[4_096 + 64] ^= 1;
    let refused = revision(&damaged).expect_err("no meta page is intact");
    assert!(matches!(refused, EtcdError::Bolt(BoltError::NotBolt)), "{refused}");
}

#[test]
fn a_damaged_etcd_file_never_causes_a_panic() {
    let content = &ETCD[..ETCD.len() - HASH_BYTES];
    let (mut errors, mut reads) = (BTreeMap::<String, usize>::new(), 0);
    for seed in 0..4_000 {
        let mut random = Random::new(seed);
        let mut file = content.to_vec();
        for _ in 0..=random.below(4) {
            // Page headers are the most sensitive to damage.
            let page = random.below(file.len() as u64 / 4_096) * 4_096;
            let within = if random.one_in(2) { random.below(96) } else { random.below(4_096) };
            let at = (page + within) as usize;
            match random.below(3) {
                0 => file[at] ^= 1 << random.below(8),
                1 => file[at] = random.number() as u8,
                _ => file[at..at + 8.min(content.len() - at)].fill(random.pick(&[0, 0x7f, 0xff])),
            }
        }
        if random.one_in(4) {
            file.truncate(random.below(file.len() as u64 + 1) as usize);
        }
        match read_etcd(&file) {
            Ok(state) => {
                reads += 1;
                let bytes: usize =
                    state.records().values().map(|it| it.key().len() + it.value().len()).sum();
                assert!(bytes <= file.len(), "seed {seed}");
            }
            Err(error) => {
                let text = error.to_string();
                let kind = text.split([':', '0', '1', '2', '3', '4', '5', '6', '7', '8', '9']);
                *errors.entry(kind.collect()).or_default() += 1;
            }
        }
    }
    assert!(reads > 100, "{reads} of the files were read");
    assert!(errors.len() > 8, "{errors:#?}");
}

#[test]
fn a_snapshot_that_lost_its_hash_is_refused() {
    let mut scene = Fixture::new();
    let bytes = in_etcd_format(&with_lock().machine);
    let truncated = scene.file(&bytes[..bytes.len() - HASH_BYTES]);
    let refused = check(&truncated).expect_err("no hash").to_string();
    assert!(refused.contains("truncated"), "{refused}");
    restore(
        &truncated,
        Plan { check_hash: false, ..Plan::default() },
        &scene.member(),
        &mut |_| {},
    )
    .expect("on request");
}

#[test]
fn the_db_of_a_running_etcd_is_refused() {
    let mut scene = Fixture::new();
    let db = scene.file(&etcd_3_6());
    let opened_by_etcd = fs::File::open(&db).expect("a file");
    opened_by_etcd.lock().expect("not locked yet");
    let refused = attempt(&db, DEFAULT, &scene.member()).expect_err("in use").to_string();
    assert!(refused.contains("a running etcd"), "{refused}");
}
