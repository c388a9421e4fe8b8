//! Each limit: the last value that is accepted, and the first that is refused.

use super::super::sessions::{self, READ, WRITE, enter, leave, open};
use super::histories::{
    Recorder, add_role, add_user, claimed, enqueue, grant_role, join, permit, user,
};
use super::*;
use holdfast_base::types::Incarnation;

pub fn all(version: ClusterVersion) -> Vec<History> {
    type Record = fn(&mut Recorder);
    let all: [(&str, Record); 11] = [
        ("as many alarms as there may be", alarms),
        ("as many claims on a key as are told apart", claims),
        ("as many holds of a lock as there may be", holds),
        ("as many releases by force as are remembered", forced_releases),
        ("as many users and roles as there may be", users_and_roles),
        ("the longest names and the largest role", sizes),
        ("enabling and changing authentication", authentication),
        ("leases around their deadline", leases),
        ("values and transactions", values_and_transactions),
        ("the first revision after a restore", skipped_revisions),
        ("two places with one token", one_token),
    ];
    let of_sessions: [(&str, Record); 5] = [
        ("as many places and holders as there may be", places_and_holders),
        ("as many past places of a lock as are kept", history_of_one_lock),
        ("as many past places of all locks as are kept", history_of_all_locks),
        ("busy queues of sessions", busy_queues),
        ("tombstones at the compacted revision", tombstones),
    ];
    let of_sessions = of_sessions.into_iter().filter(|_| version.number >= SESSIONS_SINCE);
    let of_users: [(&str, Record); 1] = [("the shares of the reserve and the history", shares)];
    let of_users = of_users.into_iter().filter(|_| version.number >= OWNERS_SINCE);
    let recorded = all.into_iter().chain(of_sessions).chain(of_users).map(|(name, record)| {
        let mut recorder = Recorder::new(name, version);
        record(&mut recorder);
        recorder.finish()
    });
    recorded.collect()
}

/// In a full store, each user takes locks until it is refused. Then all of them end, and overfill the history.
fn shares(recorder: &mut Recorder) {
    recorder.by = Some(Principal::Server);
    recorder.ok(alarms::raise(1, AlarmKind::NoSpace));
    for (lease, by) in [(1, "red"), (2, "blue")] {
        let name = by.repeat(16 << 10);
        recorder.by = Some(user(by, u64::MAX));
        let (owner, client) = (name.clone(), String::new());
        recorder.ok(sessions::command(
            lease,
            1,
            SessionAction::Open { ttl_seconds: 9, owner, client },
        ));
        let mut id = 1;
        while recorder.apply(enter(lease, id, &[(&name, READ)])).is_ok() {
            id += 1;
        }
    }
    recorder.by = Some(Principal::Server);
    for id in [2, 1].map(LeaseId) {
        recorder.ok(Command::revoke(id));
    }
    recorder.ok(Command::Compact { revision: 50 });
    recorder.ok(alarms::clear(1, AlarmKind::NoSpace));
}

fn alarms(recorder: &mut Recorder) {
    for member in 0..1_000 {
        recorder.ok(alarms::raise(member, AlarmKind::NoSpace));
    }
    recorder.rejected(alarms::raise(1_000, AlarmKind::NoSpace));
    recorder.rejected(alarms::raise(0, AlarmKind::Corrupt));
    recorder.ok(alarms::raise(0, AlarmKind::NoSpace));
    recorder.ok(alarms::clear(0, AlarmKind::NoSpace));
    recorder.ok(alarms::raise(0, AlarmKind::Corrupt));
}

/// The create revision of the first key in queue `n`.
fn token(recorder: &Recorder) -> i64 {
    recorder.machine().queue_head(b"n").map_or(0, |head| head.create_revision())
}

fn claims(recorder: &mut Recorder) {
    recorder.ok(grant(1, 60));
    let call = |number| Claim::new(String::new(), number);
    for max in [16, 17] {
        for number in 1..=max {
            recorder.ok(claimed("", number, enqueue("n", 1)));
        }
        let create_revision = token(recorder);
        for number in 1..=max {
            let claim = call(number).on_key(number == 1);
            recorder.ok(Command::Withdraw { key: key("n/1"), create_revision, claim });
        }
    }
}

fn holds(recorder: &mut Recorder) {
    recorder.ok(grant(1, 60));
    for number in 0..16 {
        recorder.ok(claimed(&number.to_string(), 1, join("n", 1)));
    }
    recorder.rejected(claimed("16", 1, join("n", 1)));
    recorder.ok(claimed("7", 2, join("n", 1)));
    recorder.ok(claimed("", 2, join("n", 1)));
    let token = token(recorder);
    for number in 0..16 {
        let (name, hold) = (key("n"), number.to_string());
        recorder.ok(Command::ReleaseHold(ReleaseHold { name, token, hold, client: String::new() }));
    }
}

