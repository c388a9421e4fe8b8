//! Bytes as this release writes them, which every later one must read.
//!
//! Each file in `tests/formats/golden/` holds lines of a name and the bytes in hexadecimal. Changing one
//! changes a stored or sent format: raise its version, keep reading the old one, and add lines
//! rather than change them. `HOLDFAST_GOLDEN=record` rewrites the files. Messages with private
//! types are tested in their own modules, with files here.

#[path = "golden/client_messages.rs"]
mod client_messages;

use std::collections::{BTreeMap, BTreeSet};
use std::future::Future;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use bytes::Bytes;
use futures::executor::block_on;
use holdfast_base::types::{KeyRange, LeaseId, MemberId, Timestamp};
use holdfast_base::vfs::{MemVfs, Vfs};
use holdfast_lock::etcd::leader::{QueuedKey as Place, WaitResult};
use holdfast_messages::pb::peer::Frame;
use holdfast_mvcc::{Compare, CompareResult, CompareTarget, DeleteRange, Put, Range, Txn, TxnOp};
use holdfast_raft::log_store::{LogOptions, LogStore, WriterMode};
use holdfast_raft::snapshot::RaftState;
use holdfast_raft::types::{LogEntry, LogId, Payload, PeerNode, Raft, SnapshotMeta, Vote};
use holdfast_raft::{frame, wire};
use holdfast_sled_store::{Batch, Engine, Memory};
use holdfast_state_machine::testing::{crash, from_address, resign, unlock};
use holdfast_state_machine::{
    Alarm, AlarmAction, AlarmKind, AuthChange, Claim, ClusterVersion, Command, CommandEntry, Enter,
    ExpiredLease, Fence, Force, GiveUpCause, GivenUpHold, Join, KvWrite, Machine, Note,
    OLDEST_LOGIN, Origin, PasswordHash, Permission, PermissionKind, Position, Principal, Proclaim,
    Relax, Release, ReleaseHold, RequestRelease, SessionAction, SessionCommand, Want, Write,
    WriteNumber,
};
use openraft::alias::{CommittedLeaderIdOf, StoredMembershipOf};
use openraft::raft::{
    AppendEntriesRequest, StreamAppendError, StreamAppendResult, TransferLeaderError,
    TransferLeaderRequest, TransferLeaderResponse, VoteRequest, VoteResponse,
};
use openraft::storage::{RaftLogReader, RaftLogStorage, RaftLogStorageExt};
use openraft::{EntryPayload, Membership};
use serde::Serialize;
use serde::de::DeserializeOwned;

use holdfast_base::golden::{Lines, compare, golden};

fn bytes(text: &str) -> Bytes {
    Bytes::copy_from_slice(text.as_bytes())
}

fn put() -> Put {
    let (key, value) = (bytes("key"), Some(bytes("value")));
    Put { key, value, lease: Some(LeaseId(0x1234)), prev_kv: true }
}

fn delete() -> DeleteRange {
    DeleteRange { range: KeyRange::prefix(b"pre"), prev_kv: false }
}

fn txn() -> Txn {
    let compare = |target| Compare {
        range: KeyRange::from_wire(bytes("key"), Bytes::new()),
        result: CompareResult::NotEqual,
        target,
    };
    let targets = [
        CompareTarget::Version(1),
        CompareTarget::Create(2),
        CompareTarget::Mod(300),
        CompareTarget::Value(bytes("value")),
        CompareTarget::Lease(-5),
    ];
    let nested =
        Txn { compares: Vec::new(), success: vec![TxnOp::Put(put())], failure: Vec::new() };
    Txn {
        compares: targets.map(compare).into(),
        success: vec![TxnOp::Range(Range::all(KeyRange::prefix(b""))), TxnOp::Txn(nested)],
        failure: vec![TxnOp::DeleteRange(delete())],
    }
}

fn enqueue() -> Join {
    Join { value: bytes("v"), rewrite: true, ..Join::new(bytes("lock"), LeaseId(7)) }
}

/// One of each command, in the order of their numbers.
fn commands() -> Vec<(&'static str, Command)> {
    let (by, reason) = ("ops".to_owned(), "stuck".to_owned());
    let key = bytes("lock/7");
    let urls = vec!["http://m1:2379".to_owned()];
    let proclaim = Proclaim {
        key: key.clone(),
        create_revision: 9,
        value: bytes("new"),
        lease: LeaseId::NONE,
    };
    let join = Join {
        owner: Some("job".to_owned()),
        client: Some("10.0.0.1:5".to_owned()),
        owns_lease: true,
        ..enqueue()
    };
    let forced = Some(Force { by: by.clone(), reason: reason.clone() });
    vec![
        ("0-put", Command::put(put())),
        ("1-delete-range", Command::delete(delete())),
        ("2-txn", Command::txn(txn())),
        ("3-compact", Command::Compact { revision: 300 }),
        ("4-lease-grant", Command::grant(LeaseId(7), 60)),
        ("5-lease-revoke", Command::revoke(LeaseId(-7))),
        ("6-lease-renew", Command::LeaseRenew { ids: vec![LeaseId(7), LeaseId(8)] }),
        (
            "7-lease-expire",
            Command::LeaseExpire {
                term: 3,
                leases: vec![ExpiredLease { id: LeaseId(7), renewed_at_index: 70_000 }],
            },
        ),
        ("8-tick", Command::Tick),
        ("9-enqueue", Command::Join(enqueue())),
        ("10-leave", resign(key.clone(), 9)),
        ("11-unlock", unlock(key.clone())),
        (
            "12-publish-member",
            Command::PublishMember { id: MemberId(1), name: "m1".to_owned(), client_urls: urls },
        ),
        ("13-proclaim", Command::Proclaim(proclaim)),
        (
            "14-fenced",
            Command::Write(Write {
                fences: vec![Fence { name: bytes("lock"), token: 9 }],
                ..Write::new(KvWrite::DeleteRange(delete()))
            }),
        ),
        ("15-join", Command::Join(join)),
        ("16-release", Command::Release(Release { forced, ..Release::new(bytes("lock"), 9) })),
        (
            "17-ask-release",
            Command::RequestRelease(RequestRelease { name: bytes("lock"), token: 0, by, reason }),
        ),
        ("18-told", Command::AckReleaseRequest { key, create_revision: 9 }),
        ("19-alarm", Command::Alarm(AlarmAction::Raise(alarm()))),
    ]
}

