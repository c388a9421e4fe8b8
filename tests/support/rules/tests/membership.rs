//! Defects of membership changes and member lists.

use std::time::Duration;

use holdfast_rules::membership::{
    Assumptions, NOT_FOUND, NOT_IN_SYNC, Refusal, Summary, TAKEN, TOO_MANY, check,
};
use holdfast_rules::{Call, Member, Request, Response};

fn voter(id: u64, n: u64) -> Member {
    Member { id, urls: vec![format!("http://v{n}:1")], learner: false, started: true }
}

fn learner(id: u64, urls: &[&str]) -> Member {
    Member { id, urls: owned_urls(urls), learner: true, started: false }
}

fn owned_urls(urls: &[&str]) -> Vec<String> {
    urls.iter().map(|url| (*url).to_owned()).collect()
}

/// The three voters and `learners`.
fn list(learners: &[Member]) -> Vec<Member> {
    [&[voter(1, 1), voter(2, 2), voter(3, 3)], learners].concat()
}

fn list_response(learners: &[Member]) -> Response {
    Response::Members { list: list(learners) }
}

fn refused((code, text): Refusal) -> Response {
    Response::Rejected { code, text: text.to_owned() }
}

fn add(url: &str) -> Request {
    Request::AddLearner { urls: owned_urls(&[url]), taken: false }
}

fn update(id: u64, url: &str) -> Request {
    Request::UpdateMember { id, urls: owned_urls(&[url]) }
}

/// A call with its start and duration in seconds.
fn call_lasting(began: u64, seconds: u64, request: Request, response: Response) -> Call {
    let at = Duration::from_secs;
    Call { member: Some(0), request, response, began: at(began), ended: at(began + seconds) }
}

fn call(began: u64, request: Request, response: Response) -> Call {
    call_lasting(began, 1, request, response)
}

const LINEARIZABLE: Request = Request::ListMembers { linearizable: true };
const SERIALIZABLE: Request = Request::ListMembers { linearizable: false };

/// Learner 7 is added, gets a new URL, and is removed at 28 s. Learner 8 is added and removed in
/// between.
fn good() -> Vec<Call> {
    let (first, moved, other) = (learner(7, &["a"]), learner(7, &["b"]), learner(8, &["d"]));
    let both = [moved.clone(), other];
    let added = |id, learners: &[Member]| Response::Added { id, list: list(learners) };
    let mut calls = vec![
        call(0, LINEARIZABLE, list_response(&[])),
        call(10, add("a"), added(7, std::slice::from_ref(&first))),
        call(12, LINEARIZABLE, list_response(&[first])),
        call(14, update(7, "b"), list_response(std::slice::from_ref(&moved))),
        call(16, LINEARIZABLE, list_response(std::slice::from_ref(&moved))),
        call(18, Request::PromoteMember { id: 7 }, refused(NOT_IN_SYNC)),
        call(
            20,
            Request::AddLearner { urls: owned_urls(&["b", "c"]), taken: true },
            refused(TAKEN),
        ),
        call(22, add("d"), added(8, &both)),
        call(24, add("e"), refused(TOO_MANY)),
        call(26, Request::RemoveMember { id: 8 }, list_response(&[moved])),
        call(28, Request::RemoveMember { id: 7 }, list_response(&[])),
        call(30, LINEARIZABLE, list_response(&[])),
        call(32, update(7, "f"), refused(NOT_FOUND)),
        call(34, Request::RemoveMember { id: 99 }, refused(NOT_FOUND)),
    ];
    calls.extend((0..3).map(|member| Call {
        member: Some(member),
        ..call(60, Request::FinalMembers, list_response(&[]))
    }));
    calls
}

fn check_calls(calls: &[Call]) -> Result<Summary, Vec<String>> {
    check(calls, Assumptions { permanent_voters: &[], learners_start: false, final_lists: 3 })
}

/// Whether `calls` are correct in a cluster whose learners start and whose founders stay.
fn passes_with_started_learners(calls: &[Call]) -> bool {
    let permanent_voters = &[1, 2, 3].map(|n| format!("http://v{n}:1"));
    check(calls, Assumptions { permanent_voters, learners_start: true, final_lists: 0 }).is_ok()
}

