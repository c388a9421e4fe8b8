//! Messages that take longer on their link than any timeout between members.

use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpStream;

use super::failover::leader_of;
use super::*;
use crate::machine::Command;
use crate::machine::tests::put;

/// Each connection carries a packet per interval, 1 Mbit/s.
const PACKET_BYTES: usize = 12_500;
const PACKET_INTERVAL: Duration = Duration::from_millis(100);

/// Limits the requests to `target` while `is_slow` is true.
async fn proxy(listener: TcpListener, target: SocketAddr, is_slow: watch::Receiver<bool>) {
    let mut connections = JoinSet::new();
    loop {
        let (mut from, _) = listener.accept().await.unwrap();
        let is_slow = is_slow.clone();
        connections.spawn(async move {
            let Ok(mut to) = TcpStream::connect(target).await else { return };
            let (mut requests, mut to_caller) = from.split();
            let (mut answers, mut to_member) = to.split();
            let forward = async {
                let mut packet = vec![0; PACKET_BYTES];
                while let Ok(count @ 1..) = requests.read(&mut packet).await
                    && to_member.write_all(&packet[..count]).await.is_ok()
                {
                    if count == PACKET_BYTES && *is_slow.borrow() {
                        tokio::time::sleep(PACKET_INTERVAL).await;
                    }
                }
            };
            tokio::select! {
                _ = tokio::io::copy(&mut answers, &mut to_caller) => {}
                () = forward => {}
            }
        });
    }
}

/// The value needs longer than the call timeout on the one slow link: first on that to the leader, in the other cluster
/// on that to a follower. A sender that gives up starts again, so the value would never arrive.
#[tokio::test]
async fn a_large_write_crosses_a_slow_link() {
    let run = async |slow_after_leader: usize| {
        let (mut switches, mut proxies) = (Vec::new(), JoinSet::new());
        // The leader must stay, although this machine may be busy.
        let members = cluster_of(3, &["--election-timeout=3000"], async |setup| {
            let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
            setup.peer_url = format!("http://{}", listener.local_addr().unwrap());
            let (switch, is_slow) = watch::channel(false);
            switches.push(switch);
            proxies.spawn(proxy(listener, setup.peer, is_slow));
        })
        .await;
        let leader = leader_of(&members).await;
        switches[(leader + slow_after_leader) % 3].send_replace(true);
        let large = Command::Put(put("large", &"x".repeat(120 * PACKET_BYTES)));
        let applied = members[(leader + 1) % 3].node().propose(None, large);
        within("the write", applied).await.unwrap();
    };
    tokio::join!(run(0), run(1));
}