fn alarm() -> Alarm {
    Alarm { member: MemberId(0x1122), kind: AlarmKind::NoSpace }
}

fn entry_of(command: Command) -> CommandEntry {
    let origin = Origin { member: MemberId(0x1122_3344_5566_7788), call: 99 };
    CommandEntry { at: Timestamp(1_000_000), origin, command, principal: None }
}

/// One of each, in the order of their numbers.
fn auth_changes() -> Vec<(&'static str, AuthChange)> {
    let (user, role) = ("alice".to_owned(), "r".to_owned());
    let password_hash = PasswordHash("$2a$04$hash".to_owned());
    let permission = |start: &'static str, end: &'static str, kind| Permission {
        range: KeyRange::from_wire(bytes(start), bytes(end)),
        kind,
    };
    let token_sha256 = [0xab; 32];
    let grant = |permission| AuthChange::RoleGrantPermission { role: role.clone(), permission };
    vec![
        ("20.0-auth-enable", AuthChange::Enable),
        ("20.1-auth-disable", AuthChange::Disable),
        (
            "20.2-authenticate",
            AuthChange::Authenticate { user: user.clone(), token_sha256, auth_revision: 300 },
        ),
        (
            "20.3-user-add",
            AuthChange::UserAdd { name: user.clone(), password_hash: Some(password_hash.clone()) },
        ),
        ("20.4-user-delete", AuthChange::UserDelete { name: user.clone() }),
        (
            "20.5-user-change-password",
            AuthChange::UserChangePassword { name: user.clone(), password_hash },
        ),
        (
            "20.6-user-grant-role",
            AuthChange::UserGrantRole { user: user.clone(), role: role.clone() },
        ),
        ("20.7-user-revoke-role", AuthChange::UserRevokeRole { user, role: role.clone() }),
        ("20.8-role-add", AuthChange::RoleAdd { name: role.clone() }),
        ("20.9-role-delete", AuthChange::RoleDelete { name: role.clone() }),
        ("20.10-grant-read", grant(permission("k", "", PermissionKind::Read))),
        ("20.10-grant-write", grant(permission("k", "z", PermissionKind::Write))),
        ("20.10-grant-both", grant(permission("k", "\0", PermissionKind::ReadWrite))),
        ("20.10-grant-unknown", grant(permission("q", "", PermissionKind::Unknown(7)))),
        (
            "20.11-role-revoke-permission",
            AuthChange::RoleRevokePermission { role, range: KeyRange::prefix(b"k") },
        ),
    ]
}

fn claimed(join: Join) -> Command {
    Command::Join(Join { claim: Some(Claim { hold: "backup".to_owned(), call: 300 }), ..join })
}

/// The commands with higher numbers.
fn later_commands() -> Vec<(&'static str, Command)> {
    let key = bytes("lock/7");
    let claim = Claim { hold: String::new(), call: 0 };
    let client = "10.0.0.1:5".to_owned();
    let release = ReleaseHold {
        name: bytes("lock"),
        token: 9,
        hold: "backup".to_owned(),
        client: String::new(),
    };
    let version = ClusterVersion {
        number: 1,
        release: holdfast_base::types::Release { major: 0, minor: 2, patch: 0 },
    };
    let write = Write::new(KvWrite::Put(put()));
    let write_from = Write { client: client.clone(), ..write };
    let given_up = Release::new(bytes("lock"), 9);
    let release_from = Release { lease: LeaseId(7), client: Some(client.clone()), ..given_up };
    vec![
        ("21.0-claimed-enqueue", claimed(enqueue())),
        ("21.2-claimed-enqueue-from", claimed(Join { client: Some(client), ..enqueue() })),
        ("22-withdraw", Command::Withdraw { key, create_revision: 9, claim }),
        ("23-release-hold", Command::ReleaseHold(release)),
        ("24-raise-version", Command::RaiseVersion(version)),
        ("25-write-from", Command::Write(write_from)),
        ("26-release-from", Command::Release(release_from)),
        ("27-drop-tombstones", Command::DropTombstones),
        ("14-delete-data", Command::Write(Write::new(KvWrite::DeleteData(delete())))),
    ]
}

