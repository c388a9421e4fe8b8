//! The histories that a release records: random entries, each command by each caller and under each
//! alarm, and each limit at its edge. They run at the cluster version of the release, and the random ones also rise
//! to it from each earlier one.

use super::super::model::bias_to_edge_cases;
use super::*;

/// A machine that records the entries that it applies.
pub struct Recorder {
    replica: Replica,
    history: History,
    term: u64,
    index: u64,
    at: u64,
    /// The principal of the entries of [`Recorder::apply`].
    pub by: Option<Principal>,
}

impl Recorder {
    pub fn new(name: &str, version: ClusterVersion) -> Recorder {
        let replica = Replica::new();
        let history = History {
            name: name.to_owned(),
            steps: Vec::new(),
            answers: Vec::new(),
            checksums: Vec::new(),
            digest: replica.machine.digest().unwrap(),
            hash: replica.machine.hash(),
        };
        let mut recorder = Recorder { replica, history, term: 1, index: 0, at: 0, by: None };
        recorder.raise_version(version);
        recorder
    }

    fn raise_version(&mut self, version: ClusterVersion) {
        if version > self.machine().version() {
            let by = self.by.replace(Principal::Server);
            self.ok(Command::RaiseVersion(version));
            self.by = by;
        }
    }

    pub fn machine(&self) -> &Machine {
        &self.replica.machine
    }

    fn run(&mut self, step: Step) -> Option<Outcome> {
        let applied = self.replica.run(&step).unwrap();
        self.history.steps.push(step);
        self.history.answers.push(applied.answer().to_owned());
        self.history.checksums.push(applied.checksum() as u16);
        applied.outcome
    }

    pub fn entry(&mut self, entry: &CommandEntry) -> Result<Reply, Rejection> {
        self.index += 1;
        let step = Step::Apply { term: self.term, index: self.index, entry: entry.encode() };
        self.run(step).expect("an entry has an outcome").reply
    }

    /// Applies `command` at the time of the previous entry.
    pub fn apply(&mut self, command: Command) -> Result<Reply, Rejection> {
        let (at, origin) = (Timestamp(self.at), Origin { member: MemberId(1), call: 7 });
        self.entry(&CommandEntry { at, origin, command, principal: self.by.clone() })
    }

    pub fn ok(&mut self, command: Command) -> Reply {
        self.apply(command).unwrap()
    }

    pub fn rejected(&mut self, command: Command) {
        self.apply(command).unwrap_err();
    }

    pub fn wait_ms(&mut self, ms: u64) {
        self.at += ms;
    }

    pub fn finish(mut self) -> History {
        self.history.digest = self.replica.machine.digest().unwrap();
        self.history.hash = self.replica.machine.hash();
        self.history
    }
}

pub fn all(version: ClusterVersion) -> Vec<History> {
    let random = (0..48).map(|seed| random_history(seed, version));
    let callers = callers().into_iter().map(|(name, by)| commands_by(name, Some(by), version));
    let alarms = [&[][..], &[AlarmKind::NoSpace], &[AlarmKind::Corrupt], &[AlarmKind::Diverged]];
    let alarms = alarms.into_iter().map(|alarms| commands_under(alarms, version));
    random.chain(callers).chain(alarms).chain(super::limits::all(version)).collect()
}

/// The cluster versions before `version`.
fn earlier(version: ClusterVersion) -> Vec<ClusterVersion> {
    let mut releases = holdfast_harness::Release::all();
    releases.dedup_by_key(|release| release.cluster_version);
    let versions = releases.into_iter().map(|listed| {
        let parts: Vec<u16> = listed.name.split('.').map(|part| part.parse().unwrap()).collect();
        let release =
            holdfast_base::types::Release { major: parts[0], minor: parts[1], patch: parts[2] };
        ClusterVersion { number: listed.cluster_version, release }
    });
    versions.filter(|it| *it < version).collect()
}

