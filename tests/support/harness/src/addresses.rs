//! The client addresses of a cluster, however its members are run.

use std::sync::OnceLock;
use std::time::Duration;

use prost::Message;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpStream;
use tonic::transport::{Channel, Endpoint};
use tonic::{Code, Status};

use crate::link::CONNECT_TIMEOUT;
pub use crate::link::{Address, INVALID_TOKEN, Link};
use crate::messages::{GrantPermission, StatusResponse, Strings, SupportResponse};
use crate::wait::{AFTER_ELECTION, SOON, eventually, within};

/// How long one attempt to observe a member may take.
const PROBE_TIMEOUT: Duration = Duration::from_secs(1);

/// The error for an anonymous call while authentication is enabled.
const USER_REQUIRED: &str = "etcdserver: user name is empty";

/// No restricted user may read this key.
const PROBED_KEY: &str = "holdfast-test-ready";

/// The members, numbered from zero, as one user reaches them.
#[derive(Debug, Clone)]
pub struct Addresses {
    members: Vec<Address>,
    /// Set by [`Addresses::enable_auth`], after which only the harness logs in.
    root_password: OnceLock<String>,
}

impl FromIterator<Address> for Addresses {
    fn from_iter<I: IntoIterator<Item = Address>>(members: I) -> Addresses {
        Addresses { members: Vec::from_iter(members), root_password: OnceLock::new() }
    }
}

impl Addresses {
    pub fn new(urls: Vec<String>) -> Addresses {
        urls.iter().map(Address::from).collect()
    }

    /// Another member, at `url`.
    pub fn push(&mut self, url: String) {
        self.members.push(Address::from(&url));
    }

    /// These members only, renumbered in this order.
    pub fn only(&self, members: &[usize]) -> Addresses {
        let members = members.iter().map(|member| self.members[*member].clone()).collect();
        Addresses { members, root_password: self.root_password.clone() }
    }

    /// The same members, without a login.
    pub fn anonymous(&self) -> Addresses {
        self.members.iter().map(Address::anonymous).collect()
    }

    pub fn address(&self, member: usize) -> &Address {
        &self.members[member]
    }

    pub fn all(&self) -> &[Address] {
        &self.members
    }

    /// How many members the cluster has, running or not.
    pub fn size(&self) -> usize {
        self.members.len()
    }

    /// The client URL of a member.
    pub fn endpoint(&self, member: usize) -> String {
        self.members[member].url().to_owned()
    }

    /// The client URLs of all members.
    pub fn endpoints(&self) -> Vec<String> {
        self.members.iter().map(|member| member.url().to_owned()).collect()
    }

    /// A client that talks to this member and no other.
    #[cfg(feature = "etcd-client")]
    pub async fn client(&self, member: usize) -> etcd_client::Client {
        connect(self.address(member)).await
    }

    /// The members other than `member`.
    pub fn others(&self, member: usize) -> Vec<usize> {
        (0..self.size()).filter(|m| *m != member).collect()
    }

    /// Whether a member answers a linearizable read within a second, which takes a leader and a
    /// quorum.
    pub async fn serves(&self, member: usize) -> bool {
        let read = call::<()>(self.address(member), "KV/Range", Strings::of(PROBED_KEY, ""));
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
        self.add_user_with_role("root", password).await;
        self.administer("Auth/AuthEnable", Strings::default()).await;
        // A member that has not applied this yet ignores tokens, so its callers' writes would be refused as anonymous.
        for member in self.all() {
            // Only the wait matters. A member that is down catches up before it serves.
            let read = call::<()>(member, "KV/Range", Strings::of(PROBED_KEY, ""));
            _ = tokio::time::timeout(PROBE_TIMEOUT, read).await;
        }
        self.root_password.get_or_init(|| password.to_owned());
    }

    /// Adds a user that may use only the keys below `prefixes`, and returns the members as that user reaches them.
    ///
    /// # Panics
    ///
    /// If the cluster does not restrict that user.
    pub async fn add_user(&self, name: &str, prefixes: &[&str]) -> Addresses {
        let password = format!("{name}-password");
        self.add_user_with_role(name, &password).await;
        for prefix in prefixes {
            self.administer("Auth/RoleGrantPermission", GrantPermission::of(name, prefix)).await;
        }
        let user: Addresses = self.members.iter().map(|it| it.for_user(name, &password)).collect();
        let read = call::<()>(user.address(0), "KV/Range", Strings::of(PROBED_KEY, ""));
        let refusal = within(SOON, "a read", read).await.expect_err("the user is restricted");
        assert_eq!(refusal.code(), Code::PermissionDenied, "{refusal}");
        user
    }