/// The commands of sessions, in an order in which they succeed.
fn session_commands() -> Vec<(&'static str, Command)> {
    let (owner, client) = ("worker".to_owned(), "10.0.0.1:5".to_owned());
    let wants = vec![Want { name: bytes("lock"), weight: 2, limit: 300, value: bytes("v") }];
    let enter = Enter { only_if_free: true, ..Enter::new(5, wants) };
    let relax = Relax { id: 5, name: bytes("lock"), weight: 1, limit: 301 };
    let write = Write::new(KvWrite::Put(put()));
    let shared = vec![Fence { name: bytes("lock"), token: 2 }];
    let write = Write { client: client.clone(), ..write };
    let of = |epoch, action| Command::Session(SessionCommand { lease: LeaseId(7), epoch, action });
    vec![
        (
            "28-session-open",
            of(1, SessionAction::Open { ttl_seconds: 10, owner, client: client.clone() }),
        ),
        ("28-session-enter", of(1, SessionAction::Enter(enter))),
        ("28-session-relax", of(1, SessionAction::Relax(relax))),
        ("28-session-detach", of(1, SessionAction::DETACH)),
        ("28-session-attach", of(2, SessionAction::Attach { client })),
        ("28-session-leave", of(2, SessionAction::Leave { id: 5 })),
        ("28-session-close", of(2, SessionAction::Close)),
        ("29-fenced-shared", Command::Write(Write { shared_fences: shared, ..write })),
        (
            "30-expire-requests",
            Command::ExpireRequests(vec![(
                ExpiredLease { id: LeaseId(7), renewed_at_index: 300 },
                5,
            )]),
        ),
        (
            "28-session-login",
            of(
                2,
                SessionAction::RememberLogin { token_sha256: [7; 32], auth_revision: OLDEST_LOGIN },
            ),
        ),
        ("31-note-clock", Command::Note(Note::Clock { since: Timestamp(300), offset_ms: -2 })),
        ("31-note-backup", Command::Note(Note::Backup { unix_seconds: 300 })),
        ("31-note-exit", Command::Note(Note::Exit { name: bytes("lock"), token: 2, code: 3 })),
    ]
}

#[test]
fn a_session_and_its_place() {
    let (mut machine, mut engine) = (Machine::new(), Memory::new());
    let commands = session_commands().into_iter().take(4).map(|(_, command)| command);
    let raise = Command::RaiseVersion(ClusterVersion::SUPPORTED);
    for (command, index) in [raise].into_iter().chain(commands).zip(1..) {
        let mut batch = Batch::default();
        let outcome = machine.apply(Position { term: 1, index }, &entry_of(command), &mut batch);
        outcome.expect("applied").reply.expect("not rejected");
        engine.apply(batch).expect("stored");
    }
    let mut written = Lines::new();
    for (key, value) in machine.image().table_pairs().after(0).filter(|(key, _)| key[0] == b'h') {
        written.extend([("h-key".to_owned(), key.clone()), ("h-value".to_owned(), value.clone())]);
    }
    for table in ["h", "s", "i"] {
        let mut collect = |key: &[u8], value: &[u8]| {
            written.push((format!("{table}-key"), key.to_vec()));
            written.push((format!("{table}-value"), value.to_vec()));
            true
        };
        engine.scan(table.as_bytes(), &mut collect).expect("scanned");
    }
    compare("stored_sessions.txt", &written);
    assert_eq!(Machine::load(&engine).expect("it loads").hash(), machine.hash());
}

#[test]
fn the_longest_ttl_of_a_week() {
    compare("stored_ttls.txt", &[("t-value".to_owned(), stored_history(7, b"t"))].into());
}

#[test]
fn the_tombstone_of_a_place() {
    let key = holdfast_mvcc::stored::record_key(holdfast_base::types::Revision::first_of(3));
    let values =
        [2, 3].map(|version| (format!("r-value-{version}"), stored_history(version, &key)));
    compare("stored_tombstones.txt", &values.into());
}

#[test]
fn a_place_in_the_history_of_its_lock() {
    let row = b"e\0\0\0\0\0\0\0\0";
    let values = [("e-value", 2, &row[..]), ("e-value-3", 3, row), ("n-value", 3, b"n")];
    let values = values.map(|(name, version, key)| (name.to_owned(), stored_history(version, key)));
    compare("stored_history.txt", &values.into());
}

fn stored_history(number: u32, key: &[u8]) -> Vec<u8> {
    let (mut machine, mut engine) = (Machine::new(), Memory::new());
    let (name, by, reason) = (bytes("lock"), "ops".to_owned(), "stuck".to_owned());
    let ask =
        RequestRelease { name: name.clone(), token: 2, by: by.clone(), reason: "soon".into() };
    let release = Release { forced: Some(Force { by, reason }), ..Release::new(name, 2) };
    let release = Release { client: Some("10.0.0.9:9".to_owned()), ..release };
    let commands = [Command::RaiseVersion(ClusterVersion { number, ..ClusterVersion::SUPPORTED })]
        .into_iter()
        .chain(session_commands().into_iter().take(2).map(|(_, command)| command))
        .chain([Command::RequestRelease(ask), Command::Release(release)])
        .chain(
            session_commands()
                .into_iter()
                .map(|(_, it)| it)
                .filter(|it| number >= 3 && matches!(it, Command::Note(_))),
        );
    for (command, index) in commands.zip(1..) {
        let mut batch = Batch::default();
        let entry = CommandEntry { at: Timestamp(index * 1_000), ..entry_of(command) };
        let outcome = machine.apply(Position { term: 1, index }, &entry, &mut batch);
        outcome.expect("applied").reply.expect("not rejected");
        engine.apply(batch).expect("stored");
    }
    assert_eq!(Machine::load(&engine).expect("it loads").hash(), machine.hash());
    engine.get(key).expect("read").expect("it is stored")
}

