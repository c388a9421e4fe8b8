//! Files made, read, and turned into data directories, on a real disk.

mod damage;
mod etcd_files;
mod heap;
mod history;
mod pause;
mod revisions;
mod sessions;
mod verification;

use std::collections::BTreeMap;
use std::fs;
use std::io::Cursor;
use std::path::{Path, PathBuf};
use std::time::Duration;

use super::archive::{Archive, ArchiveError};
use super::bolt::{Bolt, BoltError};
use super::compare::{Comparison, compare};
use super::etcd::{self, EtcdError, EtcdFile};
use super::format::{HASH_BYTES, Header};
use super::new_cluster::{NewMember, Pause, Plan, RestoredMember};
use super::restore::{Failure, RestoreError, Restored, check, inspect, restore};
use super::summary::StateSummary;
use holdfast_base::random::Random;
use holdfast_base::types::{ClusterId, Incarnation, LeaseId, MemberId, Revision, Timestamp};
use holdfast_mvcc::{Range, Record, RevisionError};
use holdfast_raft::applier::Applier;
use holdfast_raft::replica::Identity;
use holdfast_raft::types::PeerNode;
use holdfast_sled_store::{Batch, Engine, Memory, StateDir};
use holdfast_state_machine::testing::{
    Member, everything, grant, key, put, put_on, random_command,
};
use holdfast_state_machine::{
    ClusterVersion, Command, CommandEntry, Join, Machine, Origin, Position, RestoreRebase,
    StatePart,
};

/// A snapshot of an etcd 3.5.30: two transactions of 60 puts each, a value of 9,000 bytes, deletes,
/// two leases of which one was revoked, a compaction, a user and a role.
const ETCD: &[u8] = include_bytes!("../../tests/formats/data/etcd-3.5.snapshot");

const UNCHANGED: RestoreRebase =
    RestoreRebase { bump_revision: 0, mark_compacted: false, forget_leases: false };
const DEFAULT: RestoreRebase =
    RestoreRebase { bump_revision: 1_000_000_000, mark_compacted: true, forget_leases: false };

struct Fixture {
    folder: tempfile::TempDir,
    made: usize,
}

impl Fixture {
    fn new() -> Fixture {
        Fixture { folder: tempfile::tempdir().expect("a temporary folder"), made: 0 }
    }

    fn path(&mut self, what: &str) -> PathBuf {
        self.made += 1;
        self.folder.path().join(format!("{what}-{}", self.made))
    }

    fn file(&mut self, bytes: &[u8]) -> PathBuf {
        let path = self.path("file");
        fs::write(&path, bytes).expect("a file");
        path
    }

    /// The first of three members of a cluster.
    fn member(&mut self) -> NewMember {
        let node = |n: u64| PeerNode {
            name: format!("m{n}"),
            peer_urls: vec![format!("http://10.0.0.{n}:2380")],
        };
        NewMember {
            data_dir: self.path("data"),
            identity: Identity {
                cluster_id: ClusterId(5),
                member_id: MemberId(1),
                name: "m1".to_owned(),
            },
            members: (1..=3).map(|n| (n, node(n))).collect(),
        }
    }

    /// Without a pause, which changes leases.
    fn restored(&mut self, file: &Path, rebase: RestoreRebase) -> (RestoredMember, Machine) {
        let member = self.member();
        let restored = attempt(file, rebase, &member).expect("a whole snapshot");
        (restored.restored_member, load(&member.data_dir))
    }
}

/// The state that a member would start with in `data_dir`.
fn load(data_dir: &Path) -> Machine {
    let home = StateDir::on_disk(data_dir.join("state"), 1 << 20);
    let engine = home.open().expect("an engine");
    let (machine, state) = Applier::load(engine.as_ref()).expect("a state");
    assert!(state.applied.is_some_and(|applied| applied.index > 0));
    assert_eq!(state.membership.voter_ids().collect::<Vec<_>>(), [1, 2, 3]);
    machine
}

fn header_of(machine: &Machine) -> Header {
    Header {
        release: "0.0.0".to_owned(),
        cluster_id: "1".to_owned(),
        revision: machine.store().revision(),
        applied_index: 77,
        term: 3,
        ..Header::default()
    }
}

