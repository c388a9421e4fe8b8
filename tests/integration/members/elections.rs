//! The Elections service.

use tonic::{Code, Streaming};

use super::auth::{FLAGS, by, guard};
use super::*;
use holdfast_messages::pb::etcdserverpb::CompactionRequest;
use holdfast_messages::pb::etcdserverpb::kv_client::KvClient;
use holdfast_messages::pb::holdfastpb::elections_client::ElectionsClient;
use holdfast_messages::pb::holdfastpb::observe_response::Response as Seen;
use holdfast_messages::pb::holdfastpb::*;

fn campaign(owner: &str, wait_ms: Option<i64>) -> CampaignRequest {
    let value = owner.to_owned().into();
    CampaignRequest {
        name: "job".into(),
        owner: owner.into(),
        value,
        wait_ms,
        ..Default::default()
    }
}

async fn next(stream: &mut Streaming<ObserveResponse>) -> (i64, String) {
    let received =
        within("a message", stream.message()).await.unwrap().expect("the stream is open");
    let text = |leader: &observe_response::Leader| {
        format!("{}@{} of {}", leader.value.escape_ascii(), leader.term, leader.owner)
    };
    let description = match received.response.unwrap() {
        Seen::Leader(leader) => format!("leader {}", text(&leader)),
        Seen::Updated(leader) => format!("updated {}", text(&leader)),
        Seen::Vacant(_) => "vacant".to_owned(),
    };
    (received.header.unwrap().revision, description)
}

#[tokio::test]
async fn an_election_is_won_observed_and_resigned_and_an_observer_resumes() {
    let cluster = cluster(1, &[]).await;
    let channel = cluster[0].connect().await;
    let mut elections = ElectionsClient::new(channel.clone());
    let observe = |after_revision| ObserveRequest { name: "job".into(), after_revision };
    let mut seen = elections.observe(observe(0)).await.unwrap().into_inner();
    assert_eq!(next(&mut seen).await, (1, "vacant".into()));

    let alice = elections.campaign(campaign("alice", None)).await.unwrap().into_inner();
    assert!(alice.elected, "{alice:?}");
    let term = alice.term;
    assert_eq!(next(&mut seen).await, (term, format!("leader alice@{term} of alice")));
    let tried = elections.campaign(campaign("bob", Some(0))).await.unwrap().into_inner();
    assert_eq!((tried.elected, tried.leader.unwrap().owner.as_str()), (false, "alice"));
    let mut waiting = elections.clone();
    let waits = tokio::spawn(async move { waiting.campaign(campaign("bob", None)).await });
    let node = cluster[0].node();
    eventually(node, "bob is queued", || (node.inspect().queue(b"job", 2).1 == 2).then_some(()))
        .await;
    let all = elections.candidates(CandidatesRequest { name: "job".into() }).await.unwrap();
    let all = all.into_inner();
    assert_eq!((&all.leader.unwrap().value[..], all.count), (&b"alice"[..], 1));
    assert_eq!(all.waiting[0].place.as_ref().unwrap().owner, "bob");

    let proclaim = |term, value: &'static str| ProclaimRequest {
        name: "job".into(),
        term,
        value: value.into(),
    };
    let bobs = all.waiting[0].place.as_ref().unwrap().token;
    let refused = elections.proclaim(proclaim(bobs, "me")).await.unwrap_err();
    assert_eq!(
        (refused.code(), refused.message()),
        (Code::FailedPrecondition, "holdfast: stale token")
    );
    let description = elections.proclaim(proclaim(term, "still")).await.unwrap().into_inner();
    let at = description.header.unwrap().revision;
    assert_eq!(next(&mut seen).await, (at, format!("updated still@{term} of alice")));

    let resign = |term| ResignRequest { name: "job".into(), term, lease: 0 };
    assert!(elections.resign(resign(term)).await.unwrap().into_inner().resigned);
    assert!(!elections.resign(resign(term)).await.unwrap().into_inner().resigned);
    let bob = within("bob is elected", waits).await.unwrap().unwrap().into_inner();
    assert!(bob.elected && bob.term == bobs, "{bob:?}");
    let (changed, description) = next(&mut seen).await;
    assert_eq!((changed > at, description), (true, format!("leader bob@{bobs} of bob")));

    // Another observer resumes after the proclamation, and receives nothing from before it.
    let mut resumed = elections.observe(observe(at)).await.unwrap().into_inner();
    assert_eq!(next(&mut resumed).await, (changed, format!("leader bob@{bobs} of bob")));
    assert!(elections.resign(resign(bobs)).await.unwrap().into_inner().resigned);
    for stream in [&mut seen, &mut resumed] {
        assert_eq!(next(stream).await.1, "vacant");
    }
    // After that history was compacted, the observer first receives the present state.
    let revision = node.store().revision();
    let compact = CompactionRequest { revision, physical: false };
    KvClient::new(channel).compact(compact).await.unwrap();
    let mut late = elections.observe(observe(at)).await.unwrap().into_inner();
    assert_eq!(next(&mut late).await, (revision, "vacant".into()));
}

