//! Calls and streams while users and roles change.

use futures::FutureExt;
use futures::future::join_all;
use tonic::Streaming;

use super::super::failover::leader_of;
use super::*;
use holdfast_grpc::callers;
use holdfast_node::Credentials;
use holdfast_raft::replica::Failure;
use holdfast_state_machine::AuthRejection;

fn write() -> Command {
    Command::put(holdfast_state_machine::testing::put("rw", "v"))
}

#[tokio::test]
async fn a_waiting_write_or_read_is_refused_only_if_its_own_login_has_ended() {
    let cluster = cluster(1, &FLAGS).await;
    let node = cluster[0].node();
    let (root, u) = guard(&cluster[0].connect().await).await;
    let caller =
        |token| node.logins.caller_now(Credentials { token: Some(token), certified: None });
    let (root, u) = (caller(&root).unwrap(), caller(&u).unwrap());
    apply(node, AuthChange::RoleAdd { name: "unrelated".into() }).await;
    node.logins.check_auth_unchanged(&u).unwrap();
    node.proposer.propose(u.principal().cloned(), write()).await.expect("it needs no repetition");

    change_password(node).await;
    node.logins.check_auth_unchanged(&u).unwrap_err();
    assert_eq!(
        node.logins.propose_for(u.clone(), write()).await.unwrap_err(),
        Failure::InvalidToken
    );
    assert_eq!(
        node.logins.propose_untimed_for(&u, write()).await.unwrap_err(),
        Failure::InvalidToken
    );
    node.logins.propose_for(root, write()).await.unwrap();
}

#[tokio::test]
async fn logins_and_writes_succeed_at_each_member_while_roles_change_without_a_pause() {
    let cluster = cluster(3, &[FLAGS[0], "--election-timeout=10000"]).await;
    let leader = &cluster[leader_of(&cluster).await];
    let (channel, node) = (leader.connect().await, leader.node());
    let (root, _) = guard(&channel).await;
    let change_roles = async |_| {
        loop {
            permit(&channel, &root, "r", "other", Type::Read).await;
        }
    };
    let await_rejection = async || {
        let rejected = Failure::Rejected(AuthRejection::OldRevision.into());
        let user =
            || Principal::User { name: "u".into(), auth_revision: node.logins.auth().revision() };
        while node.proposer.propose(Some(user()), write()).await.err().as_ref() != Some(&rejected) {
        }
    };
    let work = async {
        for member in &cluster {
            let channel = member.connect().await;
            within("a change overtakes a write", await_rejection()).await;
            let u = token(&channel, "u", "u's password").await.unwrap();
            within("a change overtakes a write", await_rejection()).await;
            KvClient::new(channel).put(by(&u, put("rw"))).await.unwrap();
        }
    };
    tokio::select! {
        _ = join_all((0..64).map(change_roles)) => unreachable!("the changes never end"),
        () = work => {}
    }
}

#[tokio::test]
async fn a_follower_that_has_not_applied_auth_enable_finds_the_user() {
    let key = tempfile::NamedTempFile::new().unwrap();
    std::fs::write(&key, [7; 32]).unwrap();
    let signed = format!("--auth-token=jwt,sign-method=HS256,priv-key={}", key.path().display());
    for tokens in ["--auth-token=simple", &signed] {
        let (members, proxies) = proxied(&[FLAGS[0], "--election-timeout=10000", tokens]).await;
        let leader = leader_of(&members).await;
        let follower = (leader + 1) % 3;
        let node = members[follower].node();
        proxies[follower].hold_requests(true);
        let (_, u) = guard(&members[leader].connect().await).await;
        assert!(!node.logins.auth_enabled());
        let certified =
            node.logins.caller_now(Credentials { token: None, certified: Some("u") }).unwrap();
        let request = by(&u, ());
        let mut caller = callers::caller(node, request.metadata()).boxed();
        assert!((&mut caller).now_or_never().is_none());
        proxies[follower].hold_requests(false);
        assert_eq!(caller.await.unwrap().user(), Some("u"));
        node.logins.propose_for(certified, write()).await.unwrap();
    }
}