fn random_history(seed: u64, version: ClusterVersion) -> History {
    let mut random = Random::new(seed);
    let mut recorder = Recorder::new(&format!("random {seed}"), random.pick(&earlier(version)));
    let raised_at = random.pick(&[0, 50, 100, 150]);
    if seed % 3 == 1 {
        create_users(&mut recorder);
        recorder.ok(Command::Auth(AuthChange::Enable));
    }
    for call in 0..400 {
        if call == raised_at {
            recorder.raise_version(version);
        }
        recorder.wait_ms(random.below(800));
        let mut entry = random_entry(&mut random);
        // Small numbers keep the file small.
        entry.origin = Origin { member: MemberId(random.below(3)), call };
        // Some entries have an earlier time than the previous one.
        entry.at = Timestamp(recorder.at.saturating_sub(random.pick(&[0, 0, 0, 500])));
        bias_to_edge_cases(&mut random, &mut entry.command, recorder.machine());
        entry.command =
            later_commands::vary(entry.command, &mut random, recorder.machine(), call + 1);
        if call > raised_at && random.one_in(4) {
            // The commands of a group share their entry of the log.
            recorder.index -= 1;
        }
        // Rejections are recorded like all answers.
        let _ = recorder.entry(&entry);
        if random.one_in(40) {
            recorder.run(Step::Retire(vec![MemberId(random.below(3))]));
        }
        if random.one_in(50) {
            // The term of a new leader begins with an entry that is not applied to the machine.
            recorder.term += 1;
            recorder.index += 1;
        }
    }
    recorder.finish()
}

fn auth(change: AuthChange) -> Command {
    Command::Auth(change)
}

pub fn add_user(name: &str) -> Command {
    let password_hash = Some(PasswordHash("a hash".to_owned()));
    auth(AuthChange::UserAdd { name: name.to_owned(), password_hash })
}

pub fn add_role(name: &str) -> Command {
    auth(AuthChange::RoleAdd { name: name.to_owned() })
}

pub fn grant_role(user: &str, role: &str) -> Command {
    auth(AuthChange::UserGrantRole { user: user.to_owned(), role: role.to_owned() })
}

pub fn permit(role: &str, range: KeyRange, kind: PermissionKind) -> Command {
    let permission = Permission { range, kind };
    auth(AuthChange::RoleGrantPermission { role: role.to_owned(), permission })
}

pub fn user(name: &str, auth_revision: u64) -> Principal {
    Principal::User { name: name.to_owned(), auth_revision }
}

/// Callers with different permissions while authentication is on.
fn callers() -> Vec<(&'static str, Option<Principal>)> {
    let users = USERS.map(|(name, _)| (name, Some(user(name, u64::MAX))));
    let others = [
        ("no principal", None),
        ("the cluster", Some(Principal::Server)),
        ("root", Some(user("root", u64::MAX))),
        ("root with an old token", Some(user("root", 2))),
        ("a user that does not exist", Some(user("nobody", u64::MAX))),
    ];
    users.into_iter().chain(others).collect()
}

type Permissions = fn() -> Vec<(KeyRange, PermissionKind)>;

/// Users, each with a role of its name, and what the role allows.
const USERS: [(&str, Permissions); 7] = [
    ("idle", Vec::new),
    ("reader", || vec![(everything_named(), PermissionKind::Read)]),
    ("writer", || vec![(everything_named(), PermissionKind::Write)]),
    ("editor", || vec![(everything_named(), PermissionKind::ReadWrite)]),
    ("unknown", || vec![(everything_named(), PermissionKind::Unknown(7))]),
    ("queues", || vec![(KeyRange::prefix(b"n/"), PermissionKind::ReadWrite)]),
    ("keys", || {
        let keys = ["k", "n/1", "n/2", "n/3", "e/1"];
        keys.map(|name| (one(name), PermissionKind::ReadWrite)).into()
    }),
];

/// Permissions begin with the first key that can exist.
fn everything_named() -> KeyRange {
    KeyRange::From(key("\0"))
}

fn create_users(recorder: &mut Recorder) {
    recorder.ok(add_user("root"));
    recorder.ok(grant_role("root", "root"));
    for (name, role) in [("alice", "r"), ("bob", "s")] {
        recorder.ok(add_user(name));
        recorder.ok(add_role(role));
        recorder.ok(grant_role(name, role));
    }
    recorder.ok(permit("r", KeyRange::prefix(b"n/"), PermissionKind::ReadWrite));
    recorder.ok(permit("s", everything_named(), PermissionKind::Read));
    for (name, permissions) in USERS {
        recorder.ok(add_user(name));
        recorder.ok(add_role(name));
        recorder.ok(grant_role(name, name));
        for (range, kind) in permissions() {
            recorder.ok(permit(name, range, kind));
        }
    }
}

/// Each command by `by`, while authentication is on.
fn commands_by(name: &str, by: Option<Option<Principal>>, version: ClusterVersion) -> History {
    let mut recorder = Recorder::new(&format!("each command by {name}"), version);
    create_users(&mut recorder);
    each_command(&mut recorder, by, &[]);
    recorder.finish()
}

