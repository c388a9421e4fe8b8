//! Members that have the whole log, but have not applied it. The tests pause their appliers.

use std::sync::Mutex;

use futures::FutureExt;
use tokio::sync::oneshot;

use super::failover::{leader_of, seen};
use super::silent_links::Network;
use super::*;
use holdfast_base::types::MemberId;
use holdfast_messages::pb::holdfastpb::monitor_client::MonitorClient;
use holdfast_messages::pb::holdfastpb::{OverviewRequest, OverviewResponse};
use holdfast_node::MoveFailure;
use holdfast_state_machine::{Command, testing};

/// Long enough that a busy machine does not change who stands first.
const LONG_TIMEOUT: &str = "--election-timeout=5000";

/// The member applies nothing until this is dropped.
struct Pause {
    _end: oneshot::Sender<()>,
}

async fn pause(member: &Running) -> Pause {
    let ((begin, begun), (_end, ended)) = (oneshot::channel(), oneshot::channel());
    let raft = &member.server.member.peer_service.raft;
    let request = raft.external_state_machine_request(|_| {
        begin.send(()).unwrap();
        ended.map(drop).boxed()
    });
    request.await.unwrap();
    within("the pause", begun).await.unwrap();
    Pause { _end }
}

pub(super) fn id(member: &Running) -> MemberId {
    member.node().identity().member_id
}

/// Returns when a write through `member` has succeeded.
pub(super) async fn write(member: &Running) {
    let put = || member.node().proposer.propose(None, Command::put(testing::put("k", "v")));
    within("a write", async {
        while put().await.is_err() {
            tokio::task::yield_now().await;
        }
    })
    .await;
}

/// Writes through `writer`, and waits until `followers` have that entry, and have received its commit.
async fn replicate(writer: &Running, followers: &[&Running]) {
    write(writer).await;
    let index = writer.node().replica.applied_index();
    for node in followers.iter().map(|it| it.node()) {
        let has_it = || node.status().raft_index.min(node.committed_index()) >= index;
        seen("the entry arrives", || has_it().then_some(())).await;
    }
}

/// Waits until `member` leads and serves. Returns its term.
async fn takes_over(member: &Running) -> u64 {
    let node = member.node();
    seen("the member leads", || node.replica.role().leading).await;
    write(member).await;
    node.replica.role().term
}

/// Three members. `sound` avoids leading, so `late` is preferred unless its backlog counts.
struct Trio {
    leader: Running,
    late: Running,
    sound: Running,
    term: u64,
    network: Arc<Mutex<Network>>,
    /// The leader's number in `network`.
    leader_at: usize,
}

impl Trio {
    const SOUND_AT: usize = 2;

    async fn start(flags: &[&str]) -> Trio {
        let network = Arc::default();
        let mut members = cluster_of(3, flags, async |setup| {
            if Network::attach(&network, setup) == Trio::SOUND_AT {
                setup.flags.push("--holdfast-avoid-leading");
            }
        })
        .await;
        let leads = |member: &Running| member.node().replica.role().leading.is_some();
        let leader_at = seen("a keen leader", || members[..2].iter().position(leads)).await;
        assert_eq!(leader_of(&members).await, leader_at);
        for member in &members {
            latest(member).await;
        }
        let (sound, leader) = (members.remove(Trio::SOUND_AT), members.remove(leader_at));
        let term = leader.node().replica.role().term;
        Trio { leader, late: members.remove(0), sound, term, network, leader_at }
    }

    /// Gives `late` a backlog.
    async fn delay_late(&self) -> Pause {
        let pause = pause(&self.late).await;
        replicate(&self.leader, &[&self.late, &self.sound]).await;
        pause
    }
}

#[tokio::test]
async fn a_stopping_leader_hands_over_to_the_member_that_has_applied_its_log() {
    let trio = Trio::start(&[LONG_TIMEOUT]).await;
    let _pause = trio.delay_late().await;
    trio.leader.terminate().await;
    assert_eq!(takes_over(&trio.sound).await, trio.term + 1);
    // A tie-breaker looks for a better leader twice in this time.
    tokio::time::sleep(trio.sound.node().limits().election_timeout / 2).await;
    assert_eq!(trio.sound.node().replica.role().term, trio.term + 1);
}

