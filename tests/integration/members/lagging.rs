//! Leases, holds and tokens on a follower that reaches the leader, but receives no entries.

use super::auth::{by, guard};
use super::failover::leader_of;
use super::sessions::{Stream, WRITE};
use super::*;
use holdfast_base::types::{KeyRange, LeaseId};
use holdfast_messages::pb::etcdserverpb::LeaseGrantRequest;
use holdfast_messages::pb::etcdserverpb::lease_client::LeaseClient;
use holdfast_messages::pb::holdfastpb::session_request::{Ping, Request};
use holdfast_messages::pb::holdfastpb::session_response::Response;
use holdfast_mvcc::DeleteRange;
use holdfast_state_machine::Command;
use holdfast_state_machine::testing::{grant, put, put_on};

/// A cluster with a proxy in front of each peer port.
struct Proxied {
    members: Vec<Running>,
    proxies: Vec<Proxy>,
    leader: usize,
    follower: usize,
}

impl Proxied {
    async fn start() -> Proxied {
        // The leader must stay, although this machine may be busy.
        Proxied::start_with("--election-timeout=10000").await
    }

    async fn start_with(flag: &str) -> Proxied {
        let (members, proxies) = proxied(&[flag]).await;
        let leader = leader_of(&members).await;
        Proxied { members, proxies, leader, follower: (leader + 1) % 3 }
    }

    fn set_lagging(&self, is_lagging: bool) {
        self.proxies[self.follower].hold_requests(is_lagging);
    }
}

#[tokio::test]
async fn a_lagging_follower_renews_a_lease_that_it_has_not_applied() {
    let cluster = Proxied::start().await;
    let [leader, follower] = [cluster.leader, cluster.follower].map(|n| cluster.members[n].node());
    cluster.set_lagging(true);
    within("a lease", leader.proposer.propose(None, grant(7, 600))).await.unwrap();
    let renewed_at = || leader.inspect().leases().get(LeaseId(7)).unwrap().renewed_at_index;
    let granted_at = renewed_at();
    let renewals = [7, 8, 7].map(|id| follower.leases.lease_renew(LeaseId(id)));
    let renewed = within("the renewals", futures::future::try_join_all(renewals)).await;
    assert_eq!(renewed.unwrap(), [Some(600), None, Some(600)]);
    assert!(renewed_at() > granted_at);
    assert!(!follower.has_lease(LeaseId(7)));
}

#[tokio::test]
async fn no_renewal_for_a_grant_overtakes_the_loss_of_its_key() {
    let cluster = Proxied::start().await;
    let [leader, follower] = [cluster.leader, cluster.follower].map(|n| cluster.members[n].node());
    let key = bytes::Bytes::from("m/7");
    let has_key = || follower.replica.view().get(&key).is_some();
    for command in [grant(7, 600), Command::put(put_on("m/7", "", 7))] {
        within("a write", leader.proposer.propose(None, command)).await.unwrap();
    }
    eventually(follower, "the key", || has_key().then_some(())).await;
    cluster.set_lagging(true);
    let renew = || within("a renewal", follower.leases.lease_renew_for(LeaseId(7), &key));
    assert_eq!(renew().await.unwrap(), Some(600), "the key is unchanged");

    let delete = Command::delete(DeleteRange { range: KeyRange::prefix(b"m/"), prev_kv: false });
    within("the delete", leader.proposer.propose(None, delete)).await.unwrap();
    let catch_up = async {
        // No event shows that the renewal waits.
        tokio::time::sleep(Duration::from_secs(1)).await;
        cluster.set_lagging(false);
    };
    let ((renewed, had_key), ()) = tokio::join!(async { (renew().await, has_key()) }, catch_up);
    assert_eq!((renewed.unwrap(), had_key), (Some(600), false));
}

