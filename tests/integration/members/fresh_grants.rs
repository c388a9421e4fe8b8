//! The leader answers sessions, so a follower can pass a grant on before it has applied it. Its other calls must agree
//! with that grant all the same.

use futures::StreamExt;

use super::failover::leader_of;
use super::sessions::{Stream, WRITE};
use super::*;
use holdfast_messages::pb::etcdserverpb::compare::{CompareTarget, TargetUnion};
use holdfast_messages::pb::etcdserverpb::kv_client::KvClient;
use holdfast_messages::pb::etcdserverpb::lease_client::LeaseClient;
use holdfast_messages::pb::etcdserverpb::watch_client::WatchClient;
use holdfast_messages::pb::etcdserverpb::watch_request::RequestUnion;
use holdfast_messages::pb::etcdserverpb::{
    Compare, LeaseTimeToLiveRequest, PutRequest, RangeRequest, TxnRequest, WatchCreateRequest,
    WatchRequest,
};
use holdfast_messages::pb::holdfastpb::CheckRequest;
use holdfast_messages::pb::holdfastpb::check_response::Standing;
use holdfast_messages::pb::holdfastpb::locks_client::LocksClient;

/// After so many locks in quick succession, the leader delays its commit-only messages (`raft/commit_delay.rs`).
const EARLIER_LOCKS: usize = 12;

#[derive(Debug, Clone, Copy)]
enum Call {
    Read,
    ReadAtToken,
    Comparison,
    Check,
    FencedWrite,
    StaleWrite,
    WatchFromToken,
    KeysOfLease,
}

struct Grant {
    channel: Channel,
    key: Bytes,
    lease: i64,
    token: i64,
    previous_token: i64,
}

impl Grant {
    async fn agrees_with(&self, call: Call) -> Result<bool, tonic::Status> {
        let (channel, key, token) = (self.channel.clone(), self.key.clone(), self.token);
        Ok(match call {
            Call::Read => self.is_found(RangeRequest::default()).await?,
            Call::ReadAtToken => {
                self.is_found(RangeRequest { revision: token, ..Default::default() }).await?
            }
            Call::Comparison => {
                let target = CompareTarget::Create.into();
                let target_union = Some(TargetUnion::CreateRevision(token));
                let compare = vec![Compare { key, target, target_union, ..Default::default() }];
                let txn = TxnRequest { compare, ..Default::default() };
                KvClient::new(channel).txn(txn).await?.get_ref().succeeded
            }
            Call::Check => {
                let check = CheckRequest { name: "lock".into(), token };
                LocksClient::new(channel).check(check).await?.get_ref().standing()
                    == Standing::Current
            }
            Call::FencedWrite => self.passes_fence(token).await?,
            Call::StaleWrite => !self.passes_fence(self.previous_token).await?,
            Call::WatchFromToken => {
                let create =
                    WatchCreateRequest { key, start_revision: token, ..Default::default() };
                let request =
                    WatchRequest { request_union: Some(RequestUnion::CreateRequest(create)) };
                let requests = futures::stream::iter([request]).chain(futures::stream::pending());
                let mut answers = WatchClient::new(channel).watch(requests).await?.into_inner();
                assert!(answers.message().await?.unwrap().created);
                let events = answers.message().await?.unwrap().events;
                events[0].kv.as_ref().unwrap().mod_revision == token
            }
            Call::KeysOfLease => {
                let request = LeaseTimeToLiveRequest { id: self.lease, keys: true };
                LeaseClient::new(channel).lease_time_to_live(request).await?.get_ref().keys == [key]
            }
        })
    }

    async fn is_found(&self, read: RangeRequest) -> Result<bool, tonic::Status> {
        let read = RangeRequest { key: self.key.clone(), ..read };
        let found = KvClient::new(self.channel.clone()).range(read).await?.into_inner();
        Ok(found.kvs.iter().any(|pair| pair.create_revision == self.token))
    }

    async fn passes_fence(&self, token: i64) -> Result<bool, tonic::Status> {
        let mut put = tonic::Request::new(PutRequest { key: "k".into(), ..Default::default() });
        put.metadata_mut().insert("holdfast-fence", format!("lock={token}").parse().unwrap());
        match KvClient::new(self.channel.clone()).put(put).await {
            Err(status) if status.code() == tonic::Code::FailedPrecondition => Ok(false),
            answer => answer.map(|_| true),
        }
    }
}

/// Whether a notice is kept back depends on the speed of the machine. So each call is made a second time, while a proxy
/// holds the grant's entry back.
#[tokio::test]
async fn the_first_call_at_a_follower_that_has_served_only_sessions_agrees_with_the_last_grant() {
    use Call::*;
    // The leader must stay, although this machine may be busy.
    let (members, proxies) = proxied(&["--election-timeout=10000"]).await;
    let number = (leader_of(&members).await + 1) % 3;
    let (follower, proxy) = (&members[number], &proxies[number]);
    latest(follower).await;
    let channel = follower.connect().await;
    let (mut session, mut ids) = (Stream::open_as(follower, "").await, 1..);
    let calls = [
        Read,
        ReadAtToken,
        Comparison,
        Check,
        FencedWrite,
        StaleWrite,
        WatchFromToken,
        KeysOfLease,
    ];
    for (call, is_held) in calls.into_iter().flat_map(|call| [(call, false), (call, true)]) {
        let mut previous_token = 0;
        for id in ids.by_ref().take(EARLIER_LOCKS) {
            previous_token = session.take(id, &[("lock", WRITE)]).await.token;
            session.leave(id).await;
        }
        proxy.hold_requests(is_held);
        let id = ids.next().unwrap();
        let granted = session.take(id, &[("lock", WRITE)]).await;
        let (key, token) = (granted.places[0].key.clone(), granted.token);
        let grant =
            Grant { channel: channel.clone(), key, lease: session.lease, token, previous_token };
        let catch_up = async {
            if is_held {
                // This read follows the call on its connection.
                let local = RangeRequest { serializable: true, ..Default::default() };
                assert!(!grant.is_found(local).await.unwrap(), "the follower is not behind");
                proxy.hold_requests(false);
            }
        };
        let both = async { tokio::join!(biased; grant.agrees_with(call), catch_up) };
        let (agrees, ()) = within("the call", both).await;
        assert!(matches!(agrees, Ok(true)), "{call:?}, held back: {is_held}: {agrees:?}");
        session.leave(id).await;
    }
}
