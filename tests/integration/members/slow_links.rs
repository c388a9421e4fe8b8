//! Messages that take longer on their link than any timeout between members.

use super::failover::leader_of;
use super::*;
use holdfast_state_machine::Command;
use holdfast_state_machine::testing::put;

/// 1 Mbit/s.
const BYTES_PER_SECOND: usize = 125_000;

/// The value needs longer than the call timeout on the one slow link: first on that to the leader, in the other cluster
/// on that to a follower. A sender that gives up starts again, so the value would never arrive.
#[tokio::test]
async fn a_large_write_crosses_a_slow_link() {
    let run = async |slow_after_leader: usize| {
        // The leader must stay, although this machine may be busy.
        let (members, proxies) = proxied(&["--election-timeout=3000"]).await;
        let leader = leader_of(&members).await;
        proxies[(leader + slow_after_leader) % 3].throttle_requests(BYTES_PER_SECOND as u64);
        let large = Command::put(put("large", &"x".repeat(12 * BYTES_PER_SECOND)));
        let applied = members[(leader + 1) % 3].node().proposer.propose(None, large);
        within("the write", applied).await.unwrap();
    };
    tokio::join!(run(0), run(1));
}
