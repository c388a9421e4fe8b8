//! The commands of the cluster versions after the first, for the histories of `histories.rs`.

use super::super::sessions::{self, READ, WRITE, attach, enter, leave, open, relax, request};
use super::histories::{Recorder, user, writes};
use super::*;

/// The leases of three sessions: of the user `editor`, from before authentication, and one that has expired.
const OWNED: i64 = 0x11;
const UNOWNED: i64 = 0x12;
const EXPIRED: i64 = 0x13;
/// The lock that they share.
const SHARED: &str = "n/s";
/// A name that etcd's `RWMutex` holds.
const RW_MUTEX: &str = "n/rw";
/// Users with no, one and two passwords.
const ACCOUNTS: [&str; 3] = ["passwordless", "settled", "rotating"];

/// Adds the sessions that [`all`] refers to: two readers hold a lock, and a writer waits.
pub fn prepare(recorder: &mut Recorder) {
    if recorder.machine().version().number < SESSIONS_SINCE {
        return;
    }
    let by = recorder.by.replace(user("editor", u64::MAX));
    recorder.ok(open(OWNED));
    recorder.ok(enter(OWNED, 1, &[(SHARED, READ)]));
    if recorder.machine().version().number >= RECEIPTS_SINCE {
        let op = KvWrite::Put(put("k", "5"));
        let number = WriteNumber { abandoned: 3, ..receipts::number(OWNED, 5, 0, &op) };
        recorder.ok(receipts::with_number(number, op));
    }
    recorder.by = by;
    let (owner, client) = Default::default();
    recorder.ok(sessions::command(
        EXPIRED,
        1,
        SessionAction::Open { ttl_seconds: 1, owner, client },
    ));
    recorder.ok(enter(EXPIRED, 1, &[(SHARED, READ)]));
    recorder.ok(open(UNOWNED));
    recorder.ok(enter(UNOWNED, 1, &[(SHARED, WRITE)]));
    if recorder.machine().version().number >= 6 {
        let key = format!("{RW_MUTEX}/write/1800000000000000000");
        recorder.ok(Command::put(put_on(&key, "", UNOWNED)));
    }
    if recorder.machine().version().number >= ACCOUNTS_SINCE {
        for name in ACCOUNTS {
            if recorder.machine().auth().user(name).is_some() {
                recorder.ok(Command::Auth(AuthChange::UserDelete { name: name.to_owned() }));
            }
            let password_hash = (name != "passwordless").then(|| PasswordHash("old".to_owned()));
            recorder
                .ok(Command::Auth(AuthChange::UserAdd { name: name.to_owned(), password_hash }));
        }
        recorder.ok(Command::Auth(rotate("rotating")));
    }
}

fn rotate(name: &str) -> AuthChange {
    let (name, password_hash) = (name.to_owned(), PasswordHash("new".to_owned()));
    AuthChange::UserRotatePassword { name, password_hash, old_ends_unix_seconds: 9 }
}

fn of_account(machine: &Machine, name: &str) -> [Command; 6] {
    let (auth, name) = (machine.auth(), || name.to_owned());
    let old = auth.user(&name()).and_then(|user| user.old_password.as_ref());
    let (token_sha256, auth_revision) = ([7; 32], auth.revision());
    let changes = [
        rotate(&name()),
        AuthChange::UserEndOldPassword {
            name: name(),
            replaced_at: old.map_or(1, |it| it.replaced_at),
        },
        AuthChange::AuthenticateWithOldPassword { user: name(), token_sha256, auth_revision },
        AuthChange::UserChangePassword { name: name(), password_hash: PasswordHash(name()) },
        AuthChange::UserAllowBackups { name: name(), allowed: true },
        AuthChange::UserAllowBackups { name: name(), allowed: false },
    ];
    changes.map(Command::Auth)
}