/// In the format of release 0.1.
fn snapshot_of(machine: &Machine) -> Vec<u8> {
    super::format::tests::encode(&header_of(machine), &Vec::from_iter(machine.image()))
}

fn in_etcd_format(machine: &Machine) -> Vec<u8> {
    image_in_etcd_format(machine.image(), header_of(machine))
}

fn image_in_etcd_format(image: holdfast_state_machine::Image, header: Header) -> Vec<u8> {
    let mut planner = etcd::Encoder::plan(image.clone(), header.clone()).expect("an image");
    let plan = std::iter::from_fn(|| Some(planner.advance().expect("an image")));
    let plan = plan.flatten().next().expect("it ends");
    let mut encoder = etcd::Encoder::write(plan, image, header).expect("an image");
    let (mut file, mut is_done) = (Vec::new(), false);
    while !is_done {
        is_done = encoder.advance().expect("an image").is_some();
        file.extend(encoder.take());
    }
    assert_eq!(file.len() as u64, etcd::file_bytes(plan));
    file
}

/// The state without what a restore omits: alarms and member records.
fn without_members(machine: &Machine) -> Machine {
    let mut engine = Memory::new();
    for chunk in machine.image() {
        let mut batch = Batch::default();
        for (key, value) in chunk.into_iter().filter(|(key, _)| !b"cpx".contains(&key[0])) {
            batch.put(key, value);
        }
        engine.apply(batch).expect("the memory engine cannot fail");
    }
    Machine::load(&engine).expect("a state")
}

#[test]
fn a_restored_state_is_the_saved_one() {
    let mut scene = Fixture::new();
    let mut labels = 0;
    for seed in 0..6 {
        let mut random = Random::new(seed);
        let mut member = Member::new();
        let mut at = 0;
        for _ in 0..150 {
            at += random.below(500);
            member.apply_at(at, random_command(&mut random));
            let (queue, _) = member.machine.queue(b"n", 9);
            labels += queue.iter().filter(|place| place.info.is_some()).count();
            if random.one_in(20) {
                member.scrub(5);
            }
        }
        let bytes = if seed % 2 == 0 { in_etcd_format } else { snapshot_of }(&member.machine);
        let file = scene.file(&bytes);
        let (restored_member, machine) = scene.restored(&file, UNCHANGED);
        assert_eq!(
            without_members(&machine).hash(),
            without_members(&member.machine).hash(),
            "seed {seed}"
        );
        assert_eq!(restored_member.summary, StateSummary::from_machine(&machine), "seed {seed}");

        let contents = inspect(&file).expect("a whole snapshot");
        let hash =
            member.view().hash_kv(0, ClusterVersion::FIRST.number).expect("the current revision");
        assert_eq!(contents.hash, hash, "seed {seed}");
        assert_eq!(contents.summary, restored_member.summary);

        let (restored_member, fresh) = scene.restored(&file, DEFAULT);
        let revision = member.machine.store().revision() + DEFAULT.bump_revision;
        assert_eq!(restored_member.summary.revision, revision);
        assert_eq!(restored_member.summary.compacted, revision);
        let pairs = |machine: &Machine| {
            machine
                .store()
                .view()
                .range(&Range::all(everything()))
                .expect("the current revision")
                .records
        };
        assert_eq!(pairs(&fresh), pairs(&member.machine), "seed {seed}");
        assert!(fresh.leases().iter().eq(member.machine.leases().iter()), "seed {seed}");
        assert_eq!(fresh.now(), member.machine.now());
        let before = Revision::first_of(revision - 1);
        let oldest = fresh.store().view().changes(before, &everything(), 1);
        assert!(matches!(oldest, Err(RevisionError::Compacted { .. })), "{oldest:?}");
    }
    assert!(labels > 0, "no seed made a label");
}

