//! `verify`, against members whose files are damaged while they run.
//!
//! `DAMAGE_ROUNDS=48` has each combination of target, fault and number of members. `SEED` chooses the members and the bytes.

use std::collections::BTreeMap;
use std::fs::{self, File};
use std::ops::Range;
use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};

use futures::future::join_all;
use holdfast_base::random::Random;
use holdfast_harness::data;
use holdfast_messages::pb::etcdserverpb::request_op::Request;
use holdfast_messages::pb::etcdserverpb::{CompactionRequest, PutRequest, RequestOp, TxnRequest};

use super::*;

const MEMBERS: [usize; 3] = [0, 1, 2];
const KEYS_PER_WRITE: u64 = 100;
const PAGE_BYTES: usize = 4_096;

#[derive(Debug, Clone, Copy)]
enum Target {
    Leaf,
    Metadata,
    Entry,
    Vote,
    EngineFile,
    IdentityFile,
}

#[derive(Debug, Clone, Copy)]
enum Fault {
    FlippedBit,
    LostWrite,
    MisplacedWrite,
    Truncation,
}

type Files = BTreeMap<PathBuf, Vec<u8>>;
type Keys = BTreeMap<Bytes, Bytes>;

fn case(round: usize) -> (Target, Fault, bool) {
    use {Fault::*, Target::*};
    let target = [Leaf, Metadata, Entry, Vote, EngineFile, IdentityFile][round % 6];
    let fault = [MisplacedWrite, Truncation, FlippedBit, LostWrite][(round / 6 + round % 6) % 4];
    (target, fault, (round / 24 + round % 6 % 3).is_multiple_of(2))
}

fn variable(name: &str, default: u64) -> u64 {
    std::env::var(name).map_or(default, |text| text.parse().expect("a number"))
}

fn files_below(dir: &Path) -> Files {
    let paths = fs::read_dir(dir).into_iter().flatten().flatten().map(|entry| entry.path());
    // A member replaces files while it runs.
    let read = |path: PathBuf| match fs::read(&path) {
        Ok(bytes) => Files::from([(path, bytes)]),
        Err(_) => files_below(&path),
    };
    paths.flat_map(read).filter(|(_, bytes)| !bytes.is_empty()).collect()
}

/// The last record of a segment that has the vote: a vote, or else the checkpoint.
fn vote_record(segment: &[u8]) -> Range<usize> {
    let (mut at, mut found) = (40, 0..0);
    while segment[at + 12] != 0 {
        let end = at + 16 + u32::from_le_bytes(*segment[at + 4..].first_chunk().unwrap()) as usize;
        if matches!(segment[at + 12], 2 | 6) {
            found = at..end;
        }
        at = end;
    }
    found
}