#[tokio::test]
async fn no_renewal_of_a_session_overtakes_the_loss_of_its_key() {
    let cluster = Proxied::start().await;
    let (leader, follower) =
        (cluster.members[cluster.leader].node(), &cluster.members[cluster.follower]);
    let mut hold = Stream::open_as(follower, "").await;
    hold.take(1, &[("m", WRITE)]).await;
    cluster.set_lagging(true);
    hold.send(Request::Ping(Ping { id: 1 }));
    assert!(matches!(hold.next().await, Response::Renewed(_)), "the key is unchanged");

    let delete = DeleteRange { range: KeyRange::prefix(b"m/"), prev_kv: false };
    within("the delete", leader.proposer.propose(None, Command::delete(delete))).await.unwrap();
    hold.send(Request::Ping(Ping { id: 2 }));
    let next = hold.next().await;
    assert!(matches!(next, Response::Lost(_)), "{next:?}");
}

#[tokio::test]
async fn a_renewal_waits_for_only_one_of_the_large_writes_of_all_members() {
    const LARGE: usize = 300 << 10;
    let cluster = Proxied::start().await;
    let nodes = [0, 1, 2].map(|n| cluster.members[(cluster.leader + n) % 3].node());
    let leader = nodes[0];
    let (revision, index) = (leader.header().revision, leader.status().raft_index);
    let hold = |held| [1, 2].map(|n| cluster.proxies[(cluster.leader + n) % 3].hold_requests(held));
    hold(true);
    let writes = nodes.iter().cycle().take(9);
    let writes =
        writes.map(|node| node.proposer.propose(None, Command::put(put("k", &"x".repeat(LARGE)))));
    let renewal = async {
        let has_arrived = || {
            let peers = leader.replica.traffic().all();
            peers.iter().all(|(_, traffic)| traffic.received_bytes.get() > LARGE as u64)
        };
        while !has_arrived() || leader.status().raft_index == index {
            tokio::task::yield_now().await;
        }
        let renewal = leader.proposer.propose(None, Command::LeaseRenew { ids: vec![LeaseId(7)] });
        tokio::join!(biased; renewal, async { hold(false) }).0
    };
    let all = async { tokio::join!(futures::future::try_join_all(writes), renewal) };
    let (written, renewed) = within("the writes and the renewal", all).await;
    written.unwrap();
    assert_eq!(renewed.unwrap().revision, revision + 1);
}

#[tokio::test]
async fn a_grant_that_a_lagging_follower_answers_late_is_renewed_first() {
    let cluster = Proxied::start().await;
    let leader = cluster.members[cluster.leader].node();
    let mut leases = LeaseClient::new(cluster.members[cluster.follower].connect().await);
    cluster.set_lagging(true);
    let deadline = || leader.inspect().leases().get(LeaseId(7)).map(|lease| lease.deadline);
    let catch_up = async {
        let first = eventually(leader, "the grant", deadline).await;
        let is_old = || first.since(leader.inspect().now()) <= Duration::from_secs(599);
        eventually(leader, "a second of the TTL", || is_old().then_some(())).await;
        cluster.set_lagging(false);
        first
    };
    let grant = within("the answer", leases.lease_grant(LeaseGrantRequest { id: 7, ttl: 600 }));
    let (granted, first) = tokio::join!(grant, catch_up);
    granted.unwrap();
    assert!(deadline().unwrap().since(first) >= Duration::from_secs(1));
}

#[tokio::test]
async fn a_follower_that_cannot_catch_up_does_not_call_a_new_token_invalid() {
    let cluster = Proxied::start_with("--election-timeout=3000").await;
    let (leader, follower) = (&cluster.members[cluster.leader], &cluster.members[cluster.follower]);
    guard(&leader.connect().await).await;
    within("the users", follower.node().reader.read_barrier()).await.unwrap();
    let mut leases = LeaseClient::new(follower.connect().await);
    let mut grant = async |token: &str| {
        let request = by(token, LeaseGrantRequest { id: 0, ttl: 600 });
        within("an answer", leases.lease_grant(request)).await.map_err(|status| status.code())
    };
    assert_eq!(grant("invented.999999").await.unwrap_err(), tonic::Code::Unauthenticated);
    cluster.set_lagging(true);
    let token =
        within("a login", leader.node().logins.log_in(None, "u", "u's password")).await.unwrap();
    assert_eq!(grant(&token).await.unwrap_err(), tonic::Code::Unavailable);
}
