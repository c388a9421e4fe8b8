//! Who the history names for the end of a place, and which releases a holder can turn into losses.

use super::owners::teams;
use super::sessions::{WRITE, command, enter, leave, open};
use super::*;

const ADDRESS: &str = "10.0.0.9:1";
const REVOKE: Command = Command::revoke(LeaseId(1));

pub(super) fn call(command: Command) -> Command {
    from_address(ADDRESS, command)
}

fn write(write: KvWrite) -> Command {
    let write = Write::new(write);
    Command::Write(Write { client: ADDRESS.to_owned(), ..write })
}

fn delete_queue() -> Command {
    write(KvWrite::DeleteRange(delete(queue_range(b"n"))))
}

fn latest(member: &Member, name: &str) -> PastPlace {
    member.machine.past_places(name.as_bytes()).remove(0)
}

/// Red holds the lock `n` on lease 1. Returns its key and token too.
fn held(version: u32, has_session: bool) -> (Member, Bytes, i64) {
    let mut member = teams(version);
    let commands = match has_session {
        true => [open(1), enter(1, 1, &[("n", WRITE)])],
        false => [grant(1, 60), Command::put(put_on("n/1", "", 1))],
    };
    commands.into_iter().for_each(|command| _ = member.by("red", command).unwrap());
    let record = member.machine.queue(b"n", 1).0.remove(0).record;
    (member, Bytes::copy_from_slice(record.key()), record.create_revision())
}

/// Returns the number of new losses.
fn report(member: &mut Member, user: &str, token: i64, cause: GiveUpCause) -> usize {
    let hold = GivenUpHold { name: key("n"), token, cause };
    member.by(user, Command::ReportLosses(vec![hold; 2])).unwrap();
    member.machine.given_up_holds().len()
}

#[test]
fn each_call_that_ends_a_place_is_named() {
    use End::{Deleted, Released, ReleasedByOther, Revoked};
    let taken = [Revoked, Deleted, ReleasedByOther, ReleasedByOther];
    for (has_session, user, ends) in [
        (false, "red", [Revoked, Released, Released, Released]),
        (false, "blue", taken),
        (true, "red", taken),
        (true, "blue", taken),
    ] {
        for (way, end) in ends.into_iter().enumerate() {
            let (mut member, key, create_revision) = held(ENDINGS_SINCE, has_session);
            let unlock = call(unlock(key.clone()));
            let resign = call(resign(key, create_revision));
            let command = [call(REVOKE), delete_queue(), unlock, resign][way].clone();
            assert!(member.apply(command.clone()).reply.is_err(), "it needs a login");
            member.by(user, command).unwrap();
            member.reload();
            let place = latest(&member, "n");
            let ended_by = place.ended_by.unwrap();
            assert_eq!(
                (place.end, &*ended_by.user, &*ended_by.client),
                (end, user, ADDRESS),
                "{way}"
            );
        }
    }
}

#[test]
fn a_release_over_the_connection_of_the_holder_names_no_caller() {
    let mut member = teams(ENDINGS_SINCE);
    for command in [grant(1, 60), write(KvWrite::Put(put_on("n/1", "", 1))), delete_queue()] {
        member.by("red", command).unwrap();
    }
    let place = latest(&member, "n");
    assert_eq!((place.end, place.ended_by), (End::Released, None));
}

#[test]
fn an_earlier_cluster_version_keeps_its_rows() {
    let (mut member, ..) = held(ENDINGS_SINCE - 1, false);
    member.by("blue", delete_queue()).unwrap();
    let place = latest(&member, "n");
    assert_eq!((place.end, place.ended_by), (End::Released, None));
}

#[test]
fn only_the_first_report_of_the_holder_turns_its_release_into_a_loss() {
    let releases = [leave(1, 1), command(1, 1, SessionAction::Close)];
    for (cause, release) in GiveUpCause::ALL.into_iter().zip(releases) {
        let (mut member, _, token) = held(ENDINGS_SINCE, true);
        assert_eq!(report(&mut member, "red", token, cause), 0, "it still holds");
        member.by("red", release).unwrap();
        assert_eq!(report(&mut member, "blue", token, cause), 0);
        assert_eq!(report(&mut member, "red", token + 1, cause), 0);
        assert_eq!(latest(&member, "n").end, End::Released);
        assert_eq!(report(&mut member, "red", token, cause), 1);
        member.by("red", Command::Note(Note::Exit { name: key("n"), token, code: 3 })).unwrap();
        member.reload();
        assert_eq!(GiveUpCause::ALL.map(|it| report(&mut member, "red", token, it)), [0, 0]);
        let (place, code) = member.machine.past_jobs(b"n").remove(0);
        assert_eq!((place.end, code), (End::Expired, Some(3)));
        assert_eq!(place.ended_by.unwrap().reason, cause.name());
    }
}