fn forced_releases(recorder: &mut Recorder) {
    recorder.ok(grant(1, 60));
    for _ in 0..1_002 {
        recorder.ok(Command::put(put_on("n/1", "", 1)));
        let forced = Some(Force { by: "an operator".to_owned(), reason: String::new() });
        let token = token(recorder);
        recorder.ok(Command::Release(Release { forced, ..Release::new(key("n"), token) }));
    }
}

fn users_and_roles(recorder: &mut Recorder) {
    for number in 0..10_000 {
        recorder.ok(add_role(&number.to_string()));
    }
    recorder.rejected(add_role("one more"));
    for number in 0..10_000 {
        recorder.ok(add_user(&number.to_string()));
    }
    recorder.rejected(add_user("one more"));
    for number in 0..1_000 {
        recorder.ok(grant_role("0", &number.to_string()));
    }
    recorder.rejected(grant_role("0", "1000"));
    recorder.ok(grant_role("0", "0"));
}

fn sizes(recorder: &mut Recorder) {
    let name = |bytes| "x".repeat(bytes);
    recorder.ok(add_user(&name(1_024)));
    recorder.rejected(add_user(&name(1_025)));
    recorder.rejected(add_user(""));
    recorder.ok(add_role(&name(1_024)));
    recorder.rejected(add_role(&name(1_025)));
    recorder.rejected(add_role(""));
    recorder.ok(add_role("r"));
    // Each permission counts 16 bytes in addition to its key.
    recorder.ok(permit("r", one(&name((1 << 20) - 1_000 - 16)), PermissionKind::Read));
    recorder.rejected(permit("r", one(&name(1_000 - 16 + 1)), PermissionKind::Read));
    recorder.ok(permit("r", one(&name(1_000 - 16)), PermissionKind::Read));
}

fn authentication(recorder: &mut Recorder) {
    let auth = Command::Auth;
    let authenticate = |auth_revision| AuthChange::Authenticate {
        user: "root".to_owned(),
        token_sha256: [1; 32],
        auth_revision,
    };
    recorder.rejected(auth(authenticate(1)));
    recorder.rejected(auth(AuthChange::Enable));
    recorder.ok(add_user("root"));
    recorder.rejected(auth(AuthChange::Enable));
    recorder.ok(grant_role("root", "root"));
    recorder.ok(auth(AuthChange::Enable));
    let revision = recorder.machine().auth().revision();
    recorder.rejected(auth(authenticate(revision - 1)));
    recorder.ok(auth(authenticate(revision)));
    recorder.rejected(auth(authenticate(revision + 1)));
    recorder.by = Some(Principal::User { name: "root".to_owned(), auth_revision: revision });
    let root = || "root".to_owned();
    recorder.rejected(auth(AuthChange::UserDelete { name: root() }));
    recorder.rejected(auth(AuthChange::UserRevokeRole { user: root(), role: root() }));
    recorder.rejected(auth(AuthChange::RoleDelete { name: root() }));
    recorder.ok(Command::put(put("k", "v")));
    recorder.ok(add_role("r"));
    recorder.rejected(Command::put(put("k", "v")));
    recorder.ok(auth(AuthChange::Disable));
    recorder.ok(Command::put(put("k", "v")));
}

fn leases(recorder: &mut Recorder) {
    let expire = |recorder: &mut Recorder, id: i64| {
        let lease = recorder.machine().leases().get(LeaseId(id));
        let renewed_at_index = lease.map_or(0, |lease| lease.renewed_at_index);
        let leases = vec![ExpiredLease { id: LeaseId(id), renewed_at_index }];
        recorder.ok(Command::LeaseExpire { term: 1, leases });
    };
    for (id, ttl_seconds) in [(1, 5), (2, 5), (3, 0), (4, -1), (5, i64::MAX), (i64::MIN, 5)] {
        recorder.ok(grant(id, ttl_seconds));
        recorder.ok(Command::put(put_on(&format!("n/{id}"), "", id)));
    }
    for wait_ms in [4_999, 1, 1_000] {
        recorder.wait_ms(wait_ms);
        recorder.ok(Command::LeaseRenew { ids: vec![LeaseId(2)] });
        for id in [1, 2, 3, 4, 5, i64::MIN] {
            expire(recorder, id);
        }
    }
}