async fn next<T>(stream: &mut Streaming<T>) -> Result<T, Status> {
    within("a message", stream.message()).await.map(Option::unwrap)
}

/// A stream with a watch of each key.
async fn watch_keys(
    channel: &Channel,
    token: &str,
    keys: &[&'static str],
) -> Streaming<WatchResponse> {
    let create = |key: &&'static str| {
        let create = WatchCreateRequest { key: (*key).into(), ..Default::default() };
        WatchRequest { request_union: Some(RequestUnion::CreateRequest(create)) }
    };
    let requests = by(token, tokio_stream::iter(Vec::from_iter(keys.iter().map(create))));
    let mut stream = WatchClient::new(channel.clone()).watch(requests).await.unwrap().into_inner();
    for _ in keys {
        assert!(!next(&mut stream).await.unwrap().canceled);
    }
    stream
}

async fn assert_cancelled(stream: &mut Streaming<WatchResponse>, id: i64, reason: &str) {
    let response = next(stream).await.unwrap();
    assert_eq!((response.watch_id, response.canceled), (id, true), "{response:?}");
    assert!(response.cancel_reason.ends_with(reason), "{response:?}");
}

#[tokio::test]
async fn streams_end_with_their_right_but_not_with_their_token() {
    let cluster = cluster(1, &FLAGS).await;
    let (channel, node) = (cluster[0].connect().await, cluster[0].node());
    let mut anonymous = watch_keys(&channel, "", &["rd"]).await;
    let (_, u) = guard(&channel).await;
    let mut keys = watch_keys(&channel, &u, &["rd", "rw"]).await;
    let mut election = ElectionClient::new(channel.clone());
    let request = by(&u, LeaderRequest { name: "rw".into() });
    let mut etcd_leaders = election.observe(request).await.unwrap().into_inner();
    let request = by(&u, holdfastpb::ObserveRequest { name: "rw".into(), ..Default::default() });
    let mut leaders =
        ElectionsClient::new(channel.clone()).observe(request).await.unwrap().into_inner();
    next(&mut leaders).await.unwrap();
    let request = by(&u, holdfastpb::WatchRequest { name: "rw".into(), ..Default::default() });
    let mut locks = LocksClient::new(channel.clone()).watch(request).await.unwrap().into_inner();
    while !next(&mut locks).await.unwrap().synced {}

    node.logins.expire_tokens();
    let root = token(&channel, "root", "root's password").await.unwrap();
    permit(&channel, &root, "r", "rd", Type::Write).await;
    for key in ["rd", "rw"] {
        KvClient::new(channel.clone()).put(by(&root, put(key))).await.unwrap();
    }
    assert_cancelled(&mut anonymous, 0, "user name is empty").await;
    assert_cancelled(&mut keys, 0, "permission denied").await;
    let kept = next(&mut keys).await.unwrap();
    assert_eq!((kept.watch_id, kept.events.len()), (1, 1));
    let campaign = CampaignRequest { name: "rw".into(), ..Default::default() };
    election.campaign(by(&root, campaign)).await.unwrap();
    next(&mut etcd_leaders).await.unwrap();
    next(&mut leaders).await.unwrap();
    next(&mut locks).await.unwrap();

    let former = Principal::User { name: "u".into(), auth_revision: node.logins.auth().revision() };
    apply(node, AuthChange::UserDelete { name: "u".into() }).await;
    assert_cancelled(&mut keys, 1, "permission denied").await;
    assert_eq!(outcome(next(&mut etcd_leaders).await), "Unknown etcdserver: permission denied");
    assert_eq!(next(&mut leaders).await.unwrap_err().code(), Code::PermissionDenied);
    assert_eq!(next(&mut locks).await.unwrap_err().code(), Code::PermissionDenied);
    // A stream that is not read meanwhile checks its rights only now.
    add_user(&channel, &root, "u", "r").await;
    node.logins.present_rights(Some(&former)).unwrap_err();
}