#[test]
fn a_report_does_not_replace_the_cause_that_the_cluster_has_seen() {
    for end in [call(REVOKE), delete_queue()] {
        let (mut member, _, token) = held(ENDINGS_SINCE, true);
        member.by("blue", end).unwrap();
        let before = latest(&member, "n");
        assert_eq!(report(&mut member, "red", token, GiveUpCause::Unconfirmed), 0);
        assert_eq!(latest(&member, "n"), before);
    }
}

#[test]
fn a_crash_is_a_loss_that_names_its_reporter() {
    let crash = || call(crash(LeaseId(1)));
    assert_eq!(crash().since(), 6);
    let (mut member, ..) = held(6, true);
    member.by("red", crash()).unwrap();
    let PastPlace { end, ended_by, .. } = latest(&member, "n");
    let (reason, user, client) = ("crashed".to_owned(), "red".to_owned(), ADDRESS.to_owned());
    assert_eq!(
        (end, ended_by),
        (End::Expired, Some(EndedBy { by: String::new(), reason, user, client }))
    );
    assert_eq!(member.by("red", crash()).unwrap_err(), Rejection::LeaseNotFound(LeaseId(1)));
}

#[test]
fn a_request_that_waits_for_one_name_has_held_none() {
    for (other, has_worked) in [("n", false), ("free", true)] {
        let (mut member, ..) = held(ENDINGS_SINCE, true);
        let request = enter(2, 1, &[("a", WRITE), (other, WRITE), ("z", WRITE)]);
        for command in [open(2), request, leave(2, 1)] {
            member.by("blue", command).unwrap();
        }
        let granted = ["a", other, "z"].map(|name| latest(&member, name).granted_at.is_some());
        assert_eq!(granted, [has_worked; 3]);
    }
}

/// The lock `n`, for a call for which the server has created lease 1.
fn held_without_a_lease(number: u32) -> Member {
    let mut member = Member::new();
    member.ok(Command::RaiseVersion(ClusterVersion { number, ..ClusterVersion::SUPPORTED }));
    member.ok(Command::LeaseGrant { id: LeaseId(1), ttl_seconds: 60, is_for_lock: true });
    let enqueue = Join::new(key("n"), LeaseId(1));
    let (owner, client) = (String::new(), ADDRESS.to_owned());
    member.ok(Command::Join(Join {
        owner: Some(owner),
        client: Some(client),
        owns_lease: true,
        ..enqueue
    }));
    member.restart();
    member
}

#[test]
fn unlock_and_resign_end_a_lease_that_the_server_made_unless_it_has_other_keys() {
    let resign = resign(key("n/1"), 2);
    for release in [unlock(key("n/1")), resign] {
        for (version, has_data, stays) in [(7, false, false), (7, true, true), (6, false, true)] {
            let mut member = held_without_a_lease(version);
            if has_data {
                member.ok(Command::put(put_on("data", "v", 1)));
            }
            assert_eq!(member.ok(call(release.clone())), Reply::Left(true));
            assert_eq!(member.machine.leases().contains(LeaseId(1)), stays);
            assert_eq!(member.pairs(), if has_data { "data=v" } else { "" });
            assert_eq!(latest(&member, "n").end, End::Released);
        }
    }
}

#[test]
fn a_caller_without_a_lease_may_release_by_deleting_its_key() {
    let mut member = held_without_a_lease(OWNED_LEASES_SINCE);
    member.ok(delete_queue());
    assert_eq!(latest(&member, "n").end, End::Released);
}

#[test]
fn the_history_explains_the_expiry_of_a_lease_that_the_server_made() {
    for (version, reason) in [(7, Some(EndedBy::NO_LEASE)), (6, None)] {
        let mut member = held_without_a_lease(version);
        let leases = vec![ExpiredLease { id: LeaseId(1), renewed_at_index: 2 }];
        member.apply_at(60_000, Command::LeaseExpire { term: 1, leases });
        member.restart();
        let PastPlace { end, ended_by, .. } = latest(&member, "n");
        assert_eq!((end, ended_by.as_ref().map(|it| &*it.reason)), (End::Expired, reason));
    }
}
