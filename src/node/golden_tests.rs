//! The bytes of the messages between members, which every later release must be able to read.

use serde_bytes::ByteBuf;

use super::divergence::{Checkpoint, Checkpoints};
use super::membership::data_loss_check::PeerVerdict;
use super::membership::joining::Introduction;
use super::membership::{Change, ChangeRefusal, Changed, Verdict};
use holdfast_base::golden;
use holdfast_base::types::{ClusterId, MemberId, Timestamp};
use holdfast_forwarding::proposals::forward::{Proposals, ReadPoint};
use holdfast_raft::frame::golden_line;
use holdfast_raft::replica::Member;
use holdfast_state_machine::Digest;

const ID: MemberId = MemberId(0x1122_3344_5566_7788);

fn urls(port: u16) -> Vec<String> {
    vec![format!("http://m1:{port}")]
}

fn members() -> Vec<Member> {
    let member = Member {
        id: ID,
        name: "m1".to_owned(),
        peer_urls: urls(2380),
        client_urls: urls(2379),
        is_learner: false,
    };
    let unstarted = Member {
        id: MemberId(7),
        name: String::new(),
        client_urls: Vec::new(),
        is_learner: true,
        ..member.clone()
    };
    vec![member, unstarted]
}

#[test]
fn membership_changes_and_their_results_are_the_golden_ones() {
    let mut written = vec![
        golden_line("add", &Change::Add { peer_urls: urls(2380), learner: false }),
        golden_line("add-learner", &Change::Add { peer_urls: urls(2380), learner: true }),
        golden_line("remove", &Change::Remove { id: ID }),
        golden_line("update", &Change::Update { id: ID, peer_urls: urls(2381) }),
        golden_line("promote", &Change::Promote { id: ID }),
        golden_line("done", &Verdict::Done(Changed { index: 300, id: ID, members: members() })),
        golden_line("not-leading", &Verdict::NotLeading),
        golden_line("unknown", &Verdict::Unknown),
        golden_line("timed-out", &Verdict::TimedOut),
        golden_line("stopping", &Verdict::Stopping),
    ];
    let refusals = [
        ChangeRefusal::BadUrls,
        ChangeRefusal::IdExists,
        ChangeRefusal::UrlExists,
        ChangeRefusal::NotFound,
        ChangeRefusal::NotLearner,
        ChangeRefusal::LearnerNotReady,
        ChangeRefusal::TooManyLearners,
        ChangeRefusal::NotEnoughStarted,
        ChangeRefusal::Unhealthy,
    ];
    let refused =
        |refusal| golden_line(&format!("refused-{refusal:?}"), &Verdict::Refused(refusal));
    written.extend(refusals.map(refused));
    golden::compare("peer_changes.txt", &written);
}

#[test]
fn answers_to_new_members_are_the_golden_ones() {
    let introduction =
        Introduction { cluster: ClusterId(5), at: 300, members: members(), voters: vec![ID] };
    let written = vec![
        golden_line("introduction", &introduction),
        golden_line("new", &PeerVerdict::New),
        golden_line("known", &PeerVerdict::Known),
        golden_line("settled", &PeerVerdict::Settled),
        golden_line("begun", &PeerVerdict::Begun),
    ];
    golden::compare("peer_newcomers.txt", &written);
}

#[test]
fn forwarded_calls_and_checkpoints_are_the_golden_ones() {
    let payloads = vec![ByteBuf::from("an entry"), ByteBuf::from("another")];
    let digest = Digest { since: 3, value: 0x1122_3344_5566_7788 };
    let checkpoints = vec![Checkpoint { index: 16, digest }, Checkpoint { index: 300, digest }];
    let written = vec![
        golden_line("proposals", &Proposals { term: 3, payloads }),
        golden_line("read-point", &ReadPoint { index: 300, now: Timestamp(1_000_000) }),
        golden_line("checkpoints", &Checkpoints { version: 1, checkpoints }),
    ];
    golden::compare("peer_forward.txt", &written);
}
