//! The order in which a member starts, serves and stops. The process, the simulation and the tests all run it.
//!
//! ```text
//! start      serve probes and metrics, open the data, serve peers
//! get ready  apply the log, compare the state with other members, serve clients
//! run        until a signal, the member's removal, or a fault, which skips the last step
//! shut down  transfer leadership, move sessions, dismiss clients, finish background work, repair, stop serving peers, flush
//! ```

use std::path::PathBuf;
use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;

use tonic::service::Routes;

use super::metrics_ports::MetricsPorts;
use super::peer_routes::peer_routes;
use super::service_manager;
use super::transport::{Incoming, Transport};
use super::{ServerError, founded};
use crate::api::Api;
use crate::config::Config;
use holdfast_base::sync::until_true;
use holdfast_lock::session::stream::moves;
use holdfast_node::{Faults, Node, Platform, RunningMember, Settings, StartError, bootstrap};
use holdfast_raft::dial::Stream;
use holdfast_raft::replica::Failure;

/// Time between telling clients that their connections accept no new calls (HTTP/2 GOAWAY) and ending their
/// streams. Without it a client would resume its streams at this member.
const GOAWAY_DELAY: Duration = Duration::from_millis(100);
/// Time that running calls get to finish when the member stops.
const GRACE: Duration = Duration::from_secs(3);
/// Time to wait for the reason when a member fails before it is ready. It may have to raise an alarm first.
const REPORT_DEADLINE: Duration = Duration::from_secs(10);

/// The listeners of a member.
pub struct Ports<S> {
    pub clients: Vec<Incoming<S>>,
    /// If there are any, they serve JSON and HTTP, and `clients` serve gRPC only.
    pub http: Vec<Incoming<S>>,
    pub peers: Vec<Incoming<S>>,
    pub metrics: Vec<Incoming<S>>,
}

/// A member with its listeners.
pub struct Server<S> {
    pub member: RunningMember,
    pub faults: Faults,
    pub clients: ClientSide<S>,
    peers: Transport,
    metrics: Transport,
}

impl<S: Stream + 'static> Server<S> {
    /// Starts the member and serves its peers. Metrics and probes are served too, so that they show why the
    /// member is not ready yet.
    pub async fn start(
        config: &Config,
        settings: &Settings,
        platform: Platform,
        mut ports: Ports<S>,
    ) -> Result<Server<S>, StartError> {
        let metrics = MetricsPorts::serve(config, std::mem::take(&mut ports.metrics));
        Ok(Server::new(config, bootstrap::start(settings, platform).await?, ports, metrics))
    }

    /// Serves the peers, metrics and probes of a member that has started.
    pub(super) fn new(
        config: &Config,
        (member, faults): (RunningMember, Faults),
        ports: Ports<S>,
        metrics: MetricsPorts,
    ) -> Server<S> {
        member.node.intake.set_default_session_ttl_seconds(config.default_session_ttl_seconds);
        let api = Api::new(member.node.clone(), config.api_options())
            .with_jobs(config.watched_jobs.clone());
        let metrics = metrics.hand_over(&api);
        let mut peers = Transport::for_peers();
        let routes = peer_routes(&member, api.channels.clone(), config.tls.peers.as_ref());
        peers.serve(ports.peers, &routes);
        let mut transport =
            Transport::for_clients(config, member.node.memory_guard.client_budget().clone());
        transport.scheduler = Some(member.node.replica.scheduler().clone());
        transport.local_calls = Some(member.node.replica.traffic().local_calls.clone());
        let clients = ClientSide {
            node: member.node.clone(),
            api,
            urls: config.advertise_client_urls.join(","),
            grpc_ports: ports.clients,
            http_ports: ports.http,
            transport,
            founded_mark: founded::missing_mark(config),
            is_ready: false,
        };
        Server { member, faults, clients, peers, metrics }
    }

    /// Serves clients until `terminated` completes or the member is removed, and then shuts down.
    ///
    /// # Errors
    ///
    /// Why the member cannot continue. The caller must end the process, because the state in memory may differ
    /// from the state on disk.
    pub async fn run(mut self, terminated: impl Future<Output = ()>) -> Result<(), ServerError> {
        self.serve_until(terminated).await?;
        self.shut_down().await;
        Ok(())
    }

    async fn serve_until(
        &mut self,
        terminated: impl Future<Output = ()>,
    ) -> Result<(), ServerError> {
        let mut removed = self.member.node.members.removed();
        tokio::select! {
            biased;
            reason = self.faults.wait() => Err(ServerError::Fault(reason)),
            () = terminated => Ok(()),
            () = until_true(&mut removed) => if self.clients.is_ready {
                // Not an error, as in etcd: an operator asked for the removal.
                tracing::error!("the member has been permanently removed from the cluster");
                Ok(())
            } else {
                Err(ServerError::Start(StartError::Removed))
            },
            reason = self.member.wants_restart() => {
                tracing::info!("{reason}");
                // Clients have only read the old state, which is valid, so their calls can finish normally.
                self.clients.drain().await;
                Err(ServerError::Restart)
            }
            Err(_) = self.clients.wait_until_ready() => {
                // Raft stops because of a fault, which may be reported a moment later.
                let reason = tokio::time::timeout(REPORT_DEADLINE, self.faults.wait()).await;
                Err(reason.map_or(ServerError::NotReady, ServerError::Fault))
            }
        }
    }

    pub async fn shut_down(mut self) {
        tracing::info!("stopping");
        service_manager::notify("STOPPING=1\n");
        let node = &self.member.node;
        node.intake.set_welcomes_sessions(false);
        node.leadership.leave().await;
        tokio::select! {
            biased;
            has_waited = moves::dismiss(node, &self.clients.api.movable) => if has_waited {
                // This member may have been elected meanwhile.
                node.leadership.leave().await;
            },
            reason = self.faults.wait() => tracing::error!(reason, "a fault ends the wait for sessions to move"),
        }
        self.metrics.close();
        self.clients.drain().await;
        node.background().close();
        if tokio::time::timeout(GRACE, node.background().wait()).await.is_err() {
            tracing::warn!(
                "some queue keys could not be deleted in time; they are deleted when their leases expire"
            );
        }
        self.member.repair_before_stop().await;
        self.stop().await;
        tracing::info!("stopped");
    }

    /// Closes all listeners without notice to clients or peers, and makes log and state durable.
    pub async fn stop(mut self) {
        for transport in [&mut self.clients.transport, &mut self.peers, &mut self.metrics] {
            transport.abort().await;
        }
        self.member.stop().await;
    }
}