/// Each command while `alarms` are raised and authentication is off.
fn commands_under(alarms: &[AlarmKind], version: ClusterVersion) -> History {
    let mut recorder = Recorder::new(&format!("each command under the alarms {alarms:?}"), version);
    create_users(&mut recorder);
    each_command(&mut recorder, None, alarms);
    recorder.finish()
}

/// Applies each of [`commands`] to the state of [`prepare`]. `by`: if set, authentication is on, and this
/// is the caller.
fn each_command(recorder: &mut Recorder, by: Option<Option<Principal>>, alarms: &[AlarmKind]) {
    prepare(recorder);
    let count = commands(recorder.machine()).len();
    for number in 0..count {
        if by.is_some() {
            recorder.ok(auth(AuthChange::Enable));
        }
        for kind in alarms {
            recorder.ok(alarms::raise(1, *kind));
        }
        let command = commands(recorder.machine()).swap_remove(number);
        recorder.by = by.clone().flatten();
        let has_changed = recorder.apply(command).is_ok();
        recorder.by = Some(Principal::Server);
        for kind in alarms {
            recorder.ok(alarms::clear(1, *kind));
        }
        if has_changed {
            prepare(recorder);
        }
    }
}

/// Restores the state that [`commands`] refer to, after the changes of the previous command.
fn prepare(recorder: &mut Recorder) {
    recorder.by = Some(Principal::Server);
    recorder.ok(auth(AuthChange::Disable));
    // Only a client can clear an alarm that a client has raised.
    recorder.by = None;
    let raised: Vec<Alarm> = recorder.machine().alarms().collect();
    for alarm in raised {
        recorder.ok(Command::Alarm(AlarmAction::Clear(alarm)));
    }
    recorder.by = Some(Principal::Server);
    let tables = recorder.machine().auth().clone();
    for name in ["temporary", "new"] {
        if tables.user(name).is_some() {
            recorder.ok(auth(AuthChange::UserDelete { name: name.to_owned() }));
        }
        if tables.role(name).is_some() {
            recorder.ok(auth(AuthChange::RoleDelete { name: name.to_owned() }));
        }
    }
    recorder.ok(add_user("temporary"));
    recorder.ok(add_role("temporary"));
    recorder.ok(grant_role("temporary", "temporary"));
    recorder.ok(permit("temporary", one("k"), PermissionKind::Read));

    recorder.ok(Command::delete(delete(everything())));
    let leases: Vec<LeaseId> = recorder.machine().leases().iter().map(|(id, _)| id).collect();
    for id in leases {
        recorder.ok(Command::revoke(id));
    }
    for (id, ttl_seconds) in [(1, 60), (2, 60), (3, 60), (4, 1), (5, 2)] {
        recorder.ok(grant(id, ttl_seconds));
    }
    recorder.ok(Command::put(put("k", "v")));
    recorder.ok(Command::put(put_on("m", "v", 3)));
    recorder.ok(Command::put(put_on("over", "v", 4)));
    recorder.ok(claimed("a", 1, join("n", 1)));
    recorder.ok(claimed("b", 2, join("n", 1)));
    let client = "127.0.0.1:8".to_owned();
    recorder.ok(claimed("", 3, Join { client: Some(client), ..enqueue("n", 2) }));
    recorder.ok(Command::Join(enqueue("e", 1)));
    later_commands::prepare(recorder);
    // Lease 4 has expired, and lease 5 expires soon.
    recorder.wait_ms(1_999);
}

pub fn enqueue(name: &str, lease: i64) -> Join {
    Join { value: key("v"), ..Join::new(key(name), LeaseId(lease)) }
}

pub fn join(name: &str, lease: i64) -> Join {
    Join {
        owner: Some("alice".to_owned()),
        client: Some("127.0.0.1:7".to_owned()),
        owns_lease: true,
        ..enqueue(name, lease)
    }
}

pub fn claimed(hold: &str, call: u64, join: Join) -> Command {
    Command::Join(Join { claim: Some(Claim::new(hold.to_owned(), call)), ..join })
}