/// Each command that the machine's version allows, with one variant for each rule that applies to it. `tokens` are
/// those of the holder and the waiter of the lock `n`.
pub fn all(machine: &Machine, tokens: [i64; 2]) -> Vec<Command> {
    let mut all = vec![
        Command::RaiseVersion(ClusterVersion::FIRST),
        Command::RaiseVersion(machine.version()),
        alarms::raise(1, AlarmKind::Diverged),
        alarms::clear(1, AlarmKind::Diverged),
    ];
    all.extend(writes().into_iter().map(|write| Command::Write(from(Vec::new(), write))));
    for token in tokens {
        let (fences, place) = (vec![Fence { name: key("n"), token }], put_on("n/3", "", 3));
        all.push(Command::Write(from(fences, KvWrite::Put(place))));
        let force = Force { by: "an operator".to_owned(), reason: "stuck".to_owned() };
        for (lease, client, forced) in [
            (1, "10.0.0.9:1", None),
            (0, "127.0.0.1:7", None),
            (0, "127.0.0.1:9", None),
            (0, "10.0.0.9:1", None),
            (0, "10.0.0.9:1", Some(force)),
        ] {
            let release = Release { forced, ..Release::new(key("n"), token) };
            let (lease, client) = (LeaseId(lease), client.to_owned());
            all.push(Command::Release(Release { lease, client: Some(client), ..release }));
        }
    }
    if machine.version().number >= SESSIONS_SINCE {
        all.extend([open(1), open(0x14), leave(0x14, 1), Command::DropTombstones]);
        all.extend([OWNED, UNOWNED].into_iter().flat_map(|lease| of_session(machine, lease)));
        all.push(Command::ExpireRequests(
            [OWNED, EXPIRED].map(|id| (expired(machine, id), 1)).into(),
        ));
        all.push(Command::LeaseExpire { term: 1, leases: vec![expired(machine, EXPIRED)] });
    }
    if machine.version().number >= NOTES_SINCE {
        let clock = Note::Clock { since: machine.now(), offset_ms: 1_000 };
        all.extend([clock, Note::Backup { unix_seconds: 9 }].map(Command::Note));
        all.extend(
            tokens.map(|token| Command::Note(Note::Exit { name: key("n"), token, code: 3 })),
        );
    }
    if machine.version().number >= LASTING_SESSIONS_SINCE {
        let login =
            || SessionAction::RememberLogin { token_sha256: [7; 32], auth_revision: OLDEST_LOGIN };
        all.extend([OWNED, UNOWNED].map(|lease| sessions::command(lease, 1, login())));
    }
    if machine.version().number >= ACCOUNTS_SINCE {
        let login = SessionAction::RememberLogin { token_sha256: [7; 32], auth_revision: 5 };
        all.push(sessions::command(OWNED, 1, login));
        all.extend(ACCOUNTS.into_iter().flat_map(|name| of_account(machine, name)));
    }
    if machine.version().number >= OWNERS_SINCE {
        all.extend([1, 0x15].map(|id| Command::LeaseGrant {
            id: LeaseId(id),
            ttl_seconds: 9,
            is_for_lock: true,
        }));
    }
    if machine.version().number >= ENDINGS_SINCE {
        all.extend(endings(machine, "n", 1, tokens[0]));
        all.push(endings::call(Command::revoke(LeaseId(OWNED))));
    }
    if machine.version().number >= 6 {
        for range in [one("k"), queue_range(b"n")] {
            let write = KvWrite::DeleteData(delete(range));
            all.push(Command::Write(Write::new(write)));
        }
        all.push(enter(OWNED, 9, &[(RW_MUTEX, WRITE)]));
        all.extend([1, OWNED].map(|id| endings::call(crash(LeaseId(id)))));
    }
    if machine.version().number >= RECEIPTS_SINCE {
        // Repeated, reused, forgotten, overtaken, and new.
        for (number, slot, value) in [(5, 0, "5"), (5, 0, ""), (4, 0, ""), (3, 1, ""), (6, 1, "")] {
            all.push(receipts::numbered(OWNED, number, slot, KvWrite::Put(put("k", value))));
        }
        all.extend(writes().into_iter().map(|write| receipts::numbered(OWNED, 6, 0, write)));
        all.push(sessions::command(OWNED, 1, SessionAction::Detach { unreported: vec![1] }));
    }
    if machine.version().number >= ANNOTATIONS_SINCE {
        all.push(Command::Join(Join {
            label: "order 7".into(),
            ..Join::new(key("n"), LeaseId(3))
        }));
        let enter = sessions::annotated(9, "n", RequestKind::Election, "order 7");
        all.push(sessions::command(OWNED, 1, SessionAction::Enter(enter)));
    }
    all
}

/// Each way to end the place of `lease` with `token`, and a report of the lock's latest places as lost.
fn endings(machine: &Machine, name: &str, lease: i64, token: i64) -> Vec<Command> {
    let (name, id) = (key(name), LeaseId(lease));
    let past = machine.past_places(&name).into_iter().zip(GiveUpCause::ALL);
    let holds = past.map(|(it, cause)| GivenUpHold { name: name.clone(), token: it.token, cause });
    let report = Command::ReportLosses(holds.collect());
    let calls = [
        Command::revoke(id),
        unlock(queue_key(&name, id)),
        resign(queue_key(&name, id), token),
        Command::ReleaseHold(ReleaseHold {
            name,
            token,
            hold: "a".to_owned(),
            client: String::new(),
        }),
    ];
    calls.into_iter().map(endings::call).chain([report]).collect()
}