/// The good record, with the call that began at this second replaced.
fn good_replacing(began: u64, request: Request, response: Response) -> Vec<Call> {
    let mut calls = good();
    let at = calls.iter().position(|c| c.began == Duration::from_secs(began));
    calls[at.expect("not empty")] = call(began, request, response);
    calls
}

/// The good record and these calls.
fn good_plus(more: &[Call]) -> Vec<Call> {
    [&good()[..], more].concat()
}

#[track_caller]
fn finds(calls: &[Call], what: &str) {
    let found = check_calls(calls).expect_err(what);
    assert!(found[0].contains(what), "{what}: {found:#?}");
}

#[test]
fn a_good_record_passes() {
    let summary = check_calls(&good()).expect("nothing is wrong");
    let Summary { adds, updates, removals, refused, .. } = summary;
    assert_eq!((adds, updates, removals, refused), (2, 1, 2, 5), "{summary:?}");
    assert_eq!((summary.members, summary.undecided), (5, 0), "{summary:?}");
}

#[test]
fn an_acknowledged_change_is_listed_until_it_is_undone() {
    finds(&good_replacing(12, LINEARIZABLE, list_response(&[])), "7 exists but is not listed");
    let moved = [learner(7, &["b"])];
    finds(&good_replacing(30, LINEARIZABLE, list_response(&moved)), "which is earlier");
    finds(
        &good_replacing(16, LINEARIZABLE, list_response(&[learner(7, &["a"])])),
        "which is earlier",
    );
    // The list in a response omits the change that the call made.
    finds(&good_replacing(14, update(7, "b"), list_response(&[learner(7, &["a"])])), "cycle");
    finds(&good_replacing(28, Request::RemoveMember { id: 7 }, list_response(&moved)), "cycle");
    // Removed, although the removal was refused or never requested.
    finds(
        &good_replacing(28, Request::RemoveMember { id: 7 }, refused(NOT_FOUND)),
        "before any request",
    );
    let mut calls = good();
    calls.retain(|call| !matches!(call.request, Request::RemoveMember { id: 7 }));
    calls.retain(|call| call.response != refused(NOT_FOUND));
    finds(&calls, "7 exists but is not listed");
    finds(
        &good_plus(&[call(50, Request::RemoveMember { id: 7 }, list_response(&[]))]),
        "removed twice",
    );
}

#[test]
fn a_refused_call_has_no_effect() {
    finds(
        &good_replacing(16, LINEARIZABLE, list_response(&[learner(7, &["f"])])),
        "refused yet applied",
    );
    let another = [learner(7, &["b"]), learner(9, &["e"])];
    finds(&good_plus(&[call(25, SERIALIZABLE, list_response(&another))]), "refused yet applied");
    finds(
        &good_plus(&[call(50, LINEARIZABLE, list_response(&[learner(9, &["z"])]))]),
        "no client requested",
    );
}

#[test]
fn a_change_with_an_unknown_outcome_applies_at_most_once() {
    let unknown = |began, request| call(began, request, Response::Unknown);
    let (unknown_add, shown) = (unknown(40, add("g")), [learner(9, &["g"])]);
    let seen = call(42, LINEARIZABLE, list_response(&shown));
    let gone = call(48, Request::RemoveMember { id: 9 }, list_response(&[]));
    check_calls(&good_plus(std::slice::from_ref(&unknown_add))).expect("it may not have been done");
    check_calls(&good_plus(&[unknown_add.clone(), seen.clone(), gone.clone()]))
        .expect("it may have been done");
    let again = call(50, LINEARIZABLE, list_response(&[learner(10, &["g"])]));
    finds(&good_plus(&[unknown_add.clone(), seen.clone(), gone.clone(), again]), "added twice");
    // The member is listed, missing, and listed again.
    let early = call(44, LINEARIZABLE, list_response(&[]));
    let late = call(46, LINEARIZABLE, list_response(&shown));
    let flickers = [unknown_add.clone(), seen.clone(), early, late, gone];
    finds(&good_plus(&flickers), "9 exists but is not listed");
    let removal = unknown(44, Request::RemoveMember { id: 9 });
    let back = [
        unknown_add,
        seen,
        removal,
        call(46, LINEARIZABLE, list_response(&[])),
        call(48, LINEARIZABLE, list_response(&shown)),
    ];
    finds(&good_plus(&back), "9 exists but is not listed");
    // Once a list has shown an update, all later lists must show it.
    let moving = unknown(17, update(7, "h"));
    let [before, after] =
        [18, 21].map(|at| call(at, LINEARIZABLE, list_response(&[learner(7, &["h"])])));
    let mut calls = good_plus(&[moving, before]);
    calls.retain(|c| !matches!(c.began.as_secs(), 22..28));
    check_calls(&calls).expect("from 18 s on");
    calls.push(Call { response: list_response(&[learner(7, &["b"])]), ..after });
    finds(&calls, "which is earlier");
}

