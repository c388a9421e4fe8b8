//! The lives of keys, leases, locks, sessions and accounts. Together they have every kind of command.
//!
//! Each life has its own number, from which its names and ids follow. Numbers ascend, as those of orders do.
//! Every round has names and values of the same mixed lengths, and of other contents.

use holdfast_harness::data::Source;

use super::super::endings;
use super::*;
use crate::testing::sessions::{self, READ, WRITE};

/// How many lives of each kind begin in a round. They fill several pages of the engine, and each way to begin a lock meets
/// each way to end one.
const LIVES: i64 = 120;
/// Far around it, numbers have equally long encodings.
const FIRST_NUMBER: i64 = 2_000_000;
const TTL_SECONDS: i64 = 10;

#[derive(Clone, Copy)]
enum Phase {
    Begin,
    Use,
    End,
}

fn data(number: i64) -> Source {
    Source::new(number % LIVES, number)
}

/// Each name sorts after all earlier ones of its kind, and so leaves their pages behind.
fn ascending(kind: &str, number: i64) -> String {
    format!("{kind}-{number}/{}", data(number).name())
}

pub fn found(member: &mut Aging) {
    member.at = Timestamp(1 << 33);
    member.ok(Command::RaiseVersion(ClusterVersion::SUPPORTED));
    member.ok(Command::Alarm(AlarmAction::BeginDigest));
    let root = || ROOT.to_owned();
    member.ok(Command::Auth(AuthChange::UserAdd { name: root(), password_hash: None }));
    member.ok(Command::Auth(AuthChange::RoleAdd { name: root() }));
    member.ok(Command::Auth(AuthChange::UserGrantRole { user: root(), role: root() }));
    // These locks end by force, and fill the list of such releases up to its limit.
    for number in (FIRST_NUMBER - 10_000..FIRST_NUMBER).filter(|it| it % 10 == 3) {
        lock(member, Phase::Begin, number);
        lock(member, Phase::End, number);
    }
}

/// Begins and uses the lives of this round, and ends those of the previous one.
pub fn round(member: &mut Aging, round: i64) {
    for (phase, round) in [(Phase::Begin, round), (Phase::Use, round), (Phase::End, round - 1)] {
        let first = FIRST_NUMBER + round * LIVES;
        for number in (first..first + LIVES).filter(|it| *it >= FIRST_NUMBER) {
            for life in [plain_key, lease, lock, session, account, alarm] {
                life(member, phase, number);
            }
        }
        member.store();
        member.at.0 += 2_000 * TTL_SECONDS as u64;
    }
    upkeep(member, round as u64);
}

fn plain_key(member: &mut Aging, phase: Phase, number: i64) {
    let name = ascending("key", number);
    let value = Some(data(number).bytes().into());
    member.ok(match phase {
        Phase::Begin => Command::put(Put { value, ..put(&name, "") }),
        Phase::Use => Command::txn(txn(vec![], vec![TxnOp::Put(put(&name, "used"))], vec![])),
        Phase::End => Command::delete(delete(one(&name))),
    });
}

fn lease(member: &mut Aging, phase: Phase, number: i64) {
    let id = LeaseId(number);
    match phase {
        Phase::Begin => {
            member.ok(grant(id.0, TTL_SECONDS));
            member.ok(Command::put(put_on(
                &ascending("leased", number),
                &data(number).text(),
                id.0,
            )))
        }
        Phase::Use => member.ok(Command::LeaseRenew { ids: vec![id] }),
        Phase::End => member.ok(match number % 4 {
            0 => Command::revoke(id),
            2 => endings::call(crash(id)),
            1 => endings::call(Command::revoke(id)),
            _ => Command::LeaseExpire { term: 1, leases: vec![expired(member, id)] },
        }),
    };
}

fn expired(member: &Aging, id: LeaseId) -> ExpiredLease {
    ExpiredLease { id, renewed_at_index: member.machine.leases().get(id).unwrap().renewed_at_index }
}

fn token_of(member: &Aging, name: &[u8]) -> i64 {
    member.machine.queue_head(name).expect("it has begun").create_revision()
}

/// A lock or an election of etcd's services, of our own, or of a client's recipe.
struct Lock {
    number: i64,
    name: Bytes,
    lease: LeaseId,
    key: Bytes,
    claim: Claim,
    client: String,
}

fn lock(member: &mut Aging, phase: Phase, number: i64) {
    let (name, lease) =
        (key(&ascending("lock", number)), LeaseId(2 * FIRST_NUMBER.pow(2) + number));
    let (key, client) = (queue_key(&name, lease), format!("client-{number}:1"));
    let claim = Claim::new(format!("hold-{number}"), number as u64);
    let lock = Lock { number, name, lease, key, claim, client };
    match phase {
        Phase::Begin => lock.begin(member),
        Phase::Use => lock.work(member),
        Phase::End => lock.end(member),
    }
}

