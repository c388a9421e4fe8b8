//! Keep-alives and other lease calls, through a whole member.

use std::pin::pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::task::{Context, Wake, Waker};

use futures::{StreamExt, stream};
use tokio::sync::Notify;

use super::{cluster, within};
use holdfast_base::types::LeaseId;
use holdfast_messages::pb::etcdserverpb::lease_client::LeaseClient;
use holdfast_messages::pb::etcdserverpb::{
    LeaseGrantRequest, LeaseKeepAliveRequest, LeaseLeasesRequest, LeaseTimeToLiveRequest,
};
use holdfast_node::Node;
use holdfast_state_machine::Command;
use holdfast_state_machine::testing::{grant, put_on};

/// There are more requests than can be in progress at once, some for leases that do not exist, and some for
/// the same lease twice in a row. The client closes its side immediately.
#[tokio::test]
async fn keep_alives_are_answered_in_order() {
    let members = cluster(1, &[]).await;
    let mut leases = LeaseClient::new(members[0].connect().await);
    for id in 1..=3 {
        let grant = LeaseGrantRequest { id, ttl: 100 + id };
        within("a lease", leases.lease_grant(grant)).await.unwrap();
    }
    let asked: Vec<i64> = (0..2000).map(|n| n / 2 % 5).collect();
    let requests = asked.clone().into_iter().map(|id| LeaseKeepAliveRequest { id });
    let answers = leases.lease_keep_alive(tokio_stream::iter(requests)).await.unwrap();
    let mut answers = answers.into_inner();
    for id in asked {
        let answer = within("an answer", answers.message()).await.unwrap().unwrap();
        let ttl = if (1..=3).contains(&id) { 100 + id } else { 0 };
        assert_eq!((answer.id, answer.ttl), (id, ttl));
    }
    assert_eq!(within("the end", answers.message()).await.unwrap(), None);
}

#[tokio::test]
async fn an_idle_keep_alive_stream_ends_with_the_reason_when_the_member_stops() {
    let member = cluster(1, &[]).await.remove(0);
    let mut leases = LeaseClient::new(member.connect().await);
    let requests = stream::iter([LeaseKeepAliveRequest { id: 1 }]).chain(stream::pending());
    let mut answers = leases.lease_keep_alive(requests).await.unwrap().into_inner();
    assert_eq!(within("an answer", answers.message()).await.unwrap().unwrap().id, 1);
    let (end, ()) = tokio::join!(within("the end", answers.message()), member.terminate());
    assert_eq!(end.unwrap_err().message(), "etcdserver: server stopped");
}

/// Records the applied index at the moment when its task was last woken.
pub(super) struct Woken {
    node: Arc<Node>,
    applied: AtomicU64,
    pub again: Notify,
}

impl Woken {
    pub fn on(node: &Arc<Node>) -> Arc<Woken> {
        let (node, again) = (node.clone(), Notify::new());
        Arc::new(Woken { node, applied: AtomicU64::new(0), again })
    }
}

impl Wake for Woken {
    fn wake(self: Arc<Self>) {
        self.applied.store(self.node.replica.applied_index(), Ordering::Relaxed);
        self.again.notify_one();
    }
}

/// With several threads the caller may continue immediately when it is woken.
#[tokio::test]
async fn the_applied_index_includes_an_entry_when_its_caller_is_woken() {
    let members = cluster(1, &[]).await;
    let node = members[0].node();
    let woken = Woken::on(node);
    let waker = Waker::from(woken.clone());
    let grant = Command::grant(LeaseId(1), 60);
    let mut granting = pin!(node.proposer.propose(None, grant));
    within("the lease", async {
        while granting.as_mut().poll(&mut Context::from_waker(&waker)).is_pending() {
            woken.again.notified().await;
        }
    })
    .await;
    let index = node.inspect().leases().get(LeaseId(1)).expect("granted").renewed_at_index;
    assert_eq!(woken.applied.load(Ordering::Relaxed), index);
}

/// The renewal waits for a leader, which is never elected.
#[tokio::test]
async fn a_renewal_ends_when_the_member_stops() {
    let mut members = cluster(3, &[]).await;
    let member = members.remove(0);
    for other in members {
        other.kill().await;
    }
    let node = member.node().clone();
    let renewal = node.leases.lease_renew(LeaseId(1));
    member.kill().await;
    within("the end", renewal).await.unwrap_err();
    within("a refusal", node.leases.lease_renew(LeaseId(1))).await.unwrap_err();
}

#[tokio::test]
async fn leases_are_listed_in_order_of_expiry() {
    let members = cluster(1, &[]).await;
    let mut leases = LeaseClient::new(members[0].connect().await);
    for (id, ttl) in [(1, 900), (2, 300), (3, 600)] {
        let grant = LeaseGrantRequest { id, ttl };
        within("a lease", leases.lease_grant(grant)).await.unwrap();
    }
    let listed = within("the leases", leases.lease_leases(LeaseLeasesRequest {})).await.unwrap();
    let listed: Vec<i64> = listed.into_inner().leases.iter().map(|lease| lease.id).collect();
    assert_eq!(listed, [2, 3, 1]);
}

/// Responses of this size are built outside the runtime.
#[tokio::test]
async fn long_lists_of_leases_and_of_their_keys_are_complete() {
    let members = cluster(1, &[]).await;
    let ids: Vec<i64> = (1..=1_100).collect();
    let keys: Vec<String> = ids.iter().map(|id| format!("{id:04}")).collect();
    let grants: Vec<_> = ids.iter().map(|id| grant(*id, 600 * id)).collect();
    let puts = keys.iter().map(|key| Command::put(put_on(key, "", 1))).collect();
    for commands in [grants, puts] {
        let proposals =
            commands.into_iter().map(|command| members[0].node().proposer.propose(None, command));
        within("the writes", futures::future::try_join_all(proposals)).await.unwrap();
    }
    let mut leases = LeaseClient::new(members[0].connect().await);
    let listed = within("the leases", leases.lease_leases(LeaseLeasesRequest {})).await.unwrap();
    assert!(listed.into_inner().leases.iter().map(|lease| lease.id).eq(ids));
    let lease = leases.lease_time_to_live(LeaseTimeToLiveRequest { id: 1, keys: true });
    assert_eq!(within("the keys", lease).await.unwrap().into_inner().keys, keys);
}