#[test]
fn a_list_is_sound_in_itself() {
    let one = learner(7, &["b"]);
    finds(
        &good_replacing(16, LINEARIZABLE, list_response(&[one.clone(), one.clone()])),
        "listed twice",
    );
    finds(
        &good_replacing(16, LINEARIZABLE, list_response(&[one.clone(), learner(8, &["b"])])),
        "two members have",
    );
    let three = [one.clone(), learner(8, &["d"]), learner(9, &["e"])];
    finds(&good_replacing(16, LINEARIZABLE, list_response(&three)), "3 learners");
    let promoted = Member { learner: false, ..one.clone() };
    finds(&good_replacing(16, LINEARIZABLE, list_response(&[promoted])), "promoted");
    finds(
        &good_replacing(16, LINEARIZABLE, list_response(&[Member { started: true, ..one }])),
        "has started",
    );
    let response = list_response(&[learner(7, &["b"])]);
    finds(
        &good_replacing(18, Request::PromoteMember { id: 7 }, response),
        "a learner that never started",
    );
}

#[test]
fn lists_are_states_of_one_sequence() {
    let (a, b) = (learner(7, &["b"]), learner(8, &["d"]));
    // A serializable list may be stale, but cannot show a future state or mix two states.
    check_calls(&good_plus(&[call(50, SERIALIZABLE, list_response(&[learner(7, &["a"])]))]))
        .expect("old");
    finds(
        &good_plus(&[call(5, SERIALIZABLE, list_response(&[learner(7, &["a"])]))]),
        "which is earlier",
    );
    let mixed = [learner(7, &["a"]), b.clone()];
    finds(&good_plus(&[call(50, SERIALIZABLE, list_response(&mixed))]), "which is earlier");
    finds(&good_plus(&[call(50, SERIALIZABLE, list_response(&[b]))]), "7 exists but is not listed");
    // Two concurrent lists each show only one of two additions.
    let both = |id, url| Response::Added { id, list: list(&[learner(id, &[url])]) };
    let [one, other] = [(11, "k"), (12, "l")].map(|(id, url)| [learner(id, &[url])]);
    let calls = [
        call_lasting(40, 9, add("k"), both(11, "k")),
        call_lasting(40, 9, LINEARIZABLE, list_response(&one)),
        call_lasting(
            40,
            9,
            add("l"),
            Response::Added { id: 12, list: list(&[&one[..], &other].concat()) },
        ),
        call(50, Request::RemoveMember { id: 11 }, list_response(&other)),
        call(52, Request::RemoveMember { id: 12 }, list_response(&[])),
    ];
    check_calls(&good_plus(&calls)).expect("11 first");
    finds(
        &good_plus(
            &[&calls[..], &[call_lasting(40, 9, LINEARIZABLE, list_response(&other))]].concat(),
        ),
        "cycle",
    );
    // A voter that was replaced does not come back.
    let replaced = [voter(1, 1), voter(2, 2), voter(4, 3), a];
    let [replaced, old] = [(17, 2), (20, 1)].map(|(at, seconds)| {
        call_lasting(at, seconds, LINEARIZABLE, Response::Members { list: replaced.to_vec() })
    });
    let mut calls = good_plus(&[replaced]);
    finds(&calls, "3 exists but is not listed");
    for call in calls.iter_mut().filter(|call| call.began > Duration::from_secs(17)) {
        if let Response::Members { list } | Response::Added { list, .. } = &mut call.response {
            list.retain(|member| member.id != 3);
            list.push(voter(4, 3));
        }
    }
    check_calls(&calls).expect("4 is in the place of 3");
    calls.push(Call { response: list_response(&[learner(7, &["b"])]), ..old });
    finds(&calls, "3 exists but is not listed");
}

