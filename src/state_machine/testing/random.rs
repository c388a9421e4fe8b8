//! Random commands, over so few keys and leases that they meet.

use super::*;
pub use holdfast_base::random::Random;
use holdfast_base::types::MemberId;

const NAMES: [&str; 12] =
    ["a", "b", "c", "ca", "d", "n/1", "n/2", "n/3", "n/x/1", "n/x/2", "/1", "n/-4"];

pub(crate) fn random_key(random: &mut Random) -> Bytes {
    key(random.pick(&NAMES))
}

fn random_value(random: &mut Random) -> Bytes {
    key(random.pick(&["", "x", "y", "z", "a longer value"]))
}

fn random_lease(random: &mut Random) -> LeaseId {
    LeaseId(random.pick(&[1, 2, 3, -4, 7]))
}

pub fn random_range(random: &mut Random) -> KeyRange {
    match random.below(6) {
        0 => KeyRange::From(random_key(random)),
        1 | 2 => KeyRange::Span { start: random_key(random), end: random_key(random) },
        3 => KeyRange::prefix(b"n/"),
        _ => KeyRange::One(random_key(random)),
    }
}

pub(crate) fn random_query(random: &mut Random) -> Range {
    let mut number = |odds: u64, end: u64| match random.one_in(odds) {
        true => random.below(end) as i64 - 2,
        false => 0,
    };
    let mut query = Range {
        limit: number(3, 6),
        revision: number(3, 80),
        min_mod_revision: number(6, 60),
        max_mod_revision: number(6, 60),
        min_create_revision: number(6, 60),
        max_create_revision: number(6, 60),
        ..Range::all(everything())
    };
    query.range = random_range(random);
    query.order = random.pick(&[SortOrder::None, SortOrder::Ascend, SortOrder::Descend]);
    query.target = random.pick(&[
        SortTarget::Key,
        SortTarget::Version,
        SortTarget::Create,
        SortTarget::Mod,
        SortTarget::Value,
    ]);
    query.keys_only = random.one_in(8);
    query.count_only = random.one_in(8);
    query
}

pub(crate) fn random_put(random: &mut Random) -> Put {
    let lease = match random.below(8) {
        0 => None,
        1 | 2 => Some(random_lease(random)),
        _ => Some(LeaseId::NONE),
    };
    Put {
        key: random_key(random),
        value: if random.one_in(10) { None } else { Some(random_value(random)) },
        lease,
        prev_kv: random.one_in(2),
    }
}

fn random_compare(random: &mut Random) -> Compare {
    let number = random.below(20) as i64;
    Compare {
        range: random_range(random),
        result: random.pick(&[
            CompareResult::Equal,
            CompareResult::Greater,
            CompareResult::Less,
            CompareResult::NotEqual,
            CompareResult::Unknown,
        ]),
        target: match random.below(6) {
            0 => CompareTarget::Version(number % 3),
            1 => CompareTarget::Create(number),
            2 => CompareTarget::Mod(number),
            3 => CompareTarget::Value(random_value(random)),
            4 => CompareTarget::Lease(number % 4),
            _ => CompareTarget::Unknown,
        },
    }
}

/// A transaction that may break rules that are checked before a proposal, such as putting a key twice.
pub(crate) fn random_txn(random: &mut Random, depth: usize) -> Txn {
    let mut ops = || {
        (0..random.below(4))
            .map(|_| match random.below(if depth > 0 { 8 } else { 7 }) {
                0 | 1 => TxnOp::Range(random_query(random)),
                2..5 => TxnOp::Put(random_put(random)),
                5 | 6 => TxnOp::DeleteRange(DeleteRange {
                    range: random_range(random),
                    prev_kv: random.one_in(2),
                }),
                _ => TxnOp::Txn(random_txn(random, depth - 1)),
            })
            .collect()
    };
    let (success, failure) = (ops(), ops());
    let compares = (0..random.below(3)).map(|_| random_compare(random)).collect();
    Txn { compares, success, failure }
}

fn random_enqueue(random: &mut Random) -> Join {
    let join = Join::new(key(random.pick(&["n", "n/x", "", "m"])), random_lease(random));
    Join { value: random_value(random), rewrite: random.one_in(2), ..join }
}

fn random_join(random: &mut Random) -> Join {
    let join = random_enqueue(random);
    Join {
        owner: Some(random.pick(&["", "alice", "bob"]).to_owned()),
        client: Some("127.0.0.1:7".to_owned()),
        owns_lease: random.one_in(2),
        only_if_free: random.one_in(3),
        ..join
    }
}

fn random_claim(random: &mut Random) -> Claim {
    Claim::new(random.pick(&["", "", "a", "b"]).to_owned(), random.below(4))
}

fn random_alarm(random: &mut Random) -> Alarm {
    Alarm { member: MemberId(1), kind: random.pick(&[AlarmKind::NoSpace, AlarmKind::Corrupt]) }
}