/// Damages bytes in `dir` that a start needs. They were written after `earlier`, unless they are the vote or a whole file.
fn damage(dir: &Path, earlier: &Files, target: Target, fault: Fault, random: &mut Random) {
    let files = files_below(dir);
    let named =
        |part: &'static str| files.iter().filter(move |it| it.0.to_string_lossy().contains(part));
    let before = |path: &Path| earlier.get(path).map_or(&[][..], Vec::as_slice);
    let former = |path: &Path, at: usize| before(path).get(at).copied().unwrap_or(0);
    // A byte that has changed, in the file with the most of them.
    let mut changed = |part| {
        let changes = named(part).map(|(path, bytes)| {
            let pages =
                (0..bytes.len()).step_by(PAGE_BYTES).map(|at| at..bytes.len().min(at + PAGE_BYTES));
            let pages =
                pages.filter(|page| bytes.get(page.clone()) != before(path).get(page.clone()));
            (path, Vec::from_iter(pages.flatten().filter(|at| bytes[*at] != former(path, *at))))
        });
        let (path, changes) = changes.max_by_key(|(_, changes)| changes.len()).unwrap();
        // The end of a log is a seal, which a start does not need.
        (path, random.pick(&changes[..changes.len().div_ceil(2)]))
    };
    let (path, range) = match target {
        Target::Leaf => {
            let (path, at) = changed("/slabs/");
            let slot: usize = path.file_name().unwrap().to_str().unwrap().parse().unwrap();
            (path, at / slot * slot..(at / slot + 1) * slot)
        }
        Target::Metadata | Target::Entry => {
            let (path, at) =
                changed(if matches!(target, Target::Entry) { "/log/" } else { "/metadata/" });
            (path, at..files[path].len().min(at + 512))
        }
        Target::Vote => {
            named("/log/").next_back().map(|(path, bytes)| (path, vote_record(bytes))).unwrap()
        }
        Target::EngineFile | Target::IdentityFile => {
            let names = if matches!(target, Target::EngineFile) {
                ["FLUSHED", "cookie"]
            } else {
                ["CURRENT", "member.json"]
            };
            named(random.pick(&names)).next().map(|(path, bytes)| (path, 1..bytes.len())).unwrap()
        }
    };
    let (file, bytes) = (File::options().write(true).open(path).unwrap(), &files[path]);
    let at = range.start + random.below(range.len() as u64) as usize;
    let is_new = matches!(target, Target::Leaf | Target::Metadata | Target::Entry);
    let (at, wrong) = match fault {
        Fault::FlippedBit => (at, vec![bytes[at] ^ 1 << random.below(8)]),
        Fault::LostWrite => {
            (range.start, range.map(|at| if is_new { former(path, at) } else { 0 }).collect())
        }
        // For a leaf, that is the intact one in the next slot.
        Fault::MisplacedWrite => {
            (range.start, bytes.iter().cycle().skip(range.end).take(range.len()).copied().collect())
        }
        Fault::Truncation => return file.set_len(at as u64).unwrap(),
    };
    assert!(!bytes[at..].starts_with(&wrong), "this is no damage");
    file.write_all_at(&wrong, at as u64).unwrap();
}

/// Puts keys in one transaction, and returns them and its revision.
async fn write(
    cluster: &Cluster,
    number: u64,
    value_bytes: usize,
) -> Result<(Keys, i64), tonic::Status> {
    let pair = |at| {
        (
            format!("data/{}", (number * 37 + at) % 500).into(),
            data::document((number, at), value_bytes).into(),
        )
    };
    let keys = Keys::from_iter((0..KEYS_PER_WRITE).map(pair));
    let puts = keys.clone().into_iter().map(|(key, value)| RequestOp {
        request: Some(Request::RequestPut(PutRequest { key, value, ..PutRequest::default() })),
    });
    let txn = TxnRequest { success: puts.collect(), ..TxnRequest::default() };
    let response = KvClient::new(cluster.channel(0)).txn(txn).await?.into_inner();
    Ok((keys, response.header.unwrap().revision))
}

/// Reads all keys from the member's own state, once that is up to date.
async fn read(cluster: &Cluster, member: usize) -> Keys {
    let range =
        RangeRequest { key: "data/".into(), range_end: "data0".into(), ..Default::default() };
    let attempt = async || KvClient::new(cluster.channel(member)).range(range.clone()).await.ok();
    let found = holdfast_harness::wait::eventually(LIMIT, "a read", attempt).await;
    found.into_inner().kvs.into_iter().map(|pair| (pair.key, pair.value)).collect()
}

/// Verifies all members at once. Returns whether each needed a repair.
async fn verify(cluster: &Cluster) -> Vec<bool> {
    let one = async |member| {
        let output = holdfast(&cluster.endpoint(member), &["verify", "--timeout", "2m"])
            .output()
            .await
            .unwrap();
        let text = String::from_utf8_lossy(&output.stdout);
        assert_eq!(code(&output), Some(0), "{text}");
        assert!(text.contains(": intact"), "{text}");
        text.contains("after a repair")
    };
    join_all(MEMBERS.map(one)).await
}