fn of_session(machine: &Machine, lease: i64) -> Vec<Command> {
    let of = |action| sessions::command(lease, 1, action);
    let (name, token) = (key(SHARED), machine.request(LeaseId(lease), 1).unwrap().token);
    let fences = vec![Fence { name: name.clone(), token }];
    let write = || KvWrite::Put(put("k", "new"));
    let (by, reason) = ("bob".to_owned(), "maintenance".to_owned());
    vec![
        attach(lease, 1),
        attach(lease, 2),
        enter(lease, 1, &[("n", WRITE)]),
        enter(lease, 2, &[(SHARED, READ)]),
        enter(lease, 2, &[("n", WRITE), ("other", (2, 3))]),
        of(SessionAction::Enter(Enter { only_if_free: true, ..request(2, &[("n", READ)]) })),
        of(SessionAction::Enter(Enter { plain_keys: true, ..request(2, &[("n", WRITE)]) })),
        leave(lease, 1),
        leave(lease, 2),
        relax(lease, 1, SHARED, (1, 3)),
        of(SessionAction::DETACH),
        of(SessionAction::Close),
        Command::revoke(LeaseId(lease)),
        Command::Write(from(fences.clone(), write())),
        Command::Write(Write { shared_fences: fences, ..from(Vec::new(), write()) }),
        Command::RequestRelease(RequestRelease { name, token, by, reason }),
    ]
}

fn from(fences: Vec<Fence>, write: KvWrite) -> Write {
    Write { client: "127.0.0.1:9".to_owned(), fences, ..Write::new(write) }
}

fn expired(machine: &Machine, id: i64) -> ExpiredLease {
    let id = LeaseId(id);
    ExpiredLease {
        id,
        renewed_at_index: machine.leases().get(id).map_or(0, |it| it.renewed_at_index),
    }
}

/// Often replaces a random command of the first version by one that the machine's version also allows. `id` is
/// that of a new request.
pub fn vary(command: Command, random: &mut Random, machine: &Machine, id: u64) -> Command {
    let lease = 1 + random.below(3) as i64;
    let name = random.pick(&["a", "b", "n"]);
    let (queue, _) = machine.queue(name.as_bytes(), 4);
    let tokens = queue.iter().map(|place| place.record.create_revision());
    let token = random.pick(&tokens.chain([0]).collect::<Vec<_>>());
    let (by, reason) = ("bob".to_owned(), "maintenance".to_owned());
    let varied = match random.below(32) {
        // Lease 26 is named in hexadecimal or in decimal.
        0 => grant(26, 5),
        1 | 2 => {
            let place = format!("{name}/{}", random.pick(&["1a", "26", "1a.1"]));
            let place = put_on(&place, "", random.pick(&[26, 26, 0]));
            let from = Command::Write(from(Vec::new(), KvWrite::Put(place.clone())));
            random.pick(&[from, Command::put(place)])
        }
        3 => {
            let forced = random.one_in(3).then_some(Force { by, reason });
            let client = random.pick(&["127.0.0.1:7", "10.0.0.1:5", ""]).to_owned();
            let release = Release { forced, ..Release::new(key(name), token) };
            Command::Release(Release { lease: LeaseId(lease - 1), client: Some(client), ..release })
        }
        4 => Command::RequestRelease(RequestRelease { name: key(name), token, by, reason }),
        5 => Command::Write(Write {
            shared_fences: vec![Fence { name: key(name), token }],
            ..from(Vec::new(), KvWrite::Put(random_put(random)))
        }),
        6 => {
            let requests = machine.requests(LeaseId(lease)).take(2);
            Command::ExpireRequests(requests.map(|it| (expired(machine, lease), it.id)).collect())
        }
        7..20 if machine.leases().get(LeaseId(lease)).is_none() => open(lease),
        7..20 => sessions::random_command(random, machine, id),
        20 if machine.version().number >= ENDINGS_SINCE => {
            random.pick(&endings(machine, name, lease, token))
        }
        _ => return command,
    };
    if varied.since() <= machine.version().number { varied } else { command }
}