pub fn random_command(random: &mut Random) -> Command {
    match random.below(64) {
        0..12 => Command::put(random_put(random)),
        12..16 => {
            Command::delete(DeleteRange { range: random_range(random), prev_kv: random.one_in(2) })
        }
        16..24 => Command::txn(random_txn(random, 2)),
        24 => Command::Compact { revision: random.below(70) as i64 - 2 },
        25 | 26 => Command::grant(random_lease(random), random.below(5) as i64),
        27 => Command::revoke(random_lease(random)),
        28 => Command::LeaseRenew { ids: vec![random_lease(random), random_lease(random)] },
        29 | 30 => Command::LeaseExpire {
            term: 1,
            leases: (0..2)
                .map(|_| ExpiredLease {
                    id: random_lease(random),
                    renewed_at_index: random.below(60),
                })
                .collect(),
        },
        31 => Command::Tick,
        32 | 33 => Command::Join(random_enqueue(random)),
        34 => Command::Join(Join { claim: Some(random_claim(random)), ..random_enqueue(random) }),
        35 => {
            let join = Join { claim: Some(random_claim(random)), ..random_enqueue(random) };
            Command::Join(Join { client: Some(random.pick(&["", "127.0.0.1:8"]).into()), ..join })
        }
        37 => Command::Withdraw {
            key: random_key(random),
            create_revision: random.below(60) as i64,
            claim: random_claim(random).on_key(random.one_in(2)),
        },
        36 => resign(random_key(random), random.below(60) as i64),
        38 => unlock(random_key(random)),
        40 | 41 => Command::Proclaim(Proclaim {
            key: random_key(random),
            create_revision: random.below(60) as i64,
            value: random_value(random),
            lease: if random.one_in(2) { LeaseId::NONE } else { random_lease(random) },
        }),
        46 | 47 => Command::Join(random_join(random)),
        48 | 49 => Command::Join(Join { claim: Some(random_claim(random)), ..random_join(random) }),
        50 => Command::ReleaseHold(ReleaseHold {
            name: key(random.pick(&["n", "n/x", "", "m"])),
            token: random.below(60) as i64,
            hold: random.pick(&["a", "b"]).to_owned(),
            client: String::new(),
        }),
        51 => {
            let name = key(random.pick(&["n", "n/x", "", "m"]));
            let release = Release::new(name, random.below(60) as i64);
            let force = || Force { by: "an operator".into(), reason: "x".into() };
            Command::Release(Release { forced: random.one_in(2).then(force), ..release })
        }
        52 => Command::RequestRelease(RequestRelease {
            name: key(random.pick(&["n", "n/x", "", "m"])),
            token: if random.one_in(2) { 0 } else { random.below(60) as i64 },
            by: "bob".to_owned(),
            reason: random.pick(&["", "maintenance"]).to_owned(),
        }),
        // Alarms are cleared far more often than raised, because a raised one refuses most commands.
        54 => Command::Alarm(AlarmAction::Raise(random_alarm(random))),
        55..63 => Command::Alarm(AlarmAction::Clear(random_alarm(random))),
        53 => Command::AckReleaseRequest { key: random_key(random), create_revision: 2 },
        42..46 => Command::Write(Write {
            fences: (0..random.below(3))
                .map(|_| Fence { name: key(random.pick(&["n", "n/x", ""])), token: 2 })
                .collect(),
            ..Write::new(match random.below(3) {
                0 => KvWrite::Put(random_put(random)),
                1 => KvWrite::DeleteRange(delete(random_range(random))),
                _ => KvWrite::Txn(random_txn(random, 1)),
            })
        }),
        _ => Command::PublishMember {
            id: MemberId(random.below(3)),
            name: "m".repeat(random.below(3) as usize),
            client_urls: vec!["http://127.0.0.1:2379".into(); random.below(3) as usize],
        },
    }
}

/// A change of users and roles. Most commands are allowed, and some are not.
pub fn random_auth_change(random: &mut Random) -> Command {
    let role = |random: &mut Random| random.pick(&["root", "r", "s", ""]).to_owned();
    let user = random.pick(&USERS).to_owned();
    let hash = PasswordHash(random.pick(&["", "one", "another"]).to_owned());
    Command::Auth(match random.below(16) {
        0 | 1 => AuthChange::Enable,
        2 => AuthChange::Disable,
        3 => AuthChange::Authenticate {
            user,
            token_sha256: [random.number() as u8; 32],
            auth_revision: random.below(12),
        },
        4 | 5 => {
            AuthChange::UserAdd { name: user, password_hash: random.one_in(2).then_some(hash) }
        }
        6 => AuthChange::UserDelete { name: user },
        7 => AuthChange::UserChangePassword { name: user, password_hash: hash },
        8 | 9 => AuthChange::UserGrantRole { user, role: role(random) },
        10 => AuthChange::UserRevokeRole { user, role: role(random) },
        11 => AuthChange::RoleAdd { name: role(random) },
        12 => AuthChange::RoleDelete { name: role(random) },
        13 | 14 => {
            let kind = random.pick(&[
                PermissionKind::Read,
                PermissionKind::Write,
                PermissionKind::ReadWrite,
                PermissionKind::Unknown(7),
            ]);
            let permission = Permission { range: random_range(random), kind };
            AuthChange::RoleGrantPermission { role: role(random), permission }
        }
        _ => AuthChange::RoleRevokePermission { role: role(random), range: random_range(random) },
    })
}

const USERS: [&str; 4] = ["root", "alice", "bob", ""];

/// A random principal for an entry.
pub fn random_principal(random: &mut Random) -> Option<Principal> {
    match random.below(4) {
        0 => None,
        1 => Some(Principal::Server),
        _ => {
            let name = random.pick(&USERS).to_owned();
            let auth_revision = if random.one_in(3) { random.below(12) } else { u64::MAX };
            Some(Principal::User { name, auth_revision })
        }
    }
}

pub fn random_entry(random: &mut Random) -> CommandEntry {
    CommandEntry {
        at: Timestamp(random.below(30_000)),
        origin: Origin { member: MemberId(random.number()), call: random.number() },
        command: match random.one_in(6) {
            true => random_auth_change(random),
            false => random_command(random),
        },
        principal: random_principal(random),
    }
}
