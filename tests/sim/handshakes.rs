//! The cost of a connection, which the simulator lacks because no time passes within a step.
//!
//! Each member performs one handshake at a time, in the order of arrival. A connection keeps its turn even if its
//! client has given up, as it does in the backlog of a listener.

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::net::IpAddr;
use std::sync::{Arc, Mutex, MutexGuard};
use std::time::Duration;

use tokio::time::sleep;
use turmoil::net::TcpStream;

use crate::client::now;
use crate::cluster::LATENCY;
use crate::member;

/// The queues of all members. Clones share them.
#[derive(Clone, Default)]
pub struct Handshakes(Arc<Mutex<Queues>>);

#[derive(Default)]
struct Queues {
    cost: Duration,
    /// By member: when it has finished all handshakes so far.
    free_at: BTreeMap<IpAddr, Duration>,
    refusing: BTreeSet<IpAddr>,
    usage: Usage,
}

/// The load since [`Handshakes::begin_charging`].
#[derive(Clone, Default)]
pub struct Usage {
    /// By client: the connections that have entered a queue. Refused ones cost nothing and do not count.
    pub connections: BTreeMap<usize, usize>,
    /// The longest time from the arrival of a connection to the end of its handshake.
    pub longest_wait: Duration,
}

impl Handshakes {
    /// Makes each further handshake take `cost`, and resets the usage.
    pub fn begin_charging(&self, cost: Duration) {
        let mut queues = self.queues();
        queues.cost = cost;
        queues.usage = Usage::default();
    }

    /// Makes exactly these members refuse connections, as the host of a killed process does. The simulator would leave
    /// them unanswered.
    pub fn refuse_at(&self, members: &[usize]) {
        self.queues().refusing = members.iter().copied().map(member::address).collect();
    }

    pub fn usage(&self) -> Usage {
        self.queues().usage.clone()
    }

    /// Connects `client` to the member at `url`, after its turn in that member's queue.
    pub async fn connect(self, client: usize, url: http::Uri) -> io::Result<TcpStream> {
        let address = url.host().unwrap_or_default().parse().expect("members have no names");
        let wait = self.queues().enqueue(client, address);
        let Some(wait) = wait else {
            sleep(LATENCY).await;
            return Err(io::ErrorKind::ConnectionRefused.into());
        };
        sleep(wait).await;
        member::connect(url).await
    }

    fn queues(&self) -> MutexGuard<'_, Queues> {
        self.0.lock().expect("not poisoned")
    }
}

impl Queues {
    /// Returns the time until the handshake ends, or `None` if the member refuses.
    fn enqueue(&mut self, client: usize, member: IpAddr) -> Option<Duration> {
        if self.refusing.contains(&member) {
            return None;
        }
        let free_at = self.free_at.entry(member).or_default();
        *free_at = now().max(*free_at) + self.cost;
        let wait = *free_at - now();
        *self.usage.connections.entry(client).or_default() += 1;
        self.usage.longest_wait = wait.max(self.usage.longest_wait);
        Some(wait)
    }
}
