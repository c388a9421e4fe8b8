//! A member receives the state over a slow link, while its connections break, its leader changes, and members die.

use std::cell::RefCell;
use std::path::Path;
use std::time::Duration;

use holdfast_e2e::Cluster;
use holdfast_e2e::calls::keys;
use holdfast_e2e::check::{eventually, within};
use holdfast_e2e::program::program;
use holdfast_e2e::wire::WireClient;
use holdfast_harness::Proxy;

use holdfast_harness::Release;

const SENDERS: [usize; 2] = [0, 1];
const RECEIVER: usize = 2;
/// About one chunk of a transfer.
const VALUE_BYTES: usize = 256 << 10;
/// They fill more segments than the log keeps. At one value a second, no transfer ends before the link becomes fast.
const VALUES: usize = 280;
/// More than the chunks that a sender has in flight, so the receiver has confirmed some of it.
const PROGRESS_BYTES: usize = 4 * VALUE_BYTES;
const LIMIT: Duration = Duration::from_secs(120);
/// The writer tries the other sender after this time, and pauses between its writes.
const WRITE_TIMEOUT: Duration = Duration::from_secs(3);
const WRITE_PAUSE: Duration = Duration::from_millis(50);

#[derive(Debug, Clone, Copy)]
enum Fault {
    Reset,
    PauseLeader,
    MoveLeader,
    KillReceiver,
    KillLeader,
}

struct Transfer {
    cluster: Cluster,
    proxy: Proxy,
    ids: Vec<u64>,
}

impl Transfer {
    async fn begin(senders: &Path, receiver: &Path) -> Transfer {
        // Only the faults may cause an election, although this machine may be busy.
        let mut cluster = Cluster::prepare_program(senders, 3, &["--election-timeout=3000"]);
        cluster.set_program(RECEIVER, receiver);
        cluster.extend_deadline(4 * LIMIT);
        let proxy = Proxy::start(format!("127.0.0.1:{}", cluster.peer_port(RECEIVER))).await;
        cluster.advertise_peer(RECEIVER, &proxy.url());
        cluster.start_all().await;
        let mut ids = Vec::new();
        for member in 0..3 {
            let status = cluster.client(member).await.status().await.expect("a status");
            ids.push(status.header().expect("a header").member_id());
        }
        cluster.kill(RECEIVER);
        let leader = cluster.leader().await;
        let wire = WireClient::connect(&cluster.endpoint(leader)).await;
        for n in 0..VALUES {
            wire.put(format!("data/{n}"), vec![n as u8; VALUE_BYTES]).await.expect("a write");
        }
        for sender in SENDERS {
            let first = cluster.data_dir(sender).join("log/0000000001-00000000000000000000.log");
            eventually(LIMIT, "a purge", || async { (!first.exists()).then_some(()) }).await;
        }
        proxy.throttle_requests(VALUE_BYTES as u64);
        cluster.spawn(RECEIVER);
        Transfer { cluster, proxy, ids }
    }

    /// Waits until the leader is in the middle of a transfer, and returns it.
    async fn sender(&self) -> usize {
        let leader = self.cluster.leader_among(&SENDERS).await;
        let name = format!("etcd_network_peer_sent_bytes_total{{To=\"{:x}\"}}", self.ids[RECEIVER]);
        let sent = || self.cluster.metric(leader, &name);
        let wanted = eventually(LIMIT, &name, sent).await + PROGRESS_BYTES as f64;
        eventually(LIMIT, "the transfer advances", || async {
            let state = std::fs::read_dir(self.cluster.data_dir(RECEIVER).join("state"));
            // Beside `CURRENT` and the present state.
            let has_staged_state = state.expect("a directory").count() > 2;
            (has_staged_state && sent().await? >= wanted).then_some(())
        })
        .await;
        assert!(!self.is_installed(), "the transfer has ended before the fault");
        leader
    }

    fn is_installed(&self) -> bool {
        let current = self.cluster.data_dir(RECEIVER).join("state/CURRENT");
        !std::fs::read_to_string(current).expect("a state").starts_with("state-1 ")
    }