    async fn add_user_with_role(&self, name: &str, password: &str) {
        self.administer("Auth/UserAdd", Strings::of(name, password)).await;
        self.administer("Auth/RoleAdd", Strings::of(name, "")).await;
        self.administer("Auth/UserGrantRole", Strings::of(name, name)).await;
    }

    async fn administer(&self, method: &str, request: impl Message + Clone + 'static) {
        let response = within(SOON, method, call::<()>(self.address(0), method, request)).await;
        response.unwrap_or_else(|status| panic!("{method}: {status}"));
    }

    /// Waits until all members have reached this cluster version.
    pub async fn wait_for_version(&self, version: u32) {
        // The release with version 0 does not have the method.
        if version == 0 {
            return;
        }
        self.wait_for_support(|it| it.cluster_version >= version).await;
    }

    /// Waits until all members have reached the newest cluster version that they support.
    pub async fn wait_for_supported_version(&self) {
        self.wait_for_support(|it| it.cluster_version == it.supported_version).await;
    }

    async fn wait_for_support(&self, is_reached: impl Fn(SupportResponse) -> bool) {
        for member in self.all() {
            eventually(AFTER_ELECTION, "the cluster version rises", || async {
                let support = member.link().unary("/holdfast.v1.Upgrade/Support", ());
                is_reached(support.await.ok()?).then_some(())
            })
            .await;
        }
    }

    async fn status(&self, member: usize) -> Result<StatusResponse, Status> {
        let address = self.address(member);
        let root = self.root_password.get().map(|password| address.for_user("root", password));
        call(root.as_ref().unwrap_or(address), "Maintenance/Status", Strings::default()).await
    }

    /// A member's response to `GET /metrics`.
    pub async fn metrics(&self, member: usize) -> Option<String> {
        let address = self.members[member].url().strip_prefix("http://").expect("plain HTTP");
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
        let agreed = || self.agreed_leader(among);
        eventually(AFTER_ELECTION, "a leader all these members agree on", agreed).await
    }

    /// The one of `among` that all of them report as the leader now.
    pub async fn agreed_leader(&self, among: &[usize]) -> Option<usize> {
        let (mut ids, mut leaders) = (Vec::new(), Vec::new());
        for member in among {
            let status = tokio::time::timeout(PROBE_TIMEOUT, self.status(*member));
            let status = status.await.ok()?.ok()?;
            ids.push((status.header?.member_id, *member));
            leaders.push(status.leader);
        }
        let leads = |id| leaders.iter().all(|leader| *leader == id);
        ids.into_iter().find(|(id, _)| leads(*id)).map(|(_, member)| member)
    }
}

/// Calls a method of `etcdserverpb` over a new connection, and once more if the member has forgotten the token.
async fn call<A: Message + Default + 'static>(
    address: &Address,
    method: &str,
    request: impl Message + Clone + 'static,
) -> Result<A, Status> {
    let link = address.link_with(|endpoint| endpoint.connect_timeout(CONNECT_TIMEOUT));
    let path = format!("/etcdserverpb.{method}");
    match link.clone().unary(&path, request.clone()).await {
        Err(status) if status.message().ends_with(INVALID_TOKEN) => {
            link.unary(&path, request).await
        }
        response => response,
    }
}

/// A connection to `endpoint`, made when first used: the member may be down.
pub fn lazy_channel(endpoint: &str) -> Channel {
    let endpoint = Endpoint::from_shared(endpoint.to_owned()).expect("a URL");
    endpoint.connect_timeout(CONNECT_TIMEOUT).connect_lazy()
}

/// A client of the member at `address`, which connects when first used.
#[cfg(feature = "etcd-client")]
pub async fn connect(address: impl Into<Address>) -> etcd_client::Client {
    let channel = etcd_channel(&address.into());
    etcd_client::Client::from_channel(channel, None).await.expect("connecting is lazy")
}

#[cfg(feature = "etcd-client")]
fn etcd_channel(address: &Address) -> etcd_client::Channel {
    let link = address.link_with(|endpoint| endpoint.connect_timeout(CONNECT_TIMEOUT));
    let link = tower::ServiceExt::map_err(link, tower::BoxError::from);
    etcd_client::Channel::Custom(tower::util::BoxCloneSyncService::new(link))
}
