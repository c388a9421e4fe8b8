//! The three members of a demo.

use std::fs::{self, File};
use std::net::{Ipv4Addr, TcpListener};
use std::ops::Range;
use std::time::Duration;

use super::DemoError;
use super::processes::{Folder, Process};
use crate::cli::client::endpoints::Endpoints;
use holdfast_messages::pb::etcdserverpb::MoveLeaderRequest;
use holdfast_messages::pb::holdfastpb::{GetRequest, GetResponse, OverviewResponse};
use holdfast_server::tls::TlsOptions;

const MEMBERS: usize = 3;
/// Below the ports that Linux gives to outgoing connections, so that a killed member finds its own free again.
const PORTS: Range<u16> = 10_000..20_000;
const MAX_PORTS_TRIED: usize = 1_000;
const START_TIMEOUT: Duration = Duration::from_secs(60);
const START_POLL_INTERVAL: Duration = Duration::from_millis(50);
/// A member accepts connections before it can answer.
const START_CALL_TIMEOUT: Duration = Duration::from_secs(1);
const CALL_TIMEOUT: Duration = Duration::from_secs(10);

pub struct Member {
    pub name: String,
    pub url: String,
    peer_url: String,
    endpoint: Endpoints,
    /// `None` while it is down.
    pub process: Option<Process>,
}

pub struct Cluster {
    pub members: Vec<Member>,
    /// The member whose page the user has open. The demo never kills it.
    page: usize,
}

impl Cluster {
    /// Starts the members, and waits until they can serve sessions.
    pub async fn start(folder: &Folder) -> Result<Cluster, DemoError> {
        let urls = free_urls(2 * MEMBERS)?;
        let member = |(index, urls): (usize, &[String])| {
            let endpoint = Endpoints::new(&urls[..1], &TlsOptions::default(), CALL_TIMEOUT);
            let endpoint = endpoint.expect("the URL is valid");
            let (name, url, peer_url) =
                (format!("m{}", index + 1), urls[0].clone(), urls[1].clone());
            Member { name, url, peer_url, endpoint, process: None }
        };
        let members = urls.chunks(2).enumerate().map(member).collect();
        let mut cluster = Cluster { members, page: 0 };
        cluster.start_missing(folder)?;
        let ready = tokio::time::timeout(START_TIMEOUT, cluster.until_ready(folder)).await;
        ready.map_err(|_| DemoError::NotReady(START_TIMEOUT))??;
        if cluster.leader(&cluster.overview().await?) == Some(cluster.page) {
            cluster.page += 1;
        }
        Ok(cluster)
    }

    async fn until_ready(&mut self, folder: &Folder) -> Result<(), DemoError> {
        for index in 0..MEMBERS {
            loop {
                if let Some(ended) = self.collect_ended(folder) {
                    return Err(DemoError::Member(ended));
                }
                let support = self.members[index].endpoint.call_once(
                    START_CALL_TIMEOUT,
                    "/holdfast.v1.Upgrade/Support",
                    (),
                );
                match support.await {
                    Ok(()) => break,
                    Err(_) => tokio::time::sleep(START_POLL_INTERVAL).await,
                }
            }
        }
        Ok(())
    }

    /// Starts the members that are down. Returns their names.
    pub fn start_missing(&mut self, folder: &Folder) -> Result<Vec<String>, DemoError> {
        let all = self.members.iter().map(|it| format!("{}={}", it.name, it.peer_url));
        let all = all.collect::<Vec<_>>().join(",");
        let mut started = Vec::new();
        for member in self.members.iter_mut().filter(|member| member.process.is_none()) {
            let Member { name, url, peer_url, .. } = &*member;
            let arguments = [
                "server".to_owned(),
                format!("--name={name}"),
                format!("--listen-client-urls={url}"),
                format!("--advertise-client-urls={url}"),
                format!("--listen-peer-urls={peer_url}"),
                format!("--initial-advertise-peer-urls={peer_url}"),
                format!("--initial-cluster={all}"),
                "--auto-compaction-retention=1h".to_owned(),
            ];
            let log = folder.path().join(format!("{name}.log"));
            let log = File::options().create(true).append(true).open(log)?;
            started.push(name.clone());
            member.process = Some(folder.spawn(&arguments, log.into())?);
        }
        Ok(started)
    }