#[test]
fn leases_keep_their_remaining_ttl_and_locks_their_holders() {
    let mut scene = Fixture::new();
    let mut member = Member::new();
    member.apply_at(1_000, grant(7, 60));
    member.apply_at(31_000, Command::put(put_on("with", "lease", 7)));
    let join = Join {
        owner: Some("alice".to_owned()),
        client: Some("10.0.0.9:1".to_owned()),
        owns_lease: true,
        ..Join::new(key("n"), LeaseId(7))
    };
    member.apply_at(41_000, Command::Join(join));
    let file = scene.file(&snapshot_of(&member.machine));
    let (_, machine) = scene.restored(&file, DEFAULT);
    let lease = machine.leases().get(LeaseId(7)).expect("the lease");
    assert_eq!((machine.now(), lease.deadline), (Timestamp(41_000), Timestamp(61_000)));
    assert_eq!(lease.keys.len(), 2);
    let holder = machine.queue_head(b"n").expect("the lock is held");
    assert_eq!(holder.key(), key("n/7"));
    assert_eq!(machine.place_info(holder.key()).expect("its label").owner, "alice");
}

/// The state of a cluster at the latest version, with a lock that is held.
fn with_lock() -> Member {
    let mut member = Member::new();
    member.apply(Command::RaiseVersion(ClusterVersion::SUPPORTED));
    member.apply(grant(7, 60));
    member.apply(Command::put(put("data", "1")));
    member.apply(Command::put(put_on("moved", "1", 7)));
    member.apply(Command::put(put("moved", "2")));
    member.apply(Command::put(put_on("n/7", "", 7)));
    member
}

#[test]
fn leases_and_locks_are_dropped_on_request() {
    let mut scene = Fixture::new();
    let file = scene.file(&snapshot_of(&with_lock().machine));
    let (restored_member, _) = scene.restored(&file, DEFAULT);
    assert_eq!((restored_member.summary.leases, restored_member.summary.locks), (1, 1));
    let forgetful = RestoreRebase { forget_leases: true, ..DEFAULT };
    let (other, machine) = scene.restored(&file, forgetful);
    assert_ne!(other.cluster_id, restored_member.cluster_id);
    assert_eq!((other.summary.leases, other.summary.locks, other.summary.keys), (0, 0, 2));
    assert!(machine.queue_head(b"n").is_none() && machine.place_info(b"n/7").is_none());
    assert_eq!(machine.store().view().get(b"moved").expect("the key has no lease").value(), b"2");
}

#[test]
fn a_restored_cluster_compacts_by_default_only_if_the_saved_one_did() {
    let mut scene = Fixture::new();
    let incarnation = Incarnation::new(1_700_000_000_000, 7);
    let founded = Machine::new().first_command(0, 7, true).1;
    for (first, compacts) in [(founded, true), (Command::name_incarnation(incarnation), false)] {
        let mut member = Member::new();
        member.apply(first);
        member.apply(Command::put(put("a", "1")));
        // The second file is from a member that was restored and never started.
        for _ in 0..2 {
            let file = scene.file(&snapshot_of(&member.machine));
            member.machine = scene.restored(&file, DEFAULT).1;
        }
        member.apply(member.machine.first_command(0, 7, false).1);
        assert_eq!(member.machine.compacts_by_default(), compacts);
    }
}

#[test]
fn members_restored_from_one_file_agree_and_from_two_do_not() {
    let mut scene = Fixture::new();
    let mut member = Member::new();
    member.apply(Command::put(put("a", "1")));
    let file = scene.file(&snapshot_of(&member.machine));
    let (first, _) = scene.restored(&file, DEFAULT);
    let (second, _) = scene.restored(&file, DEFAULT);
    assert_eq!(first, second);
    assert_ne!(first.cluster_id, ClusterId(5), "a member that starts empty is in another cluster");
    let mut ids = std::collections::BTreeSet::new();
    for plan in [
        Plan::default(),
        DEFAULT.into(),
        UNCHANGED.into(),
        Plan { pause: Pause::Exactly(Duration::from_secs(61)), ..Plan::default() },
        Plan { digits: Some(holdfast_state_machine::TokenDigits::Fourteen), ..Plan::default() },
    ] {
        let restored = restore(&file, plan, &scene.member(), &mut |_| {}).expect("restored");
        assert!(
            ids.insert(restored.restored_member.cluster_id),
            "its state would differ: {plan:?}"
        );
    }
    member.apply(Command::put(put("a", "2")));
    let later = scene.file(&snapshot_of(&member.machine));
    assert_ne!(scene.restored(&later, DEFAULT).0.cluster_id, first.cluster_id);
}