/// All commands, and one in the name of each kind of principal.
fn entries() -> Vec<(&'static str, CommandEntry)> {
    let changes = auth_changes().into_iter().map(|(name, it)| (name, Command::Auth(it)));
    let commands = commands().into_iter().chain(changes).chain(later_commands());
    let mut entries: Vec<_> = commands.map(|(name, command)| (name, entry_of(command))).collect();
    let put = entry_of(Command::put(put()));
    let user = Principal::User { name: "alice".to_owned(), auth_revision: 300 };
    let by = |principal| CommandEntry { principal: Some(principal), ..put.clone() };
    entries.push(("0-put-by-server", by(Principal::Server)));
    entries.push(("0-put-by-user", by(user)));
    entries.extend(session_commands().into_iter().map(|(name, it)| (name, entry_of(it))));
    entries.extend(account_commands().into_iter().map(|(name, it)| (name, entry_of(it))));
    let grant = Command::LeaseGrant { id: LeaseId(7), ttl_seconds: 60, is_for_lock: true };
    entries.push(("32-lease-grant-for-lock", entry_of(grant)));
    entries.extend(endings().map(|(name, it)| (name, entry_of(it))));
    let detach = SessionAction::Detach { unreported: vec![5, 300] };
    let detach = SessionCommand { lease: LeaseId(7), epoch: 1, action: detach };
    entries.push(("28-session-detach-unreported", entry_of(Command::Session(detach))));
    entries.push(("34-numbered", entry_of(numbered(1, KvWrite::Put(self::put())))));
    entries.extend(annotated().map(|(name, it)| (name, entry_of(it))));
    entries
}