/// The part of a [`Server`] that serves clients.
pub struct ClientSide<S> {
    node: Arc<Node>,
    api: Api,
    urls: String,
    /// The listeners, until they are served.
    grpc_ports: Vec<Incoming<S>>,
    http_ports: Vec<Incoming<S>>,
    transport: Transport,
    founded_mark: Option<PathBuf>,
    is_ready: bool,
}

impl<S: Stream + 'static> ClientSide<S> {
    /// Returns once the member serves clients and has caught up. Serving starts after the recovery, or before it if
    /// there is no leader.
    ///
    /// # Errors
    ///
    /// If Raft stops before that.
    pub async fn wait_until_ready(&mut self) -> Result<(), Failure> {
        let (node, founded_mark) = (self.node.clone(), self.founded_mark.clone());
        let mut recovered = pin!(async {
            node.recovered().await?;
            if let Some(mark) = founded_mark {
                founded::write(mark, &node).await;
            }
            node.divergence.wait_until_compared().await;
            Ok::<(), Failure>(())
        });
        let has_recovered = tokio::select! {
            biased;
            recovered = &mut recovered => recovered.map(|()| true)?,
            leaderless = node.leaderless() => leaderless.map(|()| false)?,
        };
        self.serve();
        if !has_recovered {
            tracing::warn!(
                "no leader: serving only requests that need none, such as serializable reads, whose responses may be stale"
            );
            recovered.await?;
        }
        tracing::info!(
            name = %node.identity().name,
            member_id = %node.identity().member_id,
            cluster_id = %node.identity().cluster_id,
            client_urls = %self.urls,
            leader = node.replica.leader().map(|id| node.replica.member_name(id)),
            "ready to serve client requests"
        );
        node.intake.set_welcomes_sessions(true);
        self.is_ready = true;
        // A script that restarts one member after another continues when the service manager reports this one as started.
        node.caught_up().await?;
        service_manager::notify("READY=1\n");
        Ok(())
    }

    fn serve(&mut self) {
        let grpc_ports = std::mem::take(&mut self.grpc_ports);
        if self.http_ports.is_empty() {
            self.transport.serve(grpc_ports, &self.api.all_services());
        } else {
            let (grpc, http) = self.api.split_services();
            self.transport.serve(grpc_ports, &grpc);
            self.transport.serve(std::mem::take(&mut self.http_ports), &Routes::from(http));
        }
    }

    /// Stops serving: connections accept no new calls, streams end, and running calls get [`GRACE`].
    async fn drain(&mut self) {
        self.grpc_ports.clear();
        self.http_ports.clear();
        self.transport.close();
        let is_drained = self.transport.drains_within(GOAWAY_DELAY).await;
        self.node.replica.stop();
        if !is_drained && !self.transport.drains_within(GRACE).await {
            tracing::warn!(
                "shutdown grace period is over: cancelling the calls that are still running"
            );
            self.transport.abort().await;
        }
    }
}