fn attempt(
    file: &Path,
    rebase: RestoreRebase,
    member: &NewMember,
) -> Result<Restored, RestoreError> {
    restore(
        file,
        Plan { pause: Pause::Exactly(Duration::ZERO), ..rebase.into() },
        member,
        &mut |_| {},
    )
}

#[test]
fn a_refused_file_changes_nothing_and_only_a_members_data_are_set_aside() {
    let mut scene = Fixture::new();
    let mut machine = Member::new();
    machine.apply(Command::put(put("a", "1")));
    let mut bytes = snapshot_of(&machine.machine);
    let whole = scene.file(&bytes);
    let member = scene.member();

    bytes[250] ^= 1;
    let damaged = scene.file(&bytes);
    let refused = attempt(&damaged, DEFAULT, &member).expect_err("damaged");
    assert!(matches!(refused, RestoreError::File { source: Failure::Archive(_), .. }), "{refused}");
    assert!(inspect(&damaged).is_err());
    assert!(!member.data_dir.exists());

    fs::create_dir(&member.data_dir).expect("a folder");
    fs::write(member.data_dir.join("precious"), "data").expect("a file");
    let refused = attempt(&whole, DEFAULT, &member).expect_err("not empty");
    assert!(refused.to_string().contains("is not empty"), "{refused}");
    assert_eq!(fs::read_dir(&member.data_dir).expect("unchanged").count(), 1);
    fs::remove_file(member.data_dir.join("precious")).expect("removed");
    attempt(&whole, DEFAULT, &member).expect("a whole file, an empty folder");
    fs::write(member.data_dir.join("precious"), "data").expect("a file");
    let content = || {
        let entries = fs::read_dir(&member.data_dir).expect("a folder");
        let names =
            entries.map(|it| it.expect("an entry").file_name().into_string().expect("text"));
        Vec::from_iter(std::collections::BTreeSet::from_iter(names)).join(" ")
    };
    attempt(&damaged, DEFAULT, &member).expect_err("damaged");
    assert_eq!(content(), "LOCK log member.json precious state");
    for (rebase, folder) in [(UNCHANGED, "before-restore-1"), (DEFAULT, "before-restore-2")] {
        let before = load(&member.data_dir).hash();
        let old = attempt(&whole, rebase, &member).expect("restored again").old_data;
        assert_eq!(old, Some(member.data_dir.join(folder)));
        assert!(
            load(&member.data_dir.join(folder)).hash() == before
                && load(&member.data_dir).hash() != before
        );
    }
    assert_eq!(content(), "LOCK before-restore-1 before-restore-2 log member.json precious state");

    let beyond =
        RestoreRebase { bump_revision: i64::MAX - 1, mark_compacted: true, forget_leases: false };
    let refused = attempt(&whole, beyond, &scene.member()).expect_err("no such revision");
    assert!(matches!(refused, RestoreError::File { source: Failure::State(_), .. }), "{refused}");
    let text = scene.file(b"some text");
    let refused = attempt(&text, DEFAULT, &scene.member()).expect_err("no state");
    assert!(refused.to_string().contains("neither a snapshot of Holdfast or etcd"), "{refused}");
}

#[test]
fn a_pair_that_this_release_does_not_know_is_refused() {
    let pair = |key: &[u8]| (key.to_vec(), vec![1]);
    for known in [b"f12345678".as_slice(), b"hkey", b"l12345678", b"r123456789012"] {
        assert_eq!(DEFAULT.convert(pair(known)).expect("known"), Some(pair(known)));
    }
    for left_behind in [b"c123456781".as_slice(), b"p12345678", b"x12345678"] {
        assert_eq!(DEFAULT.convert(pair(left_behind)).expect("known"), None);
    }
    for unknown in [b"".as_slice(), b"a", b"z1", b"mm"] {
        assert!(DEFAULT.convert(pair(unknown)).is_err(), "{unknown:?}");
    }
}
