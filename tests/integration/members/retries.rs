//! Lock calls that a client cancels and repeats before the outcome of the first one is known.

use std::pin::pin;
use std::task::{Context, Poll, Waker};

use tokio::task::JoinHandle;
use tonic::{Code, Status};

use super::failover::{Stalling, StallingVfs, UnblockOnDrop};
use super::leases::Woken;
use super::*;
use holdfast_base::types::LeaseId;
use holdfast_lock::QueueServices;
use holdfast_lock::etcd::rules::UnlockRule;
use holdfast_lock::etcd::{self, call::Request};
use holdfast_lock::http::polled;
use holdfast_messages::pb::etcdserverpb::LeaseGrantRequest;
use holdfast_messages::pb::etcdserverpb::lease_client::LeaseClient;
use holdfast_messages::pb::holdfastpb::locks_client::LocksClient;
use holdfast_messages::pb::holdfastpb::{AcquireRequest, AcquireResponse};
use holdfast_messages::pb::v3lockpb::lock_client::LockClient;
use holdfast_messages::pb::v3lockpb::{LockRequest, UnlockRequest};
use holdfast_node::Caller;
use holdfast_state_machine::{End, GiveUpCause, Want};

/// A member that answered too early would answer within this time.
const EARLY_RESPONSE_WINDOW: Duration = Duration::from_millis(200);

struct Fixture {
    cluster: Vec<Running>,
    disk: UnblockOnDrop,
    channel: Channel,
    lease: i64,
}

type LockCall = JoinHandle<Result<bytes::Bytes, Status>>;

impl Fixture {
    /// Starts a member whose disk can be stalled, for less than the call timeout. In the meantime it commits
    /// nothing.
    async fn without_commits() -> Fixture {
        let disk = Arc::new(Stalling::default());
        let cluster = cluster_of(1, &["--election-timeout=10000"], async |setup| {
            setup.vfs = Arc::new(StallingVfs(disk.clone()));
        })
        .await;
        let channel = cluster[0].connect().await;
        let mut scene = Fixture { cluster, disk: UnblockOnDrop(vec![disk]), channel, lease: 0 };
        scene.lease = scene.new_lease().await;
        scene
    }

    async fn new_lease(&self) -> i64 {
        let grant = LeaseGrantRequest { ttl: 60, id: 0 };
        LeaseClient::new(self.channel.clone()).lease_grant(grant).await.unwrap().into_inner().id
    }

    fn stall(&self, stalled: bool) {
        self.disk.0[0].stall(stalled);
    }

    /// Waits until `count` lock calls are in progress, including cancelled ones.
    async fn calls(&self, count: usize) {
        within("the calls", async {
            while self.cluster[0].node().background().len() != count {
                tokio::task::yield_now().await;
            }
        })
        .await;
    }

    /// Starts a lock call, as the `nth` one in progress.
    async fn lock(&self, lease: i64, nth: usize) -> LockCall {
        let mut client = LockClient::new(self.channel.clone());
        let call = tokio::spawn(async move {
            let answer = client.lock(LockRequest { name: "m".into(), lease }).await;
            answer.map(|answer| answer.into_inner().key)
        });
        self.calls(nth).await;
        call
    }

    fn queue(&self) -> usize {
        self.cluster[0].node().inspect().queue(b"m", 1).1
    }
}

/// Cancels a call, as a client does at its deadline.
async fn give_up(call: LockCall) {
    call.abort();
    assert!(call.await.unwrap_err().is_cancelled());
}

#[tokio::test]
async fn a_cancelled_call_does_not_undo_the_repeated_one() {
    let scene = Fixture::without_commits().await;
    let other = scene.new_lease().await;
    scene.stall(true);
    give_up(scene.lock(scene.lease, 1).await).await;
    let again = scene.lock(scene.lease, 2).await;
    let next = scene.lock(other, 3).await;
    scene.stall(false);
    let key = within("the lock", again).await.unwrap().expect("granted");
    assert_eq!(key, format!("m/{:x}", scene.lease));
    // The first call has received its outcome, and has undone its effect.
    scene.calls(1).await;
    eventually(scene.cluster[0].node(), "the next call is queued", || {
        (scene.queue() == 2).then_some(())
    })
    .await;
    assert!(!next.is_finished());
    let held = scene.cluster[0].node().inspect().queue_head(b"m").expect("a holder");
    assert_eq!(held.key(), key);
    LockClient::new(scene.channel.clone()).unlock(UnlockRequest { key }).await.unwrap();
    let key = within("its turn", next).await.unwrap().expect("granted");
    assert_eq!(key, format!("m/{other:x}"));
}

#[tokio::test]
async fn calls_that_were_all_cancelled_leave_no_key() {
    let scene = Fixture::without_commits().await;
    scene.stall(true);
    // More than the cluster can distinguish.
    for nth in 1..=20 {
        give_up(scene.lock(scene.lease, nth).await).await;
    }
    scene.stall(false);
    scene.calls(0).await;
    assert_eq!(scene.queue(), 0);
}