    async fn strike(&mut self, fault: Fault) {
        let leader = self.sender().await;
        let (cluster, other) = (&mut self.cluster, 1 - leader);
        eprintln!("{fault:?} while member {leader} sends");
        match fault {
            Fault::Reset => self.proxy.close_connections(),
            Fault::PauseLeader => {
                cluster.pause(leader);
                cluster.leader_among(&[other]).await;
                cluster.resume(leader);
            }
            Fault::MoveLeader => {
                cluster
                    .client(leader)
                    .await
                    .move_leader(self.ids[other])
                    .await
                    .expect("a new leader");
            }
            Fault::KillReceiver => {
                cluster.kill(RECEIVER);
                cluster.spawn(RECEIVER);
            }
            Fault::KillLeader => {
                cluster.kill(leader);
                cluster.restart(leader).await;
            }
        }
    }

    /// Pauses the leader, so that the only majority includes the member that still lacks the state.
    async fn finish_without_leader(&self) {
        let leader = self.sender().await;
        self.cluster.pause(leader);
        self.proxy.throttle_requests(u64::MAX);
        let wire = WireClient::lazy(self.cluster.address(RECEIVER));
        eventually(LIMIT, "the receiver writes", || async { wire.put("last", "").await.ok() })
            .await;
        assert!(self.is_installed());
        self.cluster.resume(leader);
    }
}

async fn keep_writing(wires: [WireClient; 2], acknowledged: &RefCell<Vec<String>>) {
    for (n, wire) in wires.iter().cycle().enumerate() {
        let key = format!("written/{n}");
        if let Ok(Ok(_)) = tokio::time::timeout(WRITE_TIMEOUT, wire.put(key.clone(), "")).await {
            acknowledged.borrow_mut().push(key);
        }
        tokio::time::sleep(WRITE_PAUSE).await;
    }
}

async fn transfer_through_faults(senders: &Path, receiver: &Path) {
    use Fault::*;
    let mut transfer = Transfer::begin(senders, receiver).await;
    let wires = SENDERS.map(|sender| WireClient::lazy(transfer.cluster.address(sender)));
    let acknowledged = RefCell::new(Vec::new());
    let count = || acknowledged.borrow().len();
    let faults = async {
        for fault in [Reset, PauseLeader, MoveLeader, KillReceiver, KillLeader] {
            transfer.strike(fault).await;
            // The next write may have been committed before the fault.
            let wanted = count() + 2;
            eventually(LIMIT, "writes continue", || async { (count() >= wanted).then_some(()) })
                .await;
        }
        transfer.finish_without_leader().await;
    };
    tokio::select! {
        () = keep_writing(wires, &acknowledged) => unreachable!("it never ends"),
        () = faults => {}
    }

    let cluster = &mut transfer.cluster;
    let mut receiver = cluster.client(RECEIVER).await;
    let found = keys(&mut receiver, "written/").await;
    let lost = Vec::from_iter(acknowledged.take().into_iter().filter(|key| !found.contains(key)));
    assert!(lost.is_empty(), "{lost:?}");
    let own = within(LIMIT, "a hash", receiver.hash_kv(0)).await.expect("a hash");
    for sender in SENDERS {
        cluster.wait_until_serving(sender).await;
        let mut client = cluster.client(sender).await;
        let theirs = client.hash_kv(own.header().expect("a header").revision());
        assert_eq!(within(LIMIT, "a hash", theirs).await.expect("a hash").hash(), own.hash());
    }
}

#[tokio::test]
async fn a_state_transfer_survives_faults_of_both_sides() {
    transfer_through_faults(program(), program()).await;
}

#[tokio::test]
#[ignore = "needs latest_release"]
async fn a_state_transfer_from_the_previous_release_survives_faults_of_both_sides() {
    transfer_through_faults(&Release::latest().program(), program()).await;
}

/// A member that goes back to the release gets its state in this way.
#[tokio::test]
#[ignore = "needs latest_release"]
async fn a_state_transfer_to_the_previous_release_survives_faults_of_both_sides() {
    transfer_through_faults(program(), &Release::latest().program()).await;
}
