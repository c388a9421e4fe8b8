//! The commands of sessions.

use super::*;

pub const READ: (u32, u32) = (1, u32::MAX);
pub const WRITE: (u32, u32) = (1, 1);

pub fn command(lease: i64, epoch: u64, action: SessionAction) -> Command {
    Command::Session(SessionCommand { lease: LeaseId(lease), epoch, action })
}

pub fn open(lease: i64) -> Command {
    let (owner, client) = (format!("owner {lease}"), "10.0.0.1:5".to_owned());
    command(lease, 1, SessionAction::Open { ttl_seconds: 10, owner, client })
}

pub fn attach(lease: i64, epoch: u64) -> Command {
    command(lease, epoch, SessionAction::Attach { client: String::new() })
}

pub fn request(id: u64, wants: &[(&str, (u32, u32))]) -> Enter {
    let want = |&(name, (weight, limit)): &(&str, _)| Want {
        name: key(name),
        weight,
        limit,
        value: key("v"),
    };
    Enter::new(id, wants.iter().map(want).collect())
}

/// A request for one exclusive place.
pub fn annotated(id: u64, name: &str, kind: crate::RequestKind, label: &str) -> Enter {
    let annotation = crate::Annotation { kind: Some(kind), label: label.to_owned() };
    Enter { annotation, ..request(id, &[(name, WRITE)]) }
}

pub fn enter(lease: i64, id: u64, wants: &[(&str, (u32, u32))]) -> Command {
    command(lease, 1, SessionAction::Enter(request(id, wants)))
}

pub fn leave(lease: i64, id: u64) -> Command {
    command(lease, 1, SessionAction::Leave { id })
}

pub fn relax(lease: i64, id: u64, name: &str, (weight, limit): (u32, u32)) -> Command {
    command(lease, 1, SessionAction::Relax(Relax { id, name: key(name), weight, limit }))
}

/// A member with the sessions 1 to 3.
pub fn with_sessions() -> Member {
    let mut member = Member::new();
    member.ok(Command::RaiseVersion(ClusterVersion::SUPPORTED));
    (1..=3).for_each(|lease| _ = member.ok(open(lease)));
    member
}

pub fn random_command(random: &mut Random, machine: &Machine, id: u64) -> Command {
    let lease = 1 + random.below(3) as i64;
    let epoch = machine.session(LeaseId(lease)).map_or(1, |session| session.epoch);
    let name = random.pick(&["a", "b"]);
    let terms = |random: &mut Random| {
        random.pick(&[WRITE, READ, READ, (1, 2), (1, 3), (1, 3), (2, 3), (2, 5)])
    };
    let ids: Vec<u64> = machine.requests(LeaseId(lease)).map(|it| it.id).chain([id]).collect();
    let places: Vec<Bytes> = machine.place_keys().chain([key("a/none")]).collect();
    let place = random.pick(&places).escape_ascii().to_string();
    let action = match random.below(40) {
        0 if machine.version().number >= crate::ANNOTATIONS_SINCE => {
            SessionAction::Enter(annotated(id, name, crate::RequestKind::Lock, "order 7"))
        }
        0..=9 => SessionAction::Enter(request(id, &[(name, terms(random))])),
        10..=12 => SessionAction::Enter(request(id, &[("b", terms(random)), ("a", terms(random))])),
        13 | 14 => SessionAction::Enter(Enter {
            only_if_free: true,
            ..request(id, &[(name, terms(random))])
        }),
        15..=26 => SessionAction::Leave { id: random.pick(&ids) },
        27 | 28 => {
            let (weight, limit) = terms(random);
            SessionAction::Relax(Relax { id: random.pick(&ids), name: key(name), weight, limit })
        }
        29 => SessionAction::DETACH,
        30..=32 => return attach(lease, epoch + 1),
        33 => SessionAction::Close,
        34 | 35 => return open(lease),
        36 => return Command::put(put_on(&format!("{name}/{lease}"), "", lease)),
        37 => return Command::put(put(&place, "without a lease")),
        _ => return Command::delete(delete(one(&place))),
    };
    command(lease, epoch, action)
}