#[test]
fn refusals_have_a_reason_and_its_text() {
    let wrong = Response::Rejected { code: 9, text: "etcdserver: no".to_owned() };
    finds(&good_replacing(18, Request::PromoteMember { id: 7 }, wrong), "refused for no reason");
    finds(
        &good_replacing(34, Request::RemoveMember { id: 99 }, refused((9, NOT_FOUND.1))),
        "refused for no reason",
    );
    finds(
        &good_replacing(18, Request::PromoteMember { id: 7 }, refused(NOT_FOUND)),
        "7 is removed",
    );
    finds(
        &good_replacing(34, Request::PromoteMember { id: 99 }, refused(NOT_IN_SYNC)),
        "refused for no reason",
    );
    finds(
        &good_plus(&[call(50, Request::PromoteMember { id: 7 }, refused(NOT_IN_SYNC))]),
        "which is earlier",
    );
    finds(&good_plus(&[call(4, add("i"), refused(TOO_MANY))]), "without that many");
    let taken = Request::AddLearner { urls: owned_urls(&["b", "c"]), taken: true };
    finds(&good_replacing(20, taken, refused(TOO_MANY)), "not refused as taken");
    finds(
        &good_replacing(34, Request::RemoveMember { id: 99 }, list_response(&[])),
        "63 was removed but never listed",
    );
}

#[test]
fn all_final_lists_agree() {
    let mut calls = good();
    let last = calls.len() - 1;
    calls[last].response = Response::Members { list: list(&[])[1..].to_vec() };
    finds(&calls, "the final list of member 0 is");
    calls.pop();
    finds(&calls, "member 2 returned no final list");
}

#[test]
fn lists_show_the_role_that_a_member_has_at_that_time() {
    let as_learner = [learner(7, &["a"])];
    let as_voter = [Member { learner: false, ..learner(7, &["a"]) }];
    let accepts = |second, response| {
        let calls = [
            call(10, add("a"), Response::Added { id: 7, list: list(&as_learner) }),
            call(20, Request::PromoteMember { id: 7 }, list_response(&as_voter)),
            call(30, Request::RemoveMember { id: 7 }, list_response(&[])),
            call(second, LINEARIZABLE, response),
        ];
        passes_with_started_learners(&calls)
    };
    let states: [(u64, &[Member]); 3] = [(15, &as_learner), (25, &as_voter), (35, &[])];
    for (second, expected) in states {
        for (_, listed) in states {
            assert_eq!(
                accepts(second, list_response(listed)),
                listed == expected,
                "{listed:?} at {second}"
            );
        }
    }
    assert!(!accepts(35, Response::Members { list: list(&[])[1..].to_vec() }));
}

#[test]
fn a_promotion_with_an_unknown_outcome_is_never_undone() {
    let member = |is_learner| [Member { learner: is_learner, ..learner(7, &["a"]) }];
    let accepts = |first, then| {
        passes_with_started_learners(&[
            call(10, add("a"), Response::Added { id: 7, list: list(&member(true)) }),
            call(20, Request::PromoteMember { id: 7 }, Response::Unknown),
            call(30, LINEARIZABLE, list_response(&member(first))),
            call(40, LINEARIZABLE, list_response(&member(then))),
        ])
    };
    assert!(accepts(true, true) && accepts(true, false) && accepts(false, false));
    assert!(!accepts(false, true));
}

#[test]
fn each_member_at_a_reused_url_needs_its_own_add() {
    let lifetime = |id: u64| {
        [
            call(10 * id, add("a"), Response::Unknown),
            call(10 * id + 2, LINEARIZABLE, list_response(&[learner(id, &["a"])])),
            call(10 * id + 4, Request::RemoveMember { id }, list_response(&[])),
        ]
    };
    let mut calls = [lifetime(7), lifetime(8)].concat();
    assert!(passes_with_started_learners(&calls));
    calls.remove(3);
    assert!(!passes_with_started_learners(&calls));
}