#[tokio::test]
async fn the_leadership_is_moved_to_a_member_only_when_it_has_caught_up() {
    let trio = Trio::start(&["--election-timeout=2000"]).await;
    let pause = trio.delay_late().await;
    let (leader, target) = (trio.leader.node(), id(&trio.late));
    assert_eq!(leader.leadership.move_leader(target).await, Err(MoveFailure::TooSlow));
    assert_eq!(leader.replica.role().term, trio.term);
    drop(pause);
    assert_eq!(leader.leadership.move_leader(target).await, Ok(()));
}

#[tokio::test]
async fn a_dead_leader_is_followed_by_the_member_without_a_backlog() {
    let trio = Trio::start(&[LONG_TIMEOUT]).await;
    let _pause = trio.delay_late().await;
    trio.leader.kill().await;
    assert_eq!(takes_over(&trio.sound).await, trio.term + 1);
}

#[tokio::test]
async fn a_silent_leader_is_followed_by_the_member_without_a_backlog() {
    let trio = Trio::start(&[LONG_TIMEOUT]).await;
    let _pause = trio.delay_late().await;
    trio.network.lock().unwrap().isolate(trio.leader_at);
    assert_eq!(takes_over(&trio.sound).await, trio.term + 1);
}

#[tokio::test]
async fn a_member_that_is_behind_and_alone_has_the_newest_log_passes_it_on_and_yields() {
    let trio = Trio::start(&["--election-timeout=2000"]).await;
    let _pause = pause(&trio.late).await;
    trio.network.lock().unwrap().silence_between(trio.leader_at, Trio::SOUND_AT);
    replicate(&trio.leader, &[&trio.late]).await;
    assert!(trio.sound.node().status().raft_index < trio.late.node().status().raft_index);
    trio.leader.kill().await;
    takes_over(&trio.sound).await;
}

#[tokio::test]
async fn a_member_that_is_handed_the_leadership_while_it_is_behind_passes_it_on() {
    let trio = Trio::start(&["--election-timeout=2000"]).await;
    let _pause = trio.delay_late().await;
    // openraft's own transfer looks only at the stored log.
    let raft = &trio.leader.server.member.peer_service.raft;
    raft.trigger().transfer_leader(id(&trio.late).0).await.unwrap();
    let node = trio.leader.node();
    seen("it leads again", || {
        node.replica.role().leading.filter(|_| node.replica.role().term > trio.term + 1)
    })
    .await;
    write(&trio.sound).await;
}

#[tokio::test]
async fn if_all_are_behind_one_leads_until_another_has_caught_up() {
    let trio = Trio::start(&["--election-timeout=2000"]).await;
    let mut pauses = vec![pause(&trio.late).await, pause(&trio.sound).await];
    replicate(&trio.leader, &[&trio.late, &trio.sound]).await;
    trio.leader.kill().await;
    let members = [trio.late, trio.sound];
    let node = members[0].node();
    // Only a leader commits, and each begins with an entry.
    let committed = node.committed_index();
    let is_led = || node.replica.role().term > trio.term && node.committed_index() > committed;
    seen("a new leader", || is_led().then_some(())).await;
    let (leader, term) = (leader_of(&members).await, node.replica.role().term);
    tokio::time::sleep(3 * node.limits().election_timeout).await;
    assert_eq!(node.replica.role().term, term);
    drop(pauses.remove(1 - leader));
    assert_eq!(takes_over(&members[1 - leader]).await, term + 1);
}

async fn overview(member: &Running) -> OverviewResponse {
    let mut monitor = MonitorClient::new(member.connect().await);
    within("an overview", monitor.overview(OverviewRequest {})).await.unwrap().into_inner()
}

#[tokio::test]
async fn a_member_with_a_short_backlog_that_lasts_is_a_problem_and_has_not_caught_up() {
    let trio = Trio::start(&[LONG_TIMEOUT]).await;
    let pause = trio.delay_late().await;
    let late = trio.late.node();
    for asked in [&trio.leader, &trio.late] {
        let OverviewResponse { problems, failure_tolerance, .. } = overview(asked).await;
        let [problem] = &problems[..] else { panic!("{problems:?}") };
        assert!(problem.starts_with(&late.identity().name) && problem.ends_with("entries behind"));
        assert_eq!(failure_tolerance, 0);
    }
    assert!(late.caught_up().now_or_never().is_none());
    drop(pause);
    within("it catches up", late.caught_up()).await.unwrap();
    assert_eq!(overview(&trio.leader).await.problems, [""; 0]);
}
