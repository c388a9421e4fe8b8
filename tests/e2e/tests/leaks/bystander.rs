//! The user that makes no mistake: it holds one lock all the time, and takes others on new connections.

use std::slice::from_ref;
use std::time::{Duration, Instant};

use holdfast_client::Client;
use holdfast_e2e::addresses::Address;
use holdfast_e2e::raw::{self, LockRequest, LockResponse, UnlockRequest};
use holdfast_e2e::{library, within};
use serde_json::json;
use tokio::sync::watch;
use tokio::task::JoinHandle;

use super::https::{Https, Outcome};

const TTL: Duration = Duration::from_secs(20);
/// A round has about a dozen writes, and each may wait for the end of one large lease.
const ROUND_TIMEOUT: Duration = Duration::from_secs(60);
/// The pause between rounds, which keeps this user modest.
const PAUSE: Duration = Duration::from_millis(200);

pub struct Bystander {
    rounds: watch::Receiver<usize>,
    task: JoinHandle<Duration>,
}

impl Bystander {
    /// It has the address of only one member, so it cannot evade a leak there.
    pub async fn start(blue: Address) -> Bystander {
        let client = connect(&blue).await.expect("a session");
        let held = client.lock("blue/held").acquire().await.expect("a lock");
        let (completed, rounds) = watch::channel(0);
        let task = tokio::spawn(async move {
            let mut slowest = Duration::ZERO;
            while !completed.is_closed() {
                let began = Instant::now();
                take_locks(&blue).await;
                slowest = slowest.max(began.elapsed());
                held.check().expect("blue keeps its lock");
                completed.send_modify(|rounds| *rounds += 1);
                tokio::time::sleep(PAUSE).await;
            }
            held.release().await.expect("blue has kept its lock");
            client.close().await.expect("blue has kept its session");
            slowest
        });
        Bystander { rounds, task }
    }

    /// Waits for the end of a round that begins after this call.
    pub async fn is_served(&mut self, when: &str) {
        let wanted = *self.rounds.borrow() + 2;
        let served = self.rounds.wait_for(|rounds| *rounds >= wanted).await;
        assert!(served.is_ok(), "blue was not served {when}");
    }

    /// Returns the time of its slowest round.
    pub async fn finish(self) -> Duration {
        drop(self.rounds);
        self.task.await.expect("blue is served to the end")
    }
}

async fn connect(blue: &Address) -> Outcome<Client> {
    Ok(library::config(from_ref(blue), 0).ttl(TTL).timeout(TTL).connect().await?)
}

/// Takes and releases a lock in each of the three ways.
pub async fn take_locks(blue: &Address) {
    within(ROUND_TIMEOUT, "blue's new locks", async {
        on_a_session(blue).await.expect("blue gets a lock on a new session");
        over_http(blue).await.expect("blue gets a lock over HTTP");
        from_the_lock_service(blue).await.expect("blue gets a lock from etcd's Lock service");
    })
    .await;
}

async fn on_a_session(blue: &Address) -> Outcome<()> {
    let client = connect(blue).await?;
    client.lock("blue/session").acquire().await?.release().await?;
    client.close().await?;
    Ok(())
}

async fn over_http(blue: &Address) -> Outcome<()> {
    let https = Https::connect(blue).await?;
    let held = https.call("acquire", &json!({"name": "blue/http"}), &[200]).await?;
    https.call("release", &json!({"handle": held["handle"]}), &[200]).await?;
    Ok(())
}

async fn from_the_lock_service(blue: &Address) -> Outcome<()> {
    let (link, lock) = (blue.link(), LockRequest { name: "blue/etcd".into(), lease: 0 });
    let held: LockResponse = raw::unary(&link, "/v3lockpb.Lock/Lock", lock).await?.into_inner();
    raw::unary::<_, ()>(&link, "/v3lockpb.Lock/Unlock", UnlockRequest { key: held.key }).await?;
    Ok(())
}