    /// Marks one member whose process has ended as down. Returns what has happened to it.
    pub fn collect_ended(&mut self, folder: &Folder) -> Option<String> {
        self.members.iter_mut().find_map(|member| {
            let status = member.process.as_mut()?.exit_status()?;
            member.process = None;
            let log = fs::read_to_string(folder.path().join(format!("{}.log", member.name)));
            let log = log.ok().filter(|_| status.code().is_some_and(|code| code != 0));
            let why = log.and_then(|log| log.lines().last().map(str::to_owned));
            Some(format!("{} has ended: {}", member.name, why.unwrap_or(status.to_string())))
        })
    }

    pub fn page_member(&self) -> &Member {
        &self.members[self.page]
    }

    /// Kills the leader as a crash would. Returns what has happened.
    pub async fn kill_leader(&mut self) -> Result<String, DemoError> {
        let overview = self.overview().await?;
        let mut leader = self.leader(&overview).ok_or(DemoError::NoLeader)?;
        let mut moved = String::new();
        if leader == self.page {
            let Member { name, endpoint, .. } = self.page_member();
            let other = overview.members.iter().find(|it| it.answers && it.name != *name);
            let other = other.ok_or(DemoError::NoLeader)?;
            let request = MoveLeaderRequest { target_id: other.id };
            endpoint.call_once::<()>(CALL_TIMEOUT, "Maintenance/MoveLeader", request).await?;
            moved =
                format!("{name} serves your web UI, so {} has taken over from it. ", other.name);
            leader = self.index_of(&other.name).ok_or(DemoError::NoLeader)?;
        }
        self.members[leader].process = None;
        let effect = match self.endpoint().is_ok() {
            true => "The others elect a new one while the holders keep working.",
            false => "The majority is gone, so no lock is granted and the holders stop.",
        };
        Ok(format!("{moved}Killed the leader, {}. {effect}", self.members[leader].name))
    }

    /// The owner of the first holder of the lock `name`.
    pub async fn holder(&self, name: &str) -> Result<Option<String>, DemoError> {
        let request = GetRequest { name: name.to_owned().into() };
        let GetResponse { lock, .. } =
            self.endpoint()?.call_once(CALL_TIMEOUT, "/holdfast.v1.Locks/Get", request).await?;
        Ok(lock.and_then(|lock| lock.holder).map(|holder| holder.owner))
    }

    async fn overview(&self) -> Result<OverviewResponse, DemoError> {
        Ok(self.endpoint()?.call_once(CALL_TIMEOUT, "/holdfast.v1.Monitor/Overview", ()).await?)
    }

    fn leader(&self, overview: &OverviewResponse) -> Option<usize> {
        let leader =
            overview.members.iter().find(|it| it.id == overview.leader_id && it.answers)?;
        self.index_of(&leader.name)
    }

    fn index_of(&self, name: &str) -> Option<usize> {
        self.members.iter().position(|member| member.name == name)
    }

    /// That of a running member, if a majority runs.
    fn endpoint(&self) -> Result<&Endpoints, DemoError> {
        let mut running = self.members.iter().filter(|member| member.process.is_some());
        running.nth(MEMBERS / 2).map(|member| &member.endpoint).ok_or(DemoError::NoLeader)
    }
}

/// URLs with distinct ports of the loopback interface that are free now.
fn free_urls(count: usize) -> Result<Vec<String>, DemoError> {
    let ports = std::iter::repeat_with(|| rand::random_range(PORTS)).take(MAX_PORTS_TRIED);
    let bound = ports.flat_map(|port| TcpListener::bind((Ipv4Addr::LOCALHOST, port)));
    let listeners: Vec<TcpListener> = bound.take(count).collect();
    if listeners.len() < count {
        return Err(DemoError::NoPorts);
    }
    listeners.iter().map(|listener| Ok(format!("http://{}", listener.local_addr()?))).collect()
}
