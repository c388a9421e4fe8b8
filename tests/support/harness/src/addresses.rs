//! The client addresses of a cluster, however its members are run.

use std::sync::OnceLock;
use std::time::Duration;

use prost::Message;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpStream;
use tonic::transport::{Channel, Endpoint};
use tonic::{Request, Status};

use crate::wait::{AFTER_ELECTION, SOON, eventually, within};

const CONNECT_TIMEOUT: Duration = Duration::from_secs(2);

/// How long one attempt to observe a member may take.
const PROBE_TIMEOUT: Duration = Duration::from_secs(1);

/// The error for an anonymous call while authentication is enabled.
const USER_REQUIRED: &str = "etcdserver: user name is empty";

/// The client URLs of the members, numbered from zero.
#[derive(Debug, Clone)]
pub struct Addresses {
    urls: Vec<String>,
    root_password: OnceLock<String>,
}

impl Addresses {
    pub fn new(urls: Vec<String>) -> Addresses {
        Addresses { urls, root_password: OnceLock::new() }
    }

    /// Another member, at `url`.
    pub fn push(&mut self, url: String) {
        self.urls.push(url);
    }

    /// These members only, renumbered in this order.
    pub fn only(&self, members: &[usize]) -> Addresses {
        let urls = members.iter().map(|member| self.urls[*member].clone()).collect();
        Addresses { urls, root_password: self.root_password.clone() }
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
    #[cfg(feature = "etcd-client")]
    pub async fn client(&self, member: usize) -> etcd_client::Client {
        connect(&self.urls[member]).await
    }

    /// The members other than `member`.
    pub fn others(&self, member: usize) -> Vec<usize> {
        (0..self.size()).filter(|m| *m != member).collect()
    }

    /// Whether a member answers a linearizable read within a second, which takes a leader and a
    /// quorum.
    pub async fn serves(&self, member: usize) -> bool {
        let read = self.call::<()>(member, "KV/Range", ["holdfast-test-ready", ""], None);
        match tokio::time::timeout(PROBE_TIMEOUT, read).await {
            Ok(Ok(())) => true,
            // The caller is checked only once the read could be served.
            Ok(Err(refusal)) => refusal.message() == USER_REQUIRED,
            Err(_) => false,
        }
    }

    /// The Raft term of a member, which must respond.
    pub async fn term(&self, member: usize) -> u64 {
        self.status(member).await.expect("a status").raft_term
    }

    /// Adds the user `root` with this password, and enables authentication.
    pub async fn enable_auth(&self, password: &str) {
        for (method, request) in [
            ("Auth/UserAdd", ["root", password]),
            ("Auth/RoleAdd", ["root", ""]),
            ("Auth/UserGrantRole", ["root", "root"]),
            ("Auth/AuthEnable", ["", ""]),
        ] {
            let response = within(SOON, method, self.call::<()>(0, method, request, None)).await;
            response.unwrap_or_else(|status| panic!("{method}: {status}"));
        }
        self.root_password.get_or_init(|| password.to_owned());
    }

    async fn status(&self, member: usize) -> Result<StatusResponse, Status> {
        let mut token = None;
        if let Some(password) = self.root_password.get() {
            let login = self.call(member, "Auth/Authenticate", ["root", password], None);
            token = Some(login.await.map(|AuthenticateResponse { token }| token)?);
        }
        self.call(member, "Maintenance/Status", ["", ""], token).await
    }

    /// Calls a method of `etcdserverpb` over a new connection, with a request of at most two strings.
    async fn call<A: Message + Default + 'static>(
        &self,
        member: usize,
        method: &str,
        request: [&str; 2],
        token: Option<String>,
    ) -> Result<A, Status> {
        let [first, second] = request.map(str::to_owned);
        let mut grpc = tonic::client::Grpc::new(lazy_channel(&self.urls[member]));
        grpc.ready().await.map_err(|error| Status::unavailable(error.to_string()))?;
        let path = format!("/etcdserverpb.{method}").try_into().expect("a path");
        let mut request = Request::new(Strings { first, second });
        if let Some(token) = token {
            request.metadata_mut().insert("token", token.parse().expect("a token is printable"));
        }
        Ok(grpc.unary(request, path, tonic_prost::ProstCodec::default()).await?.into_inner())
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
                let status = tokio::time::timeout(PROBE_TIMEOUT, self.status(*member));
                let status = status.await.ok()?.ok()?;
                ids.push((status.header?.member_id, *member));
                leaders.push(status.leader);
            }
            let leads = |id| leaders.iter().all(|leader| *leader == id);
            ids.into_iter().find(|(id, _)| leads(*id)).map(|(_, member)| member)
        })
        .await
    }
}

/// A connection to `endpoint`, made when first used: the member may be down.
pub fn lazy_channel(endpoint: &str) -> Channel {
    let endpoint = Endpoint::from_shared(endpoint.to_owned()).expect("a URL");
    endpoint.connect_timeout(CONNECT_TIMEOUT).connect_lazy()
}

/// A client of the member at `endpoint`.
#[cfg(feature = "etcd-client")]
pub async fn connect(endpoint: &str) -> etcd_client::Client {
    let options = etcd_client::ConnectOptions::new().with_connect_timeout(CONNECT_TIMEOUT);
    etcd_client::Client::connect([endpoint], Some(options)).await.expect("connecting is lazy")
}

// The few fields that the harness needs. Generated stubs would lengthen the build of every test.

#[derive(Message)]
struct Strings {
    #[prost(string, tag = "1")]
    first: String,
    #[prost(string, tag = "2")]
    second: String,
}

#[derive(Message)]
struct AuthenticateResponse {
    #[prost(string, tag = "2")]
    token: String,
}

#[derive(Message)]
struct StatusResponse {
    #[prost(message, optional, tag = "1")]
    header: Option<ResponseHeader>,
    #[prost(uint64, tag = "4")]
    leader: u64,
    #[prost(uint64, tag = "6")]
    raft_term: u64,
}

#[derive(Message)]
struct ResponseHeader {
    #[prost(uint64, tag = "2")]
    member_id: u64,
}
