//! The order of the workloads, and the commands of the members themselves.

use super::*;

/// Those that any user may run.
pub const OF_USERS: [fn(&mut Run); 3] = [keys::run, queues::locks, queues::sessions];

/// Runs each workload once, in a random order and on top of what the others have left.
pub fn run_all(run: &mut Run) {
    run.apply(Command::RaiseVersion(ClusterVersion::SUPPORTED));
    let mut workloads = Vec::from(OF_USERS);
    workloads.extend([keys::run, accounts::run, upkeep]);
    while !workloads.is_empty() {
        workloads.swap_remove(run.random.below(workloads.len() as u64) as usize)(run);
        run.check_loading();
        if run.machine().used_bytes() > run.scale.total_bytes as u64 {
            clear(run);
        }
    }
}

/// Lets all leases expire, deletes all keys, and removes the history.
fn clear(run: &mut Run) {
    run.member.at += 1_000_000;
    let leases = run.machine().leases().iter().map(|(id, _)| expired(run, id)).collect();
    run.apply(Command::LeaseExpire { term: 1, leases });
    run.apply(Command::delete(DeleteRange { range: everything(), prev_kv: true }));
    run.apply(Command::Compact { revision: run.machine().store().revision() });
    run.apply(Command::DropTombstones);
    while run.member.scrub(10_000) {}
}

pub fn expired(run: &Run, id: LeaseId) -> ExpiredLease {
    let renewed_at_index = run.machine().leases().get(id).map_or(0, |it| it.renewed_at_index);
    ExpiredLease { id, renewed_at_index }
}

fn upkeep(run: &mut Run) {
    let (count, max_bytes) = run.shape();
    let (name, url) = (run.text(max_bytes), run.text(max_bytes));
    run.apply(Command::PublishMember { id: MemberId(1), name, client_urls: vec![url; count] });
    run.apply(Command::Tick);
    run.apply(Command::Note(Note::Backup { unix_seconds: u64::MAX }));
    run.apply(Command::Alarm(AlarmAction::BeginDigest));
    for number in 0..count as u64 {
        run.apply(Command::Note(Note::Clock { since: Timestamp(number), offset_ms: i64::MIN }));
    }
    for action in [AlarmAction::Raise, AlarmAction::Clear] {
        for member in (0..count as u64).map(MemberId) {
            for kind in [AlarmKind::NoSpace, AlarmKind::Diverged] {
                run.apply(Command::Alarm(action(Alarm { member, kind })));
            }
        }
    }
}