#[tokio::test]
async fn after_one_check_damaged_members_can_be_killed_and_have_everything() {
    let (seed, rounds) = (variable("SEED", 1), variable("DAMAGE_ROUNDS", 6));
    let mut cluster = cluster_of(3, &[]).await;
    let (mut random, mut expected) = (Random::new(seed), Keys::new());
    let (mut damaged, mut repaired) = (0, 0);
    for round in 0..rounds {
        cluster.extend_deadline(Duration::from_secs(120));
        let (target, fault, hits_all) = case(round as usize);
        let victims = if hits_all { MEMBERS.to_vec() } else { vec![random.pick(&MEMBERS)] };
        println!("SEED={seed}, round {round}: {fault:?} in {target:?} of {victims:?}");
        let earlier = MEMBERS.map(|member| files_below(&cluster.data_dir(member)));
        expected.extend(write(&cluster, round, 2_000).await.unwrap().0);
        join_all(MEMBERS.map(|member| read(&cluster, member))).await;
        // This also flushes the state.
        assert_eq!(verify(&cluster).await, [false; 3]);

        for member in victims.iter().copied() {
            damage(&cluster.data_dir(member), &earlier[member], target, fault, &mut random);
        }
        for (member, is_repaired) in verify(&cluster).await.into_iter().enumerate() {
            assert!(!is_repaired || victims.contains(&member), "member {member} was intact");
            repaired += usize::from(is_repaired);
        }
        damaged += victims.len();

        let term = cluster.term(0).await;
        cluster.kill_all();
        cluster.start_all().await;
        for member in MEMBERS {
            assert!(read(&cluster, member).await == expected, "member {member}");
            assert!(cluster.term(member).await > term, "member {member} has lost its vote");
        }
    }
    // A slot may have become free, or its leaf may have been written again.
    println!("{repaired} of {damaged} damaged members needed a repair");
    assert!(3 * repaired >= 2 * damaged);
}

#[tokio::test]
async fn members_under_load_and_compaction_report_no_damage() {
    let cluster = cluster_of(3, &["--snapshot-count", "10"]).await;
    let checks = variable("DAMAGE_ROUNDS", 2);
    cluster.extend_deadline(Duration::from_secs(120 * checks));
    let compactions = std::cell::Cell::new(0);
    let load = async {
        for number in 0..u64::MAX {
            // A busy machine may cause an election.
            let Ok((_, revision)) = write(&cluster, number, 4_000).await else { continue };
            if number % 3 == 2 {
                let compaction = CompactionRequest { revision, physical: false };
                let done = KvClient::new(cluster.channel(0)).compact(compaction).await;
                compactions.update(|count| count + u64::from(done.is_ok()));
            }
        }
    };
    let checking = async {
        let mut done = 0;
        while done < checks || compactions.get() < checks {
            assert_eq!(verify(&cluster).await, [false; 3]);
            done += 1;
        }
    };
    tokio::select! {
        () = load => {}
        () = checking => println!("{} compactions", compactions.get()),
    }
    for member in MEMBERS {
        assert_eq!(cluster.metric(member, "holdfast_state_rewrites_total").await, Some(0.0));
        assert!(!cluster.log(member).contains("the first reading"));
    }
}

#[tokio::test]
async fn status_shows_the_last_check_and_an_absent_member_fails_verify() {
    let (mut cluster, at) = member().await;
    let status = String::from_utf8(run(&at, &["status"]).await.stdout).unwrap();
    assert!(
        status.lines().any(|line| line.starts_with("verified") && line.ends_with(" ago")),
        "{status}"
    );
    let json = run(&at, &["verify", "--write-out", "json"]).await.stdout;
    let json: serde_json::Value = serde_json::from_slice(&json).unwrap();
    assert_eq!(json[0]["intact"], true);
    cluster.kill(0);
    assert_eq!(code(&run(&at, &["verify"]).await), Some(1));
}