/// Each command, with one variant for each rule that applies to it.
fn commands(machine: &Machine) -> Vec<Command> {
    let (queue, _) = machine.queue(b"n", 2);
    let [holder, waiter] = [0, 1].map(|at| queue[at].record.create_revision());
    let leader = machine.queue_head(b"e").unwrap().create_revision();
    let revision = machine.store().revision();
    let renewed_at_index = |id: i64| {
        let lease = machine.leases().get(LeaseId(id));
        ExpiredLease { id: LeaseId(id), renewed_at_index: lease.unwrap().renewed_at_index }
    };
    let mut all = writes().into_iter().map(Write::new).map(Command::Write).collect::<Vec<_>>();
    for (name, token) in [("n", holder), ("n", waiter), ("none", 1)] {
        let fences = vec![Fence { name: key(name), token }];
        all.extend(writes().into_iter().map(|write| {
            let fences = fences.clone();
            Command::Write(Write { fences, ..Write::new(write) })
        }));
    }
    for revision in [0, 1, revision - 1, revision, revision + 1] {
        all.push(Command::Compact { revision });
    }
    all.extend([grant(6, 60), grant(1, 60), grant(0, 60), grant(-7, 0)]);
    all.extend([1, 3, 9].map(|id| Command::revoke(LeaseId(id))));
    all.push(Command::LeaseRenew { ids: [1, 4, 9].map(LeaseId).into() });
    let outdated = ExpiredLease { renewed_at_index: 1, ..renewed_at_index(4) };
    for leases in [vec![renewed_at_index(4), renewed_at_index(5)], vec![outdated]] {
        all.push(Command::LeaseExpire { term: 1, leases });
    }
    all.push(Command::Tick);
    for (name, lease) in [("n", 1), ("n", 3), ("other", 1), ("n", 9)] {
        let client = "127.0.0.1:9".to_owned();
        let rewrite = Join { rewrite: true, value: key("new"), ..enqueue(name, lease) };
        let if_free = Join { only_if_free: true, ..join(name, lease) };
        all.extend([
            Command::Join(enqueue(name, lease)),
            Command::Join(rewrite),
            Command::Join(join(name, lease)),
            Command::Join(if_free),
            claimed("", 9, enqueue(name, lease)),
            claimed("a", 9, join(name, lease)),
            claimed("", 9, Join { client: Some(client), ..enqueue(name, lease) }),
        ]);
    }
    for (name, create_revision) in [("n/1", holder), ("n/2", waiter), ("n/1", 1), ("k", 1)] {
        let (key, claim) = (key(name), Claim::new("a".to_owned(), 1));
        let creator = Claim::new(String::new(), 3).on_key(true);
        all.extend([
            resign(key.clone(), create_revision),
            unlock(key.clone()),
            Command::AckReleaseRequest { key: key.clone(), create_revision },
            Command::Withdraw { key: key.clone(), create_revision, claim },
            Command::Withdraw { key, create_revision, claim: creator },
        ]);
    }
    for (name, create_revision, lease) in [
        ("e/1", leader, 0),
        ("e/1", leader, 1),
        ("e/1", leader, 2),
        ("e/1", leader, 9),
        ("k", 1, 0),
    ] {
        let (key, value, lease) = (key(name), key("new"), LeaseId(lease));
        all.push(Command::Proclaim(Proclaim { key, create_revision, value, lease }));
    }
    let force = Force { by: "an operator".to_owned(), reason: "stuck".to_owned() };
    for token in [holder, waiter, 0] {
        let (name, by, reason) = (key("n"), "bob".to_owned(), "maintenance".to_owned());
        let forced = Some(force.clone());
        all.extend([
            Command::Release(Release::new(name.clone(), token)),
            Command::Release(Release { forced, ..Release::new(name.clone(), token) }),
            Command::ReleaseHold(ReleaseHold {
                name: name.clone(),
                token,
                hold: "a".to_owned(),
                client: String::new(),
            }),
            Command::RequestRelease(RequestRelease { name, token, by, reason }),
        ]);
    }
    let (name, client_urls) = ("m1".to_owned(), vec!["http://127.0.0.1:2379".to_owned()]);
    all.push(Command::PublishMember { id: MemberId(1), name, client_urls });
    for kind in [AlarmKind::NoSpace, AlarmKind::Corrupt] {
        all.extend([alarms::raise(2, kind), alarms::clear(1, kind), alarms::clear(2, kind)]);
    }
    all.push(Command::Alarm(AlarmAction::BeginDigest));
    all.extend(auth_changes(machine.auth().revision()).into_iter().map(auth));
    all.extend(later_commands::all(machine, [holder, waiter]));
    all
}

