//! Long queues and long names, with the longest texts that the services accept.

use super::super::sessions::{READ, WRITE, attach, command, leave, relax, request};
use super::*;

const MAX_TEXT_BYTES: usize = 256;

/// A queue of etcd's services and of ours, whose places come and go in every way.
pub fn locks(run: &mut Run) {
    let (count, max_bytes) = run.shape();
    // One for each way to end, within the same total.
    let (count, max_bytes) = (count.max(10), max_bytes.min(run.scale.total_bytes / 10));
    let (name, value) = (key(&run.name(max_bytes)), key(&run.text(max_bytes)));
    let claim = Claim::new(run.text(MAX_TEXT_BYTES), 7);
    for number in 0..count {
        let lease = LeaseId(run.id());
        run.apply(Command::LeaseGrant { id: lease, ttl_seconds: 60, is_for_lock: true });
        let enqueue =
            Join { value: value.clone(), rewrite: true, ..Join::new(name.clone(), lease) };
        for way in [number, number / 5] {
            let command = joining(run, way, enqueue.clone(), claim.clone());
            run.apply(command);
        }
    }
    for way in 0..10 {
        let Some(head) = run.machine().queue_head(&name) else { break };
        let (key, create_revision) = (Bytes::copy_from_slice(head.key()), head.create_revision());
        let (value, lease) = (run.text(max_bytes).into(), head.lease());
        run.apply(Command::Proclaim(Proclaim { key: key.clone(), create_revision, value, lease }));
        ask_for_release(run, &name, create_revision);
        run.apply(Command::AckReleaseRequest { key, create_revision });
        let command = ending(run, way, &head, claim.clone());
        run.apply(command);
        let (name, token) = (name.clone(), create_revision);
        run.apply(Command::Note(Note::Exit { name: name.clone(), token, code: 1 }));
        let lost = GivenUpHold { name, token, cause: GiveUpCause::Watchdog };
        run.apply(Command::ReportLosses(vec![lost]));
    }
}

fn joining(run: &mut Run, way: usize, enqueue: Join, claim: Claim) -> Command {
    let (owner, client) = (run.name(MAX_TEXT_BYTES), run.name(64));
    let join = Join {
        owner: Some(owner),
        client: Some(client.clone()),
        owns_lease: true,
        ..enqueue.clone()
    };
    let join = match way % 5 {
        0 => return Command::Join(enqueue),
        1 => return Command::Join(join),
        2 => enqueue,
        3 => join,
        _ => Join { client: Some(client), ..enqueue },
    };
    let label = if way % 10 == 8 { "x".repeat(MAX_TEXT_BYTES) } else { String::new() };
    Command::Join(Join { claim: Some(claim), label, ..join })
}

fn ending(run: &mut Run, way: usize, head: &Record, claim: Claim) -> Command {
    let (key, token) = (Bytes::copy_from_slice(head.key()), head.create_revision());
    let name = key.slice_ref(queue_name(&key).expect("it is a place"));
    let release = |forced| Release { forced, ..Release::new(name.clone(), token) };
    let hold =
        ReleaseHold { name: name.clone(), token, hold: claim.hold.clone(), client: String::new() };
    let (by, reason) = (run.text(MAX_TEXT_BYTES), run.text(MAX_TEXT_BYTES));
    match way {
        0 => resign(key, token),
        1 => unlock(key),
        2 => Command::Release(release(None)),
        3 => Command::Release(release(Some(Force { by, reason }))),
        4 => Command::Release(Release { client: Some(by), ..release(None) }),
        5 => Command::Withdraw { key, create_revision: token, claim },
        6 => Command::ReleaseHold(hold),
        7 => endings::call(unlock(key)),
        8 => endings::call(resign(key, token)),
        _ => endings::call(Command::ReleaseHold(hold)),
    }
}

fn ask_for_release(run: &mut Run, name: &Bytes, token: i64) {
    let (by, reason) = (run.text(MAX_TEXT_BYTES), run.text(MAX_TEXT_BYTES));
    run.apply(Command::RequestRelease(RequestRelease { name: name.clone(), token, by, reason }));
}

/// Readers wait behind one writer, so that one short command grants them all, and another asks them all to release.
pub fn sessions(run: &mut Run) {
    let (count, max_bytes) = run.shape();
    let (name, other, value) =
        (run.name(max_bytes), run.name(max_bytes), key(&run.text(max_bytes)));
    let [writer, readers] = [run.id(), run.id()];
    for lease in [writer, readers] {
        let (owner, client, token_sha256) = (run.text(MAX_TEXT_BYTES), run.text(64), [7; 32]);
        run.apply(command(lease, 1, SessionAction::Open { ttl_seconds: 60, owner, client }));
        run.apply(command(
            lease,
            1,
            SessionAction::RememberLogin { token_sha256, auth_revision: OLDEST_LOGIN },
        ));
        run.apply(command(
            lease,
            1,
            SessionAction::RememberLogin { token_sha256, auth_revision: 1 },
        ));
    }
    let enter = |lease, mut enter: Enter| {
        enter.wants[0].value = value.clone();
        command(lease, 1, SessionAction::Enter(enter))
    };
    run.apply(enter(writer, request(1, &[(&name, WRITE)])));
    let wants = [(&name[..], READ), (&other[..], READ)];
    let wants = &wants[..run.up_to(2)];
    let annotation =
        Annotation { kind: Some(RequestKind::Lock), label: "x".repeat(MAX_TEXT_BYTES) };
    for id in 1..=count as u64 {
        run.apply(enter(readers, Enter { annotation: annotation.clone(), ..request(id, wants) }));
    }

    run.apply(relax(writer, 1, &name, READ));
    ask_for_release(run, &key(&name), 0);
    run.apply(leave(writer, 1));
    run.apply(command(readers, 1, SessionAction::DETACH));
    run.apply(attach(readers, 2));
    let unreported = Vec::from_iter((1..=count as u64).step_by(3));
    run.apply(command(readers, 2, SessionAction::Detach { unreported }));
    run.apply(attach(readers, 3));
    if run.random.one_in(2) {
        run.member.at += 100_000;
        let lease = workloads::expired(run, LeaseId(readers));
        run.apply(Command::ExpireRequests((1..=count as u64 / 2).map(|id| (lease, id)).collect()));
    } else {
        run.apply(command(readers, 3, SessionAction::Close));
    }
}