fn annotated() -> [(&'static str, Command); 2] {
    use holdfast_state_machine::{RequestKind, testing::sessions};

    let enter = sessions::annotated(6, "vote", RequestKind::Election, "order 7");
    let enter = SessionCommand { lease: LeaseId(7), epoch: 1, action: SessionAction::Enter(enter) };
    let join = Join { label: "order 8".to_owned(), ..Join::new(bytes("other"), LeaseId(7)) };
    [("28-session-annotated-enter", Command::Session(enter)), ("35-labelled-join", claimed(join))]
}

#[test]
fn places_and_a_row_of_the_history_with_labels() {
    let mut member = holdfast_state_machine::testing::Member::new();
    member.ok(Command::RaiseVersion(ClusterVersion::SUPPORTED));
    member.ok(session_commands().remove(0).1);
    annotated().into_iter().for_each(|(_, command)| _ = member.ok(command));
    let places = member.machine.image().flatten().filter(|(key, _)| key[0] == b'h');
    let mut written = Lines::from_iter(places.map(|(_, value)| ("h-value".to_owned(), value)));
    let mut add = |member: &holdfast_state_machine::testing::Member, table: &str| {
        let mut collect = |_: &[u8], value: &[u8]| {
            written.push((format!("{table}-value"), value.to_vec()));
            true
        };
        member.engine.scan(table.as_bytes(), &mut collect).expect("scanned");
    };
    add(&member, "i");
    let forced = Some(Force { by: "ops".to_owned(), reason: "stuck".to_owned() });
    member.ok(Command::Release(Release { forced, ..Release::new(bytes("other"), 3) }));
    add(&member, "e");
    add(&member, "f");
    assert_eq!(written.len(), 5);
    compare("stored_labels.txt", &written);
}

fn numbered(slot: u16, op: KvWrite) -> Command {
    let (lease, number, checksum) = (LeaseId(7), 300 + u64::from(slot), op.checksum());
    let number = WriteNumber { lease, number, slot, abandoned: 2, checksum, has_room: slot < 9 };
    Command::Write(Write { number: Some(number), ..Write::new(op) })
}

#[test]
fn receipts_and_the_request_of_a_forced_release() {
    use holdfast_state_machine::testing::{self, Member, one, put_on};

    let mut member = Member::new();
    member.ok(Command::RaiseVersion(ClusterVersion::SUPPORTED));
    session_commands().into_iter().take(2).for_each(|(_, command)| _ = member.ok(command));
    let forced = Some(Force { by: "ops".to_owned(), reason: "stuck".to_owned() });
    member.ok(Command::Release(Release { forced, ..Release::new(bytes("lock"), 2) }));
    let swap = Put { prev_kv: true, ..put_on("k", "v", 7) };
    let take = DeleteRange { range: one("k"), prev_kv: true };
    let nested = testing::txn(vec![], vec![TxnOp::DeleteRange(take.clone())], vec![]);
    let read = TxnOp::Range(Range::all(one("k")));
    let all =
        testing::txn(vec![], vec![TxnOp::Put(swap.clone()), read, TxnOp::Txn(nested)], vec![]);
    let writes = [
        (0, KvWrite::Put(swap.clone())),
        (1, KvWrite::Txn(all)),
        (2, KvWrite::Put(put_on("k", "v", 8))),
        (3, KvWrite::DeleteRange(take)),
        (9, KvWrite::Put(swap)),
    ];
    writes.into_iter().for_each(|(slot, op)| _ = member.apply(numbered(slot, op)));
    let mut written = Lines::new();
    for table in ["f", "w"] {
        let mut collect = |key: &[u8], value: &[u8]| {
            let number = written.len() / 2;
            written.push((format!("{table}-key-{number}"), key.to_vec()));
            written.push((format!("{table}-value-{number}"), value.to_vec()));
            true
        };
        member.engine.scan(table.as_bytes(), &mut collect).expect("scanned");
    }
    assert_eq!(written.len(), 12);
    compare("stored_receipts.txt", &written);
}

fn endings() -> [(&'static str, Command); 6] {
    let call = |command| from_address("10.0.0.9:9", command);
    let release =
        ReleaseHold { name: bytes("lock"), token: 2, hold: "a".to_owned(), client: String::new() };
    let holds = GiveUpCause::ALL.map(|cause| GivenUpHold { name: bytes("lock"), token: 2, cause });
    [
        ("33-lease-revoke", call(Command::revoke(LeaseId(7)))),
        ("33-unlock", call(unlock(bytes("lock/7")))),
        ("33-leave", call(resign(bytes("lock/7"), 2))),
        ("33-release-hold", call(Command::ReleaseHold(release))),
        ("33-crash", call(crash(LeaseId(7)))),
        ("33-given-up", Command::ReportLosses(holds.into())),
    ]
}

#[test]
fn a_revoked_and_a_given_up_place_in_the_history() {
    let [(_, revoke), .., (_, report)] = endings();
    let close = SessionCommand { lease: LeaseId(7), epoch: 1, action: SessionAction::Close };
    let stored = |(name, end): (&str, Command)| {
        let (mut machine, mut engine) = (Machine::new(), Memory::new());
        let hold = session_commands().into_iter().take(2).map(|(_, command)| command);
        let commands =
            [Command::RaiseVersion(ClusterVersion { number: 5, ..ClusterVersion::SUPPORTED })]
                .into_iter()
                .chain(hold);
        for (command, index) in commands.chain([end, report.clone()]).zip(1..) {
            let mut batch = Batch::default();
            let outcome =
                machine.apply(Position { term: 1, index }, &entry_of(command), &mut batch);
            outcome.expect("applied").reply.expect("not rejected");
            engine.apply(batch).expect("stored");
        }
        let value = engine.get(b"e\0\0\0\0\0\0\0\0").expect("read").expect("it is stored");
        (name.to_owned(), value)
    };
    let ends = [("e-value-revoked", revoke), ("e-value-given-up", Command::Session(close))];
    compare("stored_endings.txt", &ends.map(stored).into());
}

/// The commands of cluster version 4, in an order in which they succeed.
fn account_commands() -> Vec<(&'static str, Command)> {
    let (name, password_hash) = (|| "root".to_owned(), PasswordHash("new".to_owned()));
    let (token_sha256, auth_revision) = ([7; 32], 4);
    let rotate =
        AuthChange::UserRotatePassword { name: name(), password_hash, old_ends_unix_seconds: 300 };
    let old_login =
        AuthChange::AuthenticateWithOldPassword { user: name(), token_sha256, auth_revision };
    let action = SessionAction::RememberLogin { token_sha256, auth_revision };
    vec![
        ("auth-rotate", Command::Auth(rotate)),
        ("auth-old-login", Command::Auth(old_login)),
        (
            "auth-backups",
            Command::Auth(AuthChange::UserAllowBackups { name: name(), allowed: true }),
        ),
        (
            "28-session-login-at",
            Command::Session(SessionCommand { lease: LeaseId(7), epoch: 1, action }),
        ),
        (
            "auth-end-old",
            Command::Auth(AuthChange::UserEndOldPassword { name: name(), replaced_at: 4 }),
        ),
    ]
}

#[test]
fn a_user_with_two_passwords_and_its_session() {
    let (mut machine, mut engine) = (Machine::new(), Memory::new());
    let (root, password_hash) = (|| "root".to_owned(), Some(PasswordHash("old".to_owned())));
    let preparation = [
        Command::RaiseVersion(ClusterVersion::SUPPORTED),
        Command::Auth(AuthChange::UserAdd { name: root(), password_hash }),
        Command::Auth(AuthChange::UserGrantRole { user: root(), role: root() }),
        Command::Auth(AuthChange::Enable),
        session_commands().remove(0).1,
    ];
    let commands = account_commands().into_iter().take(4).map(|(_, command)| command);
    for (command, index) in preparation.into_iter().chain(commands).zip(1..) {
        let mut batch = Batch::default();
        let entry = CommandEntry { principal: Some(Principal::Server), ..entry_of(command) };
        let outcome = machine.apply(Position { term: 1, index }, &entry, &mut batch);
        outcome.expect("applied").reply.expect("not rejected");
        engine.apply(batch).expect("stored");
    }
    let stored = |key: &[u8]| engine.get(key).expect("read").expect("it is stored");
    let values = [("u-value", stored(b"uroot")), ("s-value", stored(b"s\0\0\0\0\0\0\0\x07"))];
    compare("stored_accounts.txt", &values.map(|(name, it)| (name.to_owned(), it)).into());
    assert_eq!(Machine::load(&engine).expect("it loads").hash(), machine.hash());
}

#[test]
fn the_lease_of_a_user_and_its_charge_in_a_full_store() {
    let (mut machine, mut engine) = (Machine::new(), Memory::new());
    let alice = Principal::User { name: "alice".to_owned(), auth_revision: 1 };
    let steps = [
        (Principal::Server, Command::RaiseVersion(ClusterVersion::SUPPORTED)),
        (Principal::Server, Command::Alarm(AlarmAction::Raise(alarm()))),
        (alice.clone(), Command::LeaseGrant { id: LeaseId(7), ttl_seconds: 60, is_for_lock: true }),
        (alice, claimed(enqueue())),
    ];
    for ((by, command), index) in steps.into_iter().zip(1..) {
        let mut batch = Batch::default();
        let entry = CommandEntry { principal: Some(by), ..entry_of(command) };
        let outcome = machine.apply(Position { term: 1, index }, &entry, &mut batch);
        outcome.expect("applied").reply.expect("not rejected");
        engine.apply(batch).expect("stored");
    }
    let stored = |key: &[u8]| engine.get(key).expect("read").expect("it is stored");
    let values = [("l-value", stored(b"l\0\0\0\0\0\0\0\x07")), ("v-value", stored(b"valice"))];
    compare("stored_owners.txt", &values.map(|(name, it)| (name.to_owned(), it)).into());
    assert_eq!(Machine::load(&engine).expect("it loads").hash(), machine.hash());
}

#[test]
fn entries_of_each_command() {
    let encoded = |(name, entry): (&str, CommandEntry)| (name.to_owned(), entry.encode().to_vec());
    compare("entries.txt", &entries().into_iter().map(encoded).collect());
    for ((name, entry), (_, bytes)) in entries().into_iter().zip(golden("entries.txt")) {
        assert_eq!(CommandEntry::decode(1, &bytes).expect(name), entry, "{name}");
        let later = [&[4], &bytes[1..]].concat();
        let refused = CommandEntry::decode(1, &later).expect_err("a later format").to_string();
        assert!(refused.contains("format"), "{refused}");
    }
}

fn log_id(term: u64, index: u64) -> LogId {
    LogId { leader_id: CommittedLeaderIdOf::<Raft>::new(term), index }
}

fn membership() -> Membership<u64, PeerNode> {
    let node = |n: u64| {
        let peer_urls = vec![format!("http://m{n}:2380")];
        (n, PeerNode { name: format!("m{n}"), peer_urls })
    };
    let nodes: BTreeMap<u64, PeerNode> = (1..=3).map(node).collect();
    Membership::new(vec![BTreeSet::from([1, 2])], nodes).expect("a membership")
}

fn log_entries() -> Vec<LogEntry> {
    let normal = EntryPayload::Normal(Payload(bytes("a proposal")));
    [EntryPayload::Membership(membership()), EntryPayload::Blank, normal]
        .into_iter()
        .zip(0..)
        .map(|(payload, index)| LogEntry { log_id: log_id(1, index), payload })
        .collect()
}

fn open_log(vfs: &MemVfs) -> std::io::Result<LogStore> {
    let options = LogOptions {
        segment_bytes: 1024,
        writer_mode: WriterMode::Inline,
        ..LogOptions::default()
    };
    LogStore::open(Arc::new(vfs.clone()), PathBuf::from("/log"), options)
}

fn wait<T>(future: impl Future<Output = std::io::Result<T>>) -> T {
    block_on(future).expect("the log works")
}

const SEGMENT: &str = "/log/0000000001-00000000000000000000.log";

#[test]
fn a_log_segment_with_each_record() {
    let vfs = MemVfs::default();
    let mut log = open_log(&vfs).expect("a new log");
    wait(log.save_vote(&Vote::new(1, 2)));
    block_on(log.clone().blocking_append(log_entries())).expect("appended");
    wait(log.save_committed(Some(log_id(1, 1))));
    wait(log.truncate_after(Some(log_id(1, 1))));
    wait(log.purge(log_id(1, 0)));
    log.close().expect("closed");
    let mut written = vfs.read(Path::new(SEGMENT)).expect("a segment");
    let length = written.len();
    written.truncate(length - written.iter().rev().take_while(|byte| **byte == 0).count());
    compare("log_segment.txt", &vec![("segment-2".to_owned(), written)]);

    let (_, mut found) = golden("log_segment.txt").remove(0);
    found.resize(length, 0);
    let vfs = MemVfs::default();
    vfs.create_dir_all(Path::new("/log")).expect("made");
    vfs.create(Path::new(SEGMENT)).expect("made").write_at(0, &found).expect("written");
    let mut log = open_log(&vfs).expect("the golden log opens");
    assert_eq!(wait(log.read_vote()), Some(Vote::new(1, 2)));
    assert_eq!(wait(log.read_committed()), Some(log_id(1, 1)));
    assert_eq!(wait(log.get_log_state()).last_purged_log_id, Some(log_id(1, 0)));
    assert_eq!(wait(log.try_get_log_entries(..)), log_entries()[1..2]);
}

#[test]
fn stored_pairs_of_each_table() {
    let mut machine = Machine::load(&Memory::new()).expect("an empty state");
    let mut engine = Memory::new();
    let of = |name: &str| {
        let mut named = commands().into_iter().filter(|(known, _)| *known == name);
        named.next().expect("a command of that name").1
    };
    let plain = Command::put(Put { lease: Some(LeaseId::NONE), prev_kv: false, ..put() });
    let force = Command::Release(Release {
        forced: Some(Force { by: "ops".to_owned(), reason: "stuck".to_owned() }),
        ..Release::new(bytes("lock"), 3)
    });
    let other = Command::grant(LeaseId(8), 30);
    let Command::Join(join) = of("15-join") else { unreachable!("it is a join") };
    let next = Command::Join(Join { lease: LeaseId(8), ..join.clone() });
    let changes = auth_changes();
    let change = |at: usize| Command::Auth(changes[at].1.clone());
    let steps = [
        Command::Alarm(AlarmAction::BeginDigest),
        plain,
        of("4-lease-grant"),
        of("15-join"),
        other,
        next,
        force,
        of("12-publish-member"),
        Command::delete(DeleteRange {
            range: KeyRange::from_wire(bytes("key"), Bytes::new()),
            prev_kv: false,
        }),
        // Before the alarm is raised: a user with a role, and what the role allows.
        change(3),
        change(8),
        change(6),
        change(10),
        change(11),
        change(12),
        change(13),
        of("19-alarm"),
    ];
    for (command, index) in steps.into_iter().zip(1..) {
        let mut batch = Batch::default();
        let entry = CommandEntry { at: Timestamp(index * 1_000), ..entry_of(command) };
        let outcome = machine.apply(Position { term: 1, index }, &entry, &mut batch);
        let outcome = outcome.expect("applied");
        assert!(outcome.reply.is_ok(), "{outcome:?}");
        engine.apply(batch).expect("stored");
    }
    let mut batch = Batch::default();
    machine.retire([MemberId(0x3344)], &mut batch);
    engine.apply(batch).expect("stored");
    let mut written = Lines::new();
    let mut collect = |key: &[u8], value: &[u8]| {
        let table = char::from(key[0]);
        written.push((format!("{table}-key"), key.to_vec()));
        written.push((format!("{table}-value"), value.to_vec()));
        true
    };
    engine.scan(b"", &mut collect).expect("scanned");
    let tables: BTreeSet<&str> = written.iter().map(|(name, _)| &name[..1]).collect();
    assert_eq!(tables, BTreeSet::from(["c", "f", "g", "h", "l", "m", "o", "p", "r", "u", "x"]));
    compare("stored_pairs.txt", &written);

    let mut engine = Memory::new();
    let mut batch = Batch::default();
    for pair in golden("stored_pairs.txt").chunks(2) {
        batch.put(pair[0].1.clone(), pair[1].1.clone());
    }
    engine.apply(batch).expect("stored");
    let loaded = Machine::load(&engine).expect("the golden state loads");
    assert_eq!((loaded.hash(), loaded.digest()), (machine.hash(), machine.digest()));
    assert_eq!(loaded.alarms().collect::<Vec<_>>(), [alarm()]);
    assert_eq!(loaded.auth(), machine.auth());
    assert_eq!(loaded.retired_members(), &BTreeSet::from([MemberId(0x3344)]));
}

/// What cluster version 1 stores beside a queue key, and of a release by another client.
#[test]
fn metadata_of_queue_keys() {
    let (mut machine, mut engine) = (Machine::new(), Memory::new());
    let named = |name| later_commands().into_iter().find(|(known, _)| *known == name);
    let of = |name| named(name).expect("a command of that name").1;
    let put = Put { key: bytes("lock/7"), lease: Some(LeaseId(7)), prev_kv: false, ..put() };
    let write = Write::new(KvWrite::Put(put));
    let steps = [
        of("24-raise-version"),
        Command::grant(LeaseId(7), 60),
        Command::Write(Write { client: "10.0.0.1:5".to_owned(), ..write }),
    ];
    let release = Release::new(bytes("lock"), 2);
    let client = "10.0.0.9:9".to_owned();
    let release = Command::Release(Release { client: Some(client), ..release });
    let mut written = Lines::new();
    for (command, index) in steps.into_iter().chain([release]).zip(1..) {
        let mut batch = Batch::default();
        let principal = Some(Principal::User { name: "alice".to_owned(), auth_revision: 1 });
        let entry = CommandEntry { at: Timestamp(index * 1_000), principal, ..entry_of(command) };
        let outcome = machine.apply(Position { term: 1, index }, &entry, &mut batch);
        outcome.expect("applied").reply.expect("not refused");
        engine.apply(batch).expect("stored");
        for table in *b"hf" {
            let mut collect = |key: &[u8], value: &[u8]| {
                let table = char::from(table);
                written.push((format!("{table}-key"), key.to_vec()));
                written.push((format!("{table}-value"), value.to_vec()));
                true
            };
            engine.scan(&[table], &mut collect).expect("scanned");
        }
    }
    assert_eq!(written.len(), 4, "one of each");
    compare("stored_places.txt", &written);
    let loaded = Machine::load(&engine).expect("a state");
    assert_eq!(loaded.hash(), machine.hash());
}

#[test]
fn claims_on_a_queue_key() {
    let (mut machine, mut engine) = (Machine::new(), Memory::new());
    let grant = Command::grant(LeaseId(7), 60);
    let steps = [grant, Command::Join(enqueue()), claimed(enqueue())];
    for (command, index) in steps.into_iter().zip(1..) {
        let mut batch = Batch::default();
        let position = Position { term: 1, index };
        machine.apply(position, &entry_of(command), &mut batch).expect("applied");
        engine.apply(batch).expect("stored");
    }
    let mut written = Lines::new();
    let mut collect = |key: &[u8], value: &[u8]| {
        written.push(("q-key".to_owned(), key.to_vec()));
        written.push(("q-value".to_owned(), value.to_vec()));
        true
    };
    engine.scan(b"q", &mut collect).expect("scanned");
    compare("stored_claims.txt", &written);

    let golden = golden("stored_claims.txt");
    let mut batch = Batch::default();
    batch.put(golden[0].1.clone(), golden[1].1.clone());
    engine.apply(batch).expect("stored");
    assert_eq!(Machine::load(&engine).expect("loads").hash(), machine.hash());
}

/// Returns the wire encoding of `message`, and checks that it round-trips.
fn sent<T: Serialize + DeserializeOwned>(name: &str, message: &T) -> (String, Vec<u8>) {
    let sent = frame::encode(message).expect("small");
    let read: T = frame::decode(&sent).expect("read");
    assert_eq!(frame::encode(&read).expect("small"), sent, "{name}");
    (name.to_owned(), prost::Message::encode_to_vec(&sent))
}

#[test]
fn messages_between_members() {
    let last = Some(log_id(1, 4));
    let (leader, candidate) = (Vote::new_committed(1, 2), Vote::new(2, 1));
    let append = AppendEntriesRequest::<Raft> {
        vote: leader,
        prev_log_id: last,
        entries: log_entries(),
        leader_commit: Some(log_id(1, 3)),
    };
    let stored = StoredMembershipOf::<Raft>::new(Some(log_id(1, 0)), membership());
    let vote = VoteRequest::<Raft>::new(candidate, last);
    let for_failover = VoteRequest { leadership_transfer_from: Some(candidate), ..vote.clone() };
    let appended: [(&str, StreamAppendResult<Raft>); 4] = [
        ("appended", Ok(last)),
        ("appended-nothing", Ok(None)),
        ("append-conflict", Err(StreamAppendError::Conflict(log_id(1, 4)))),
        ("append-higher-vote", Err(StreamAppendError::HigherVote(candidate))),
    ];
    let vote_changed = TransferLeaderError::VoteChanged { expected: leader, actual: candidate };
    let not_flushed = TransferLeaderError::LogNotFlushed { expected: last, actual: None };
    let transferred: [(&str, TransferLeaderResponse<Raft>); 3] = [
        ("transferred", Ok(())),
        ("transfer-vote-changed", Err(vote_changed)),
        ("transfer-not-flushed", Err(not_flushed)),
    ];
    let append = wire::AppendRequest::from(&append);
    let transfer = TransferLeaderRequest::<Raft>::new(leader, 3, last);
    let meta = SnapshotMeta { last_log_id: last, last_membership: stored.clone() };
    let state = RaftState { applied: last, membership: stored };
    let granted = VoteResponse::<Raft>::new(candidate, last, true);
    let refused = VoteResponse::<Raft>::new(leader, None, false);
    let mut written = vec![
        sent("append", &append),
        sent("vote", &wire::VoteRequest::from(&vote)),
        sent("transfer-leader", &wire::TransferRequest::from(&transfer)),
        sent("snapshot-meta", &wire::SnapshotMeta::from(&meta)),
        sent("raft-state", &wire::RaftState::from(&state)),
        sent("known", &MemberId(0x1122)),
        sent("yes", &true),
        sent("pre-vote-for-succession", &wire::VoteRequest::from(&for_failover)),
        sent("vote-granted", &wire::VoteResponse::from(granted)),
        sent("vote-refused", &wire::VoteResponse::from(refused)),
        sent("leads-term", &300_u64),
        sent("nothing", &()),
    ];
    let appended = appended.map(|(name, answer)| sent(name, &wire::AppendResponse::from(answer)));
    written.extend(appended);
    let transferred =
        transferred.map(|(name, answer)| sent(name, &wire::TransferResponse::from(answer)));
    written.extend(transferred);
    let quiet = Frame { quiet: true, ..frame::encode(&append).expect("small") };
    written.push(("append-quiet".to_owned(), prost::Message::encode_to_vec(&quiet)));
    compare("peer_frames.txt", &written);
    let (_, quiet_bytes) = written.last().expect("it was added");
    assert_eq!(<Frame as prost::Message>::decode(&quiet_bytes[..]).expect("a frame"), quiet);
}

#[test]
fn lock_waits_forwarded_to_the_leader() {
    let place = Place { key: bytes("lock/7"), create_revision: 9, index: 300 };
    let written = vec![
        sent("place", &place),
        sent("granted", &WaitResult::Granted { revision: 12, index: 301 }),
        sent("gone", &WaitResult::Gone),
        sent("moved", &WaitResult::NotLeader),
    ];
    compare("peer_queue.txt", &written);
}
