//! Connections between members that stay open and pass nothing, as behind a firewall that has forgotten them.

use std::sync::Mutex;

use ::http::Uri;
use futures::FutureExt;
use tokio_util::sync::CancellationToken;

use super::failover::leader_of;
use super::sessions::Stream;
use super::*;
use holdfast_messages::pb::holdfastpb::Reason;
use holdfast_raft::dial::{DialFuture, Tcp, WatchedDial};
use holdfast_state_machine::Command;
use holdfast_state_machine::testing::put;

#[derive(Default)]
pub(super) struct Network {
    /// The peer port of each member.
    ports: Vec<u16>,
    connections: Vec<Arc<PeerConnection>>,
    /// New connections with these ends are silent.
    cuts: Vec<[usize; 2]>,
}

impl Network {
    /// Lets the member of `setup` connect through `network`. Returns its number there.
    pub(super) fn attach(network: &Arc<Mutex<Network>>, setup: &mut MemberSetup) -> usize {
        let ports = &mut network.lock().unwrap().ports;
        setup.dial = Arc::new(ProxyDial { caller: ports.len(), network: network.clone() });
        ports.push(setup.peer.port());
        ports.len() - 1
    }

    /// Silences all present and new connections from and to `member`.
    pub(super) fn isolate(&mut self, member: usize) {
        (0..self.ports.len()).for_each(|other| self.silence_between(member, other));
    }

    /// Silences all present and new connections between two members.
    pub(super) fn silence_between(&mut self, one: usize, other: usize) {
        let cuts = [[one, other], [other, one]];
        let present = self.connections.iter().filter(|it| cuts.contains(&it.ends));
        present.for_each(|it| it.proxy.silence());
        self.cuts.extend(cuts);
    }
}

struct PeerConnection {
    /// The caller and the target.
    ends: [usize; 2],
    proxy: Proxy,
    /// Cancelled when the caller drops the connection.
    closed: CancellationToken,
}

/// Gives each connection of one member a proxy of its own.
struct ProxyDial {
    caller: usize,
    network: Arc<Mutex<Network>>,
}

impl Dial for ProxyDial {
    fn dial(&self, url: &Uri) -> DialFuture {
        let (caller, network, port) = (self.caller, self.network.clone(), url.port_u16().unwrap());
        async move {
            let proxy = Proxy::start(format!("127.0.0.1:{port}")).await;
            let closed = CancellationToken::new();
            let notice = closed.clone();
            let dial =
                WatchedDial { dial: Arc::new(Tcp), on_end: Arc::new(move || notice.cancel()) };
            let stream = dial.dial(&proxy.url().parse().unwrap()).await?;
            let mut network = network.lock().unwrap();
            let ends = [caller, network.ports.iter().position(|it| *it == port).unwrap()];
            if network.cuts.contains(&ends) {
                proxy.silence();
            }
            network.connections.push(Arc::new(PeerConnection { ends, proxy, closed }));
            Ok(stream)
        }
        .boxed()
    }
}

async fn writes_and_reads(node: &Node) {
    within("a write and a read", async {
        while node.proposer.propose(None, Command::put(put("k", "v"))).await.is_err()
            || node.reader.read_barrier().await.is_err()
        {
            tokio::task::yield_now().await;
        }
    })
    .await;
}

#[tokio::test]
async fn a_bare_majority_replaces_each_silent_connection_and_the_third_member_returns_quietly() {
    let network = Arc::new(Mutex::new(Network::default()));
    // Only the faults may cause an election, although this machine may be busy.
    let members = cluster_of(3, &["--election-timeout=3000"], async |setup| {
        Network::attach(&network, setup);
    })
    .await;
    let leader = leader_of(&members).await;
    let (follower, isolated) = (&members[(leader + 1) % 3], (leader + 2) % 3);
    latest(follower).await;
    let config = holdfast_client::Config::default().endpoints([&follower.endpoint]);
    let client = config.ttl(2 * TEST_TIMEOUT).timeout(TEST_TIMEOUT).build().unwrap();
    let held = within("a lock", client.lock("job").acquire()).await.unwrap();
    writes_and_reads(follower.node()).await;

    let remaining: Vec<_> = {
        let mut network = network.lock().unwrap();
        network.isolate(isolated);
        let open = network.connections.iter().filter(|it| !it.closed.is_cancelled());
        open.filter(|it| !it.ends.contains(&isolated)).cloned().collect()
    };
    assert!(
        remaining.len() >= 5,
        "heartbeats, appends, reads, proposals and sessions have one each"
    );
    for connection in remaining {
        connection.proxy.silence();
        let closed = within("the caller closes the connection", connection.closed.cancelled());
        tokio::join!(closed, writes_and_reads(follower.node()));
        writes_and_reads(follower.node()).await;
        let other = within("another lock", client.lock("other").acquire()).await.unwrap();
        within("its release", other.release()).await.unwrap();
    }

    let returning = members[isolated].node();
    assert!(returning.header().revision < follower.node().header().revision, "it was cut off");
    let term = follower.node().status().raft_term;
    network.lock().unwrap().cuts.clear();
    writes_and_reads(returning).await;
    assert_eq!(returning.status().raft_term, term, "its return has caused an election");
    assert!(held.valid());
}

#[tokio::test]
async fn a_session_whose_link_breaks_waits_for_no_successor_of_a_living_leader() {
    /// How long a member waits for a successor.
    const WAIT: Duration = Duration::from_millis(1_500);
    let network = Arc::new(Mutex::new(Network::default()));
    let members = cluster_of(3, &["--election-timeout=3000"], async |setup| {
        Network::attach(&network, setup);
    })
    .await;
    let leader = leader_of(&members).await;
    let follower = (leader + 1) % 3;
    latest(&members[follower]).await;
    // A busy machine may delay single rounds.
    for _ in 0..10 {
        let mut stream = Stream::open_as(&members[follower], "").await;
        let began = tokio::time::Instant::now();
        for connection in &network.lock().unwrap().connections {
            if connection.ends == [follower, leader] {
                connection.proxy.close_connections();
            }
        }
        assert_eq!(stream.end().await.1, Reason::OutcomeUnknown);
        if began.elapsed() < WAIT {
            return;
        }
    }
    panic!("each stream has waited for another leader");
}