impl Lock {
    fn enqueue(&self) -> Join {
        let value = data(self.number).text().into();
        Join { value, rewrite: true, ..Join::new(self.name.clone(), self.lease) }
    }

    fn join(&self) -> Join {
        let (owner, client) = (data(self.number).owner(), self.client.clone());
        Join { owner: Some(owner), client: Some(client), ..self.enqueue() }
    }

    fn claiming(&self, join: Join) -> Command {
        Command::Join(Join { claim: Some(self.claim.clone()), ..join })
    }

    fn begin(&self, member: &mut Aging) {
        member.ok(Command::LeaseGrant {
            id: self.lease,
            ttl_seconds: TTL_SECONDS,
            is_for_lock: true,
        });
        let (enqueue, client) = (self.enqueue(), self.client.clone());
        member.ok(match self.number / 10 % 6 {
            0 => Command::Join(enqueue),
            1 => Command::Join(self.join()),
            2 => self.claiming(enqueue),
            3 if self.number % 2 == 1 => self.claiming(Join { label: client, ..self.join() }),
            3 => self.claiming(self.join()),
            4 => self.claiming(Join { client: Some(client), ..enqueue }),
            _ => {
                let place = Put { key: self.key.clone(), ..put_on("", "", self.lease.0) };
                let write = Write::new(KvWrite::Put(place));
                Command::Write(Write { client, ..write })
            }
        });
    }

    fn work(&self, member: &mut Aging) {
        let (name, token) = (self.name.clone(), token_of(member, &self.name));
        let (lease, create_revision, value) = (self.lease, token, key("proclaimed"));
        member.ok(Command::Proclaim(Proclaim {
            key: self.key.clone(),
            create_revision,
            value,
            lease,
        }));
        let data = ascending("fenced", self.number);
        for write in [
            KvWrite::Put(put(&data, "")),
            KvWrite::Txn(txn(vec![], vec![TxnOp::Put(put(&data, "again"))], vec![])),
            KvWrite::DeleteRange(delete(one(&data))),
            KvWrite::Put(put(&data, "")),
            KvWrite::DeleteData(delete(one(&data))),
        ] {
            member.ok(Command::Write(Write {
                fences: vec![Fence { name: name.clone(), token }],
                ..Write::new(write)
            }));
        }
        let (by, reason) = (self.client.clone(), "its turn".to_owned());
        member.ok(Command::RequestRelease(RequestRelease { name, token, by, reason }));
        member.ok(Command::AckReleaseRequest { key: self.key.clone(), create_revision });
        member.ok(self.claiming(self.enqueue()));
    }

    fn end(self, member: &mut Aging) {
        let Lock { number, name, lease, key, claim, client } = self;
        let token = token_of(member, &name);
        let release = |forced| Release { forced, ..Release::new(name.clone(), token) };
        let hold = ReleaseHold {
            name: name.clone(),
            token,
            hold: claim.hold.clone(),
            client: String::new(),
        };
        member.ok(match number % 10 {
            0 => resign(key, token),
            1 => unlock(key),
            2 => Command::Release(release(None)),
            3 => Command::Release(release(Some(Force { by: client, reason: "stuck".to_owned() }))),
            4 => Command::Release(Release { lease, client: Some(client), ..release(None) }),
            5 => Command::Withdraw { key, create_revision: token, claim },
            6 => Command::ReleaseHold(hold),
            7 => endings::call(unlock(key)),
            8 => endings::call(resign(key, token)),
            _ => endings::call(Command::ReleaseHold(hold)),
        });
        // This also ends a place that still has another claim.
        member.ok(Command::revoke(lease));
        member.ok(Command::Note(Note::Exit { name: name.clone(), token, code: 1 }));
        let lost = GivenUpHold { name, token, cause: GiveUpCause::Watchdog };
        member.ok(Command::ReportLosses(vec![lost]));
    }
}