#[tokio::test]
async fn an_observer_resumes_on_another_member() {
    let cluster = cluster(3, &[]).await;
    let mut clients = Vec::new();
    for member in &cluster {
        clients.push(ElectionsClient::new(member.connect().await));
    }
    let observe = |after_revision| ObserveRequest { name: "job".into(), after_revision };
    let mut seen = clients[0].observe(observe(0)).await.unwrap().into_inner();
    next(&mut seen).await;
    let alice = clients[0].campaign(campaign("alice", None)).await.unwrap().into_inner();
    let (at, _) = next(&mut seen).await;
    drop(seen);
    // This change is not observed.
    let resign = ResignRequest { name: "job".into(), term: alice.term, lease: alice.lease };
    assert!(clients[0].resign(resign).await.unwrap().into_inner().resigned);
    let bob = clients[1].campaign(campaign("bob", None)).await.unwrap().into_inner();

    let mut seen = clients[2].observe(observe(at)).await.unwrap().into_inner();
    assert_eq!(next(&mut seen).await.1, "vacant");
    let term = bob.term;
    assert_eq!(next(&mut seen).await, (term, format!("leader bob@{term} of bob")));
}

#[tokio::test]
async fn observers_share_one_watch_and_one_that_resumes_far_back_misses_nothing() {
    let cluster = cluster(1, &[]).await;
    let node = cluster[0].node();
    let mut elections = ElectionsClient::new(cluster[0].connect().await);
    let watches = async |count| {
        eventually(node, "the watches", || (node.hub().stats().watchers == count).then_some(()))
            .await
    };
    let term = elections.campaign(campaign("alice", None)).await.unwrap().into_inner().term;
    let (mut proclaimer, mut observers) = (elections.clone(), Vec::new());
    let mut observe = async |after_revision| {
        let request = ObserveRequest { name: "job".into(), after_revision };
        elections.observe(request).await.unwrap().into_inner()
    };
    let mut proclaim = async |value: usize| {
        let request = ProclaimRequest { name: "job".into(), term, value: value.to_string().into() };
        let revision =
            proclaimer.proclaim(request).await.unwrap().into_inner().header.unwrap().revision;
        (revision, format!("updated {value}@{term} of alice"))
    };
    for _ in 0..5 {
        let mut observer = observe(0).await;
        assert_eq!(next(&mut observer).await.1, format!("leader alice@{term} of alice"));
        observers.push(observer);
    }
    watches(1).await;

    // More than the member keeps for its observers.
    let mut states = Vec::new();
    for value in 0..100 {
        states.push(proclaim(value).await);
    }
    let mut observers = Vec::from_iter(observers.into_iter().map(|it| (it, 0)));
    for seen in [1, 90, 100] {
        observers.push((observe(states[seen - 1].0).await, seen));
    }
    states.push(proclaim(100).await);
    for (observer, seen) in &mut observers {
        for state in &states[*seen..] {
            assert_eq!(next(observer).await, *state);
        }
    }
    watches(1).await;
    let last = proclaim(101).await;
    for (observer, _) in &mut observers {
        assert_eq!(next(observer).await, last);
    }
    drop(observers);
    watches(0).await;
}

/// With a tracker of its own, the observer would also not notice that its member stops.
#[tokio::test]
async fn a_slow_observer_returns_to_the_shared_watch_after_a_compaction() {
    let cluster = cluster(1, &[]).await;
    let node = cluster[0].node();
    let mut elections = ElectionsClient::new(cluster[0].connect().await);
    let term = elections.campaign(campaign("alice", None)).await.unwrap().into_inner().term;
    let request = ObserveRequest { name: "job".into(), after_revision: 0 };
    let mut slow = ElectionsClient::new(cluster[0].connect().await);
    let mut seen = slow.observe(request).await.unwrap().into_inner();

    // Far more than its connection buffers.
    const PROCLAMATIONS: usize = 100;
    for _ in 0..PROCLAMATIONS {
        let value = vec![b'v'; 100_000].into();
        elections.proclaim(ProclaimRequest { name: "job".into(), term, value }).await.unwrap();
    }
    let revision = node.store().revision();
    let compact = CompactionRequest { revision, physical: false };
    KvClient::new(cluster[0].connect().await).compact(compact).await.unwrap();
    let mut received = 0;
    while next(&mut seen).await.0 < revision {
        received += 1;
    }
    assert!(received < PROCLAMATIONS, "the observer has not fallen behind");
    eventually(node, "one watch", || (node.hub().stats().watchers == 1).then_some(())).await;
}

#[tokio::test]
async fn an_observer_continues_when_the_user_of_the_first_one_is_evicted() {
    let cluster = cluster(1, &FLAGS).await;
    let channel = cluster[0].connect().await;
    let (root, u) = guard(&channel).await;
    let mut elections = ElectionsClient::new(channel);
    let request = CampaignRequest { name: "rw".into(), ..campaign("alice", None) };
    let term = elections.campaign(by(&root, request)).await.unwrap().into_inner().term;
    let mut proclaim = async |value: String| {
        let request = ProclaimRequest { name: "rw".into(), term, value: value.into() };
        elections.proclaim(by(&root, request)).await.unwrap();
    };
    let observe = async |token: &str| {
        let request = by(token, ObserveRequest { name: "rw".into(), after_revision: 0 });
        let mut elections = ElectionsClient::new(cluster[0].connect().await);
        let mut stream = elections.observe(request).await.unwrap().into_inner();
        next(&mut stream).await;
        stream
    };
    let (mut first, mut second) = (observe(&u).await, observe(&root).await);

    // The tracker keeps the value, which makes its account the heaviest.
    proclaim("x".repeat(1 << 20)).await;
    next(&mut first).await;
    next(&mut second).await;
    let budget = cluster[0].node().memory_guard.client_budget();
    budget.set_limit_bytes(32 << 20);
    budget.shed();

    assert!(within("the refusal", first.message()).await.is_err());
    proclaim("later".into()).await;
    assert_eq!(next(&mut second).await.1, format!("updated later@{term} of alice"));
}
