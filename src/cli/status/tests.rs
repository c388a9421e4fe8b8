//! When a member without a vote makes `status` fail.

use super::*;
use holdfast_grpc::status::Refusal;
use holdfast_messages::pb::etcdserverpb::Member;
use holdfast_messages::pb::holdfastpb::MemberOverview;
use holdfast_state_machine::AuthRejection;
use tonic::Status;

/// The problems of a cluster in which only the second member has no vote. A learner has refused the list before.
fn problems(listed: Result<MemberListResponse, Status>) -> Vec<String> {
    let member = |id| MemberOverview {
        id,
        name: format!("m{id}"),
        is_voter: id != 2,
        ..MemberOverview::default()
    };
    let members = (1..=3).map(member).collect();
    let lists = [Err(Refusal::Learner.into()), listed];
    missing_votes(&OverviewResponse { members, ..OverviewResponse::default() }, &lists)
}

fn list(learner: Option<u64>) -> MemberListResponse {
    let member = |id| Member { id, is_learner: learner == Some(id), ..Member::default() };
    MemberListResponse { members: (1..=3).map(member).collect(), ..MemberListResponse::default() }
}

#[test]
fn a_voter_without_a_vote_is_a_problem_and_a_learner_is_none() {
    assert_eq!(problems(Ok(list(None))), ["m2: it is not a voter yet"]);
    assert_eq!(problems(Ok(list(Some(2)))), [""; 0]);
}

#[test]
fn a_lost_list_is_a_problem_and_missing_credentials_are_none() {
    for code in [Code::DeadlineExceeded, Code::Unavailable, Code::ResourceExhausted] {
        let lost = Status::new(code, "lost");
        assert_eq!(problems(Err(lost)), ["cannot tell whether all voters have a vote: lost"]);
    }
    assert_eq!(problems(Err(AuthRejection::UserEmpty.into())), [""; 0]);
}