fn session(member: &mut Aging, phase: Phase, number: i64) {
    let (lease, id) = (3 * FIRST_NUMBER.pow(2) + number, number as u64);
    let name = ascending("session", number);
    let of_epoch = |epoch, action| sessions::command(lease, epoch, action);
    let token_sha256 = token_sha256(number);
    let commands = match phase {
        Phase::Begin if number % 3 == 0 => {
            let enter =
                sessions::annotated(id, &name, RequestKind::Lock, &format!("order-{number}"));
            vec![sessions::open(lease), of_epoch(1, SessionAction::Enter(enter))]
        }
        Phase::Begin => vec![sessions::open(lease), sessions::enter(lease, id, &[(&name, WRITE)])],
        Phase::Use => {
            let shared = vec![Fence { name: key(&name), token: token_of(member, name.as_bytes()) }];
            let write = Write::new(KvWrite::Put(put_on(&name, "", lease)));
            vec![
                of_epoch(
                    1,
                    SessionAction::RememberLogin { token_sha256, auth_revision: OLDEST_LOGIN },
                ),
                of_epoch(1, SessionAction::RememberLogin { token_sha256, auth_revision: 1 }),
                sessions::relax(lease, id, &name, READ),
                Command::Write(Write { shared_fences: shared, client: name, ..write }),
                receipts::numbered(
                    lease,
                    1,
                    number as u16,
                    KvWrite::DeleteRange(delete(one("none"))),
                ),
                of_epoch(
                    1,
                    SessionAction::Detach {
                        unreported: Vec::from_iter((number % 2 == 0).then_some(0)),
                    },
                ),
                sessions::attach(lease, 2),
            ]
        }
        Phase::End => {
            let end = match number % 2 {
                0 => of_epoch(2, SessionAction::Leave { id }),
                _ => Command::ExpireRequests(vec![(expired(member, LeaseId(lease)), id)]),
            };
            vec![end, of_epoch(2, SessionAction::Close)]
        }
    };
    commands.into_iter().for_each(|command| _ = member.ok(command));
}

fn token_sha256(number: i64) -> [u8; 32] {
    number.to_be_bytes().repeat(4).try_into().unwrap()
}

fn account(member: &mut Aging, phase: Phase, number: i64) {
    let name = || format!("team-{number}");
    let (range, password) = (KeyRange::prefix(name().as_bytes()), || PasswordHash(name()));
    let changes = match phase {
        Phase::Begin => vec![
            AuthChange::RoleAdd { name: name() },
            AuthChange::RoleGrantPermission {
                role: name(),
                permission: Permission { range, kind: PermissionKind::ReadWrite },
            },
            AuthChange::UserAdd { name: name(), password_hash: Some(password()) },
            AuthChange::UserGrantRole { user: name(), role: name() },
            AuthChange::UserAllowBackups { name: name(), allowed: true },
            AuthChange::UserRotatePassword {
                name: name(),
                password_hash: password(),
                old_ends_unix_seconds: 9,
            },
        ],
        Phase::Use => return log_in(member, name(), number),
        Phase::End => {
            let old = member.machine.auth().user(&name()).and_then(|it| it.old_password.as_ref());
            vec![
                AuthChange::UserEndOldPassword {
                    name: name(),
                    replaced_at: old.unwrap().replaced_at,
                },
                AuthChange::UserChangePassword { name: name(), password_hash: password() },
                AuthChange::UserRevokeRole { user: name(), role: name() },
                AuthChange::UserDelete { name: name() },
                AuthChange::RoleRevokePermission { role: name(), range },
                AuthChange::RoleDelete { name: name() },
            ]
        }
    };
    changes.into_iter().for_each(|change| _ = member.ok(Command::Auth(change)));
}

/// The user logs in and takes a lock. All other lives run without logins.
fn log_in(member: &mut Aging, name: String, number: i64) {
    member.ok(Command::Auth(AuthChange::Enable));
    let (auth_revision, token_sha256) = (member.machine.auth().revision(), token_sha256(number));
    let (user, lease) = (|| name.clone(), 4 * FIRST_NUMBER.pow(2) + number);
    for command in [
        Command::Auth(AuthChange::Authenticate { user: user(), token_sha256, auth_revision }),
        Command::Auth(AuthChange::AuthenticateWithOldPassword {
            user: user(),
            token_sha256,
            auth_revision,
        }),
        sessions::open(lease),
        sessions::enter(lease, 1, &[(&name, WRITE)]),
        sessions::command(lease, 1, SessionAction::Close),
    ] {
        member.ok_for(Some(Principal::User { name: user(), auth_revision }), command);
    }
    member.ok_for(Some(Principal::Server), Command::Auth(AuthChange::Disable));
}

/// An alarm refuses other commands, so it begins and ends within one phase.
fn alarm(member: &mut Aging, phase: Phase, number: i64) {
    let Phase::Use = phase else { return };
    for kind in [AlarmKind::NoSpace, AlarmKind::Diverged] {
        let alarm = Alarm { member: MemberId(number as u64), kind };
        member.ok(Command::Alarm(AlarmAction::Raise(alarm)));
        member.store();
        member.ok(Command::Alarm(AlarmAction::Clear(alarm)));
    }
}

/// What the members themselves propose.
fn upkeep(member: &mut Aging, round: u64) {
    let client_urls = vec![format!("http://pod-{round:06}:2379")];
    member.ok(Command::PublishMember { id: MemberId(1), name: "a".to_owned(), client_urls });
    member.ok(Command::Tick);
    member.ok(Command::Note(Note::Clock { since: member.at, offset_ms: round as i64 }));
    member.ok(Command::Note(Note::Backup { unix_seconds: round }));
}