/// Acquires lock `m`, and waits at most a moment for it.
async fn acquire(channel: &Channel, lease: i64) -> Result<AcquireResponse, Status> {
    let call = AcquireRequest { name: "m".into(), lease, wait_ms: Some(1), ..Default::default() };
    LocksClient::new(channel.clone()).acquire(call).await.map(|answer| answer.into_inner())
}

#[tokio::test]
async fn a_holder_that_repeats_its_call_is_not_refused() {
    let scene = Fixture::without_commits().await;
    let held = acquire(&scene.channel, scene.lease).await.unwrap();
    assert!(held.granted, "{held:?}");
    scene.stall(true);
    let mut again = pin!(acquire(&scene.channel, scene.lease));
    let early = tokio::time::timeout(EARLY_RESPONSE_WINDOW, &mut again).await;
    assert!(early.is_err(), "{early:?}");
    scene.stall(false);
    let again = within("the outcome", again).await.unwrap();
    assert_eq!((again.granted, again.token), (true, held.token));
}

#[tokio::test]
async fn a_holder_that_repeats_its_call_without_a_majority_gets_an_unknown_outcome() {
    let mut cluster = cluster(2, &[]).await;
    let channel = cluster[0].connect().await;
    let grant = LeaseGrantRequest { ttl: 60, id: 7 };
    LeaseClient::new(channel.clone()).lease_grant(grant).await.unwrap();
    assert!(acquire(&channel, 7).await.unwrap().granted);
    cluster.remove(1).kill().await;
    let refused = within("an answer", acquire(&channel, 7)).await.unwrap_err();
    let text = "holdfast: the outcome is not known";
    assert_eq!((refused.code(), refused.message()), (Code::Unavailable, text));
}

#[tokio::test]
async fn a_grant_that_its_caller_does_not_receive_is_undone() {
    let scene = Fixture::without_commits().await;
    let node = scene.cluster[0].node();
    let queues = QueueServices::new(node.clone(), UnlockRule::Strict);
    let request = Request {
        label: String::new(),
        caller: Caller::default(),
        name: "m".into(),
        lease: LeaseId(scene.lease),
        client: String::new(),
        until: None,
        value: None,
        owner: String::new(),
        memory: Default::default(),
    };
    let mut entering = Box::pin(etcd::lock(&queues, request));
    let woken = Woken::on(node);
    let waker = Waker::from(woken.clone());
    assert!(entering.as_mut().poll(&mut Context::from_waker(&waker)).is_pending());
    within("the grant", woken.again.notified()).await;
    assert_eq!(scene.queue(), 1);
    drop(entering);
    scene.calls(0).await;
    assert_eq!(scene.queue(), 0);
}

/// Takes the lock `name` as a caller over HTTP does.
async fn polled_hold(node: &Arc<Node>, name: &str, secret: u128) -> polled::Hold {
    let login = polled::Login { caller: Caller::default(), token: None };
    let session = polled::Polled::new(node.clone(), login, secret);
    let wish = polled::Wish {
        want: Want { name: name.to_owned().into(), weight: 1, limit: 1, value: "".into() },
        owner: String::new(),
        client: String::new(),
        ttl_seconds: 60,
        wait: Duration::ZERO,
        keep: Duration::ZERO,
        is_candidate: false,
        label: String::new(),
        once: None,
    };
    let Ok(polled::Acquired::Granted(grant)) = session.clone().acquire(wish, ()).await else {
        panic!("the lock was not granted");
    };
    polled::Hold { session, token: grant.token, run: None }
}

/// Drops `call` when it is woken after that many polls. Returns its result if it has ended before.
async fn hang_up_after<T>(mut polls: u128, call: impl Future<Output = T>) -> Option<T> {
    let mut call = pin!(call);
    let ended = std::future::poll_fn(|context| {
        let Some(left) = polls.checked_sub(1) else { return Poll::Ready(None) };
        polls = left;
        call.as_mut().poll(context).map(Some)
    });
    within("a step of the call", ended).await
}

#[tokio::test]
async fn a_loss_is_not_recorded_as_a_release_whenever_its_caller_hangs_up() {
    let scene = Fixture::without_commits().await;
    let node = scene.cluster[0].node();
    let mut unanswered_losses = 0;
    for polls in 1.. {
        let name = format!("m{polls}");
        let hold = polled_hold(node, &name, polls).await;
        let answer = hang_up_after(polls, hold.release_lost(GiveUpCause::Watchdog)).await;
        scene.calls(0).await;
        let ends = Vec::from_iter(node.past_jobs(name.as_bytes()).iter().map(|(it, _)| it.end));
        if let Some(answer) = answer {
            assert_eq!((answer.unwrap(), ends), (true, vec![End::Expired]));
            break;
        }
        assert!(!ends.contains(&End::Released), "after {polls} polls");
        unanswered_losses += ends.len();
    }
    assert!(unanswered_losses > 0, "no caller has hung up after its release");
}
