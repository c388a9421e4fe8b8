//! The client addresses of a cluster, however its members are run.

use std::time::Duration;

use etcd_client::{Client, ConnectOptions, Error, GetOptions};
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpStream;

use crate::check::{AFTER_ELECTION, eventually};

/// The error for an anonymous call while authentication is enabled.
const USER_REQUIRED: &str = "etcdserver: user name is empty";

/// The client URLs of the members, numbered from zero.
#[derive(Debug, Clone)]
pub struct Addresses {
    urls: Vec<String>,
}

impl Addresses {
    pub fn new(urls: Vec<String>) -> Addresses {
        Addresses { urls }
    }

    /// Another member, at `url`.
    pub fn push(&mut self, url: String) {
        self.urls.push(url);
    }

    /// These members only, renumbered in this order.
    pub fn only(&self, members: &[usize]) -> Addresses {
        Addresses::new(members.iter().map(|member| self.urls[*member].clone()).collect())
    }

    /// How many members the cluster has, running or not.
    pub fn size(&self) -> usize {
        self.urls.len()
    }

    /// The client URL of a member.
    pub fn endpoint(&self, member: usize) -> String {
        self.urls[member].clone()
    }

    /// The client URLs of all members.
    pub fn endpoints(&self) -> Vec<String> {
        self.urls.clone()
    }

    /// A client that talks to this member and no other.
    pub async fn client(&self, member: usize) -> Client {
        connect(&self.urls[member]).await
    }

    /// The members other than `member`.
    pub fn others(&self, member: usize) -> Vec<usize> {
        (0..self.size()).filter(|m| *m != member).collect()
    }

    /// Whether a member answers a linearizable read within a second, which takes a leader and a
    /// quorum.
    pub async fn serves(&self, member: usize) -> bool {
        let read = async {
            let options = GetOptions::new().with_count_only();
            match self.client(member).await.get("holdfast-test-ready", Some(options)).await {
                Ok(_) => true,
                // The caller is checked only once the read could be served.
                Err(Error::GRpcStatus(refusal)) => refusal.message() == USER_REQUIRED,
                Err(_) => false,
            }
        };
        tokio::time::timeout(Duration::from_secs(1), read).await.unwrap_or(false)
    }

    /// The Raft term of a member, which must respond.
    pub async fn term(&self, member: usize) -> u64 {
        self.client(member).await.status().await.expect("a status").raft_term()
    }

    /// A member's response to `GET /metrics`.
    pub async fn metrics(&self, member: usize) -> Option<String> {
        let address = self.urls[member].strip_prefix("http://").expect("plain HTTP");
        let mut stream = TcpStream::connect(address).await.ok()?;
        let ask = b"GET /metrics HTTP/1.0\r\nhost: x\r\nconnection: close\r\n\r\n";
        stream.write_all(ask).await.ok()?;
        let mut page = String::new();
        stream.read_to_string(&mut page).await.ok()?;
        Some(page)
    }

    /// The value of a member's metric without labels.
    pub async fn metric(&self, member: usize, name: &str) -> Option<f64> {
        let page = self.metrics(member).await?;
        let line = page.lines().find_map(|line| line.strip_prefix(name)?.strip_prefix(' '))?;
        line.trim().parse().ok()
    }

    /// The member that leads, once all of `among` agree on one of them.
    pub async fn leader_among(&self, among: &[usize]) -> usize {
        eventually(AFTER_ELECTION, "a leader all these members agree on", || async move {
            let (mut ids, mut leaders) = (Vec::new(), Vec::new());
            for member in among {
                let status = tokio::time::timeout(Duration::from_secs(1), async {
                    self.client(*member).await.status().await.ok()
                });
                let status = status.await.ok()??;
                ids.push((status.header()?.member_id(), *member));
                leaders.push(status.leader());
            }
            let leads = |id| leaders.iter().all(|leader| *leader == id);
            ids.into_iter().find(|(id, _)| leads(*id)).map(|(_, member)| member)
        })
        .await
    }
}

/// A client of the member at `endpoint`.
pub async fn connect(endpoint: &str) -> Client {
    let options = ConnectOptions::new().with_connect_timeout(Duration::from_secs(2));
    Client::connect([endpoint], Some(options)).await.expect("connecting is lazy")
}