pub fn writes() -> Vec<KvWrite> {
    let and_previous = |put: Put| Put { prev_kv: true, ..put };
    let puts = [
        put("k", "new"),
        and_previous(put("k", "new")),
        put_on("k", "new", 3),
        put_on("k", "new", 9),
        put("n/1", "new"),
        put("n/3", "new"),
        Put { value: None, ..put("k", "") },
        Put { value: None, ..put("absent", "") },
        Put { lease: None, ..put("m", "new") },
    ];
    let deletes = [one("k"), one("absent"), one("n/1"), KeyRange::prefix(b"n/"), everything()];
    let deletes = deletes
        .into_iter()
        .flat_map(|range| [delete(range.clone()), DeleteRange { prev_kv: true, ..delete(range) }]);
    let compare = Compare {
        range: one("k"),
        result: CompareResult::Equal,
        target: CompareTarget::Value(key("v")),
    };
    let read = |revision| TxnOp::Range(Range { revision, ..Range::all(one("k")) });
    let write = || TxnOp::Put(put("k", "new"));
    let remove = || TxnOp::DeleteRange(delete(one("n/1")));
    let nested = |op| TxnOp::Txn(txn(vec![compare.clone()], vec![op], vec![]));
    let txns = [
        txn(vec![compare.clone()], vec![write()], vec![remove()]),
        txn(vec![compare.clone()], vec![read(0)], vec![]),
        txn(vec![], vec![remove(), read(0)], vec![]),
        txn(vec![], vec![nested(write())], vec![]),
        txn(vec![], vec![nested(read(1_000_000)), write()], vec![]),
        txn(vec![], vec![TxnOp::Put(put_on("k", "new", 9))], vec![]),
        txn(vec![], vec![], vec![]),
    ];
    let puts = puts.into_iter().map(KvWrite::Put);
    let deletes = deletes.map(KvWrite::DeleteRange);
    puts.chain(deletes).chain(txns.map(KvWrite::Txn)).collect()
}

fn auth_changes(auth_revision: u64) -> Vec<AuthChange> {
    let [temporary, new] = ["temporary", "new"].map(str::to_owned);
    let hash = || PasswordHash("another hash".to_owned());
    let permission = |name| Permission { range: one(name), kind: PermissionKind::ReadWrite };
    let (token_sha256, root) = ([7; 32], "root".to_owned());
    vec![
        AuthChange::Enable,
        AuthChange::Disable,
        AuthChange::Authenticate { user: temporary.clone(), token_sha256, auth_revision },
        AuthChange::Authenticate { user: temporary.clone(), token_sha256, auth_revision: 1 },
        AuthChange::Authenticate { user: new.clone(), token_sha256, auth_revision },
        AuthChange::UserAdd { name: new.clone(), password_hash: Some(hash()) },
        AuthChange::UserAdd { name: new.clone(), password_hash: None },
        AuthChange::UserAdd { name: temporary.clone(), password_hash: None },
        AuthChange::UserDelete { name: temporary.clone() },
        AuthChange::UserDelete { name: new.clone() },
        AuthChange::UserChangePassword { name: temporary.clone(), password_hash: hash() },
        AuthChange::UserChangePassword { name: new.clone(), password_hash: hash() },
        AuthChange::UserGrantRole { user: temporary.clone(), role: root.clone() },
        AuthChange::UserGrantRole { user: temporary.clone(), role: temporary.clone() },
        AuthChange::UserGrantRole { user: temporary.clone(), role: new.clone() },
        AuthChange::UserRevokeRole { user: temporary.clone(), role: temporary.clone() },
        AuthChange::UserRevokeRole { user: temporary.clone(), role: new.clone() },
        AuthChange::RoleAdd { name: new.clone() },
        AuthChange::RoleAdd { name: temporary.clone() },
        AuthChange::RoleDelete { name: temporary.clone() },
        AuthChange::RoleDelete { name: new.clone() },
        AuthChange::RoleGrantPermission { role: temporary.clone(), permission: permission("k") },
        AuthChange::RoleGrantPermission { role: temporary.clone(), permission: permission("j") },
        AuthChange::RoleGrantPermission { role: temporary.clone(), permission: permission("") },
        AuthChange::RoleGrantPermission { role: new.clone(), permission: permission("k") },
        AuthChange::RoleRevokePermission { role: temporary.clone(), range: one("k") },
        AuthChange::RoleRevokePermission { role: temporary, range: one("j") },
        AuthChange::RoleRevokePermission { role: new, range: one("k") },
    ]
}