fn values_and_transactions(recorder: &mut Recorder) {
    for bytes in [0, 7, 8, 511, 512, 513, 70_000] {
        recorder.ok(Command::put(put("k", &"v".repeat(bytes))));
        recorder.ok(Command::put(put("k", &"w".repeat(bytes))));
    }
    let mut nested = txn(vec![], vec![TxnOp::Put(put("k", "deep"))], vec![]);
    for _ in 1..MAX_TXN_DEPTH {
        nested = txn(vec![], vec![TxnOp::Txn(nested)], vec![]);
    }
    recorder.ok(Command::txn(nested));
    let read = |revision| {
        let range = Range { revision, ..Range::all(one("k")) };
        Command::txn(txn(vec![], vec![TxnOp::Range(range), TxnOp::Put(put("j", ""))], vec![]))
    };
    let compacted = recorder.machine().store().revision() - 2;
    recorder.ok(Command::Compact { revision: compacted });
    recorder.rejected(Command::Compact { revision: compacted });
    recorder.rejected(read(compacted - 1));
    recorder.ok(read(compacted));
    let current = recorder.machine().store().revision();
    recorder.ok(read(current));
    recorder.rejected(read(current + 2));
    recorder.rejected(Command::Compact { revision: current + 2 });
}

fn one_token(recorder: &mut Recorder) {
    let places = [("n/1", 1), ("n/2", 2)].map(|(place, lease)| {
        recorder.ok(grant(lease, 60));
        TxnOp::Put(put_on(place, "", lease))
    });
    recorder.ok(Command::txn(txn(vec![], places.into(), vec![])));
    let fences = vec![Fence { name: key("n"), token: token(recorder) }];
    let write = Command::Write(Write { fences, ..Write::new(KvWrite::Put(put("k", "v"))) });
    recorder.ok(write.clone());
    recorder.ok(unlock(key("n/1")));
    recorder.rejected(write);
}

fn compact_all(recorder: &mut Recorder) {
    recorder.ok(Command::Compact { revision: recorder.machine().store().revision() });
}

fn skipped_revisions(recorder: &mut Recorder) {
    for unix_ms in [1_700_000_000_000, 1_800_000_000_000] {
        recorder.ok(Command::put(put("k", "v")));
        compact_all(recorder);
        recorder.ok(Command::name_incarnation(Incarnation::new(unix_ms, 7)));
    }
}

fn tombstones(recorder: &mut Recorder) {
    for write in [Command::put(put("k", "v")), Command::delete(delete(one("k")))] {
        recorder.ok(write);
        recorder.ok(Command::DropTombstones);
        compact_all(recorder);
        recorder.ok(Command::DropTombstones);
    }
}

fn places_and_holders(recorder: &mut Recorder) {
    recorder.ok(open(1));
    for id in 1..=10_000 {
        recorder.ok(enter(1, id, &[("n", READ)]));
    }
    recorder.rejected(enter(1, 10_001, &[("n", READ)]));
    recorder.ok(open(2));
    recorder.ok(enter(2, 1, &[("n", READ)]));
    recorder.ok(leave(1, 7));
}

fn history_of_one_lock(recorder: &mut Recorder) {
    recorder.ok(open(1));
    for _ in 0..200 {
        for command in
            [enter(1, 1, &[("n", WRITE)]), enter(1, 2, &[("n", WRITE)]), leave(1, 2), leave(1, 1)]
        {
            recorder.ok(command);
        }
    }
}

/// Exceeds the number of rows with short owners, and then their size with long ones.
fn history_of_all_locks(recorder: &mut Recorder) {
    let names: Vec<String> = (0..250).map(|number| number.to_string()).collect();
    let wants: Vec<_> = names.iter().map(|name| (name.as_str(), WRITE)).collect();
    for (lease, owner_bytes, rounds) in [(1, 0, 82), (2, 1_000, 18)] {
        let (owner, client) = ("x".repeat(owner_bytes), String::new());
        recorder.ok(sessions::command(
            lease,
            1,
            SessionAction::Open { ttl_seconds: 9, owner, client },
        ));
        for _ in 0..rounds {
            recorder.ok(enter(lease, 1, &wants));
            recorder.ok(leave(lease, 1));
        }
    }
}

/// Weights and limits at their edges, without the alarms and refusals of the random histories.
fn busy_queues(recorder: &mut Recorder) {
    let mut random = Random::new(0);
    for id in 1..5_000 {
        recorder.wait_ms(random.below(50));
        // Rejections are recorded like all answers.
        let _ = recorder.apply(sessions::random_command(&mut random, recorder.machine(), id));
    }
}
