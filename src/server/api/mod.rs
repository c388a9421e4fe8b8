//! The client port: the list of all gRPC services, and plain HTTP beside them.
//!
//! Most services are in `etcd_api/`, `lock/` and `election/`. The rest is here:
//!
//! | module | |
//! | --- | --- |
//! | [`holdfast`] | the services of `holdfast.v1` for operators, and the one that follows changes |
//! | [`http`] | probes, the services as JSON, and the web UI |
//! | [`metrics`] | the page `/metrics` |

pub mod holdfast;
pub mod http;
pub mod metrics;

use std::sync::Arc;
use std::time::Duration;

use ::http::Request;
use axum::Router;
use tonic::body::Body;
use tonic::codec::CompressionEncoding;
use tonic::server::NamedService;
use tonic_health::pb::health_server::HealthServer;

use holdfast_election::ElectionServices;
use holdfast_lock::QueueServices;
use holdfast_lock::etcd::rules::UnlockRule;
use holdfast_messages::pb::etcdserverpb::auth_server::AuthServer;
use holdfast_messages::pb::etcdserverpb::cluster_server::ClusterServer;
use holdfast_messages::pb::etcdserverpb::kv_server::KvServer;
use holdfast_messages::pb::etcdserverpb::lease_server::LeaseServer;
use holdfast_messages::pb::etcdserverpb::maintenance_server::MaintenanceServer;
use holdfast_messages::pb::etcdserverpb::watch_server::WatchServer;
use holdfast_messages::pb::holdfastpb::accounts_server::AccountsServer;
use holdfast_messages::pb::holdfastpb::changes_server::ChangesServer;
use holdfast_messages::pb::holdfastpb::channels_server::ChannelsServer;
use holdfast_messages::pb::holdfastpb::elections_server::ElectionsServer;
use holdfast_messages::pb::holdfastpb::inspector_server::InspectorServer;
use holdfast_messages::pb::holdfastpb::jobs_server::JobsServer;
use holdfast_messages::pb::holdfastpb::journal_server::JournalServer;
use holdfast_messages::pb::holdfastpb::keys_server::KeysServer;
use holdfast_messages::pb::holdfastpb::locks_server::LocksServer;
use holdfast_messages::pb::holdfastpb::losses_server::LossesServer;
use holdfast_messages::pb::holdfastpb::monitor_server::MonitorServer;
use holdfast_messages::pb::holdfastpb::upgrade_server::UpgradeServer;
use holdfast_messages::pb::holdfastpb::usage_server::UsageServer;
use holdfast_messages::pb::v3electionpb::election_server::ElectionServer;
use holdfast_messages::pb::v3lockpb::lock_server::LockServer;
use holdfast_node::Node;
use holdfast_state_machine::Right;

use self::http::gateway::Gateway;
use self::http::origin::Sites;
use self::http::{hosts, routes, ui, unread_body};
use self::metrics::page;
use holdfast_etcd_api::send_times::SendTimes;
use holdfast_etcd_api::timings::Timings;
use holdfast_grpc::call_metrics::CallMetrics;
use holdfast_grpc::callers;
use holdfast_grpc::dispatch::{Dispatch, Services};
use holdfast_grpc::gate::{Gate, GateFuture, GateState};
use holdfast_grpc::reflection::Reflection;
use holdfast_grpc::request_memory::RequestLimits;
use holdfast_lock::service::LocksService;
use holdfast_lock::session::channels::ChannelsService;
use holdfast_lock::session::stream::MovableStreams;

/// How much a message may exceed the largest request. A request that is slightly too large is then rejected
/// here with etcd's error text, and not by the transport.
const RECEIVE_HEADROOM_BYTES: usize = 512 * 1024;

/// The options of the API.
#[derive(Debug, Clone)]
pub struct Options {
    /// The interval of progress notifications for idle watches.
    pub progress_interval: Duration,
    /// Whether to measure the duration of all calls for `/metrics`.
    pub extensive_metrics: bool,
    pub unlock_rule: UnlockRule,
    /// Whether this member can connect to others with TLS.
    pub tls_between_members: bool,
    /// Whether to serve the API as JSON, too.
    pub json: bool,
    /// Whether to serve the page at `/ui/`, if JSON is served.
    pub ui: bool,
    pub sites: Sites,
    /// The host names that unencrypted HTTP requests may contain. `None`: any.
    pub allowed_hosts: Option<Vec<String>>,
}

/// All services of a member, with their metrics.
pub struct Api {
    node: Arc<Node>,
    calls: Arc<CallMetrics>,
    timings: Arc<Timings>,
    send_times: Arc<SendTimes>,
    queues: QueueServices,
    elections: ElectionServices,
    locks: LocksService,
    pub(crate) channels: ChannelsService,
    http_locks: Arc<holdfast_lock::http::Locks>,
    pub(crate) movable: Arc<MovableStreams>,
    options: Options,
    /// The part of `/metrics` on jobs, and the task that writes it.
    job_metrics: tokio::sync::watch::Sender<String>,
    job_reader: tokio::task::JoinSet<()>,
}

impl Api {
    pub fn new(node: Arc<Node>, options: Options) -> Api {
        let calls = Arc::new(CallMetrics::new(node.clock().clone(), options.extensive_metrics));
        let timings = Arc::new(Timings::new(node.clock().clone()));
        let queues = QueueServices::new(node.clone(), options.unlock_rule);
        let movable = Arc::new(MovableStreams::new(node.intake.move_requests.clone()));
        let locks = LocksService::new(queues.clone(), movable.clone());
        let channels = ChannelsService::new(node.clone(), locks.clone());
        let http_locks = Arc::new(holdfast_lock::http::Locks::new(node.clone()));
        Api {
            node,
            calls,
            timings,
            send_times: Arc::default(),
            elections: ElectionServices::new(queues.clone()),
            queues,
            locks,
            channels,
            http_locks,
            movable,
            options,
            job_metrics: Default::default(),
            job_reader: Default::default(),
        }
    }

    /// Adds these jobs to `/metrics`, and those that state a maximum age themselves.
    pub(crate) fn with_jobs(mut self, jobs: metrics::jobs::WatchedJobs) -> Api {
        let text = self.job_metrics.clone();
        self.job_reader.spawn(metrics::jobs::follow(self.node.clone(), jobs, text));
        self
    }

    /// All services of the client port, for a server that supports HTTP/1.1 and HTTP/2.
    pub fn all_services(&self) -> Dispatch {
        let services = Arc::new(ClientServices::new(self));
        let http = self.http(&services);
        Dispatch { services: self.options.sites.restrict_grpc(services), http }
    }

    /// The same services for separate ports: gRPC, and plain HTTP.
    pub fn split_services(&self) -> (Dispatch, Router) {
        let services = Arc::new(ClientServices::new(self));
        let http = self.http(&services);
        let not_found = unread_body::discard(Router::new().fallback(holdfast_grpc::gate::unknown));
        (Dispatch { services: self.options.sites.restrict_grpc(services), http: not_found }, http)
    }

    fn http(&self, services: &Arc<ClientServices>) -> Router {
        let mut http = routes::routes(self.node.clone()).merge(self.metrics());
        if self.options.json {
            let (node, services) = (self.node.clone(), services.clone());
            let gateway = Arc::new(Gateway::new(node, services, self.receive_bytes()));
            http = http.merge(gateway.clone().etcd_routes()).merge(gateway.own_routes());
            http = http.merge(holdfast_lock::http::routes(&self.http_locks));
            if self.options.ui {
                http = http.merge(ui::entrance()).merge(ui::routes());
            }
        }
        let http = http::identity::check(self.node.clone(), http);
        let http = self.options.sites.restrict(http.fallback(holdfast_grpc::gate::unknown));
        let http = unread_body::discard(http);
        match self.options.allowed_hosts.clone() {
            Some(hosts) => hosts::allow(hosts, http),
            None => http,
        }
    }

    /// The services of the metrics ports: metrics and probes.
    pub fn metrics_router(&self) -> Router {
        let http = routes::probes(self.node.clone()).merge(self.metrics());
        unread_body::discard(http.fallback(holdfast_grpc::gate::unknown))
    }

    /// The maximum size of a received message.
    fn receive_bytes(&self) -> usize {
        self.node.limits().max_request_bytes + RECEIVE_HEADROOM_BYTES
    }

    fn gate_state(&self) -> GateState {
        GateState {
            has_leader: self.node.replica.has_leader(),
            leaderless: self.node.replica.watch_leaderless(),
            election_timeout: self.node.limits().election_timeout,
            learner: self.node.members.learner(),
            calls: self.calls.clone(),
            limits: RequestLimits {
                max_message_bytes: self.receive_bytes(),
                max_txn_ops: self.node.limits().max_txn_ops,
            },
        }
    }

    fn metrics(&self) -> Router {
        let (queues, calls) = (self.queues.clone(), self.calls.clone());
        let (timings, send_times) = (self.timings.clone(), self.send_times.clone());
        let (http_locks, jobs) = (self.http_locks.clone(), self.job_metrics.subscribe());
        routes::metrics_route(move || {
            page::page(&queues, &calls, &timings, &send_times)
                + &http_locks.metrics()
                + jobs.borrow().as_str()
        })
    }
}

/// The services of the metrics ports until the member has loaded its data.
pub(crate) fn starting_router() -> Router {
    let http = routes::starting_probes().merge(routes::metrics_route(page::starting_page));
    unread_body::discard(http.fallback(holdfast_grpc::gate::unknown))
}

// A macro, because the generated servers have no common trait for their limits.
macro_rules! client_services {
    ($($field:ident: $server:ident<$service:ty> = $make:expr;)*) => {
        /// The gRPC services on the client port, each with its gate.
        struct ClientServices {
            $($field: Gate<$server<$service>>,)*
            node: Arc<Node>,
            reflection: Gate<Reflection<false>>,
            alpha_reflection: Gate<Reflection<true>>,
        }

        impl ClientServices {
            fn new(api: &Api) -> ClientServices {
                let state = Arc::new(api.gate_state());
                $(
                    let make: fn(&Api) -> $service = $make;
                    let server = $server::new(make(api))
                        .max_decoding_message_size(api.receive_bytes())
                        .accept_compressed(CompressionEncoding::Gzip);
                    let $field = Gate::new(server, state.clone()).with_users_of(&api.node);
                )*
                let reflection = Gate::new(Reflection, state.clone());
                let alpha_reflection = Gate::new(Reflection, state);
                ClientServices { $($field,)* node: api.node.clone(), reflection, alpha_reflection }
            }
        }

        impl Services for ClientServices {
            fn call(
                &self,
                name: &str,
                mut request: Request<Body>,
            ) -> Result<GateFuture, Box<Request<Body>>> {
                if let Some(refusal) = holdfast_grpc::identity::refusal(&self.node, request.headers()) {
                    if !holdfast_grpc::request_head::is_grpc(request.headers()) {
                        // The routes of plain HTTP have their own form of this refusal.
                        return Err(Box::new(request));
                    }
                    return Ok(GateFuture::Refused(Some(refusal.into_http())));
                }
                holdfast_grpc::heartbeat::Heartbeat::offer(&self.node, &mut request);
                match name {
                    $(<$server<$service> as NamedService>::NAME => {
                        Ok(self.$field.clone().call(request))
                    })*
                    Reflection::<false>::NAME => Ok(self.reflection.clone().call(request)),
                    Reflection::<true>::NAME => Ok(self.alpha_reflection.clone().call(request)),
                    _ => Err(Box::new(request)),
                }
            }
        }
    };
}

client_services! {
    kv: KvServer<holdfast_etcd_api::kv::KvService> = |api| holdfast_etcd_api::kv::KvService::new(api.node.clone(), api.timings.clone());
    keys: KeysServer<holdfast_etcd_api::kv::KvService> = |api| holdfast_etcd_api::kv::KvService::new(api.node.clone(), api.timings.clone());
    watch: WatchServer<holdfast_etcd_api::watch::WatchService> = watch_service;
    lock: LockServer<QueueServices> = |api| api.queues.clone();
    election: ElectionServer<ElectionServices> = |api| api.elections.clone();
    locks: LocksServer<LocksService> = |api| api.locks.clone();
    channels: ChannelsServer<ChannelsService> = |api| api.channels.clone();
    changes: ChangesServer<holdfast::changes::ChangesService> =
        |api| holdfast::changes::ChangesService { node: api.node.clone(), elections: api.elections.clone() };
    elections: ElectionsServer<ElectionServices> = |api| api.elections.clone();
    journal: JournalServer<holdfast_lock::inspect::journal::JournalService> =
        |api| holdfast_lock::inspect::journal::JournalService { node: api.node.clone(), searching: Default::default() };
    inspector: InspectorServer<holdfast_lock::inspect::service::InspectorService> =
        |api| holdfast_lock::inspect::service::InspectorService::new(api.node.clone());
    monitor: MonitorServer<holdfast::monitor::MonitorService> =
        |api| holdfast::monitor::MonitorService::new(api.node.clone());
    accounts: AccountsServer<holdfast::accounts::AccountsService> =
        |api| holdfast::accounts::AccountsService { node: api.node.clone() };
    usage: UsageServer<holdfast::usage::UsageService> =
        |api| holdfast::usage::UsageService::new(api.node.clone());
    jobs: JobsServer<holdfast_lock::jobs::service::JobsService> = |api| holdfast_lock::jobs::service::JobsService::new(api.node.clone());
    losses: LossesServer<holdfast_lock::session::losses::LossesService> =
        |api| holdfast_lock::session::losses::LossesService { node: api.node.clone() };
    upgrade: UpgradeServer<holdfast::upgrade::UpgradeService> =
        |api| holdfast::upgrade::UpgradeService { node: api.node.clone() };
    lease: LeaseServer<holdfast_etcd_api::lease::LeaseService> = |api| holdfast_etcd_api::lease::LeaseService { node: api.node.clone() };
    cluster: ClusterServer<holdfast_etcd_api::cluster::ClusterService> =
        |api| holdfast_etcd_api::cluster::ClusterService { node: api.node.clone(), tls: api.options.tls_between_members };
    maintenance: MaintenanceServer<holdfast_etcd_api::maintenance::MaintenanceService> =
        |api| holdfast_etcd_api::maintenance::MaintenanceService::new(api.node.clone(), api.timings.clone());
    auth: AuthServer<holdfast_etcd_api::auth::AuthService> = |api| holdfast_etcd_api::auth::AuthService { node: api.node.clone() };
    health: HealthServer<holdfast_grpc::health::HealthService> = |_| holdfast_grpc::health::HealthService;
}

fn watch_service(api: &Api) -> holdfast_etcd_api::watch::WatchService {
    let node = &api.node;
    let (header_node, auth_node) = (node.clone(), node.clone());
    holdfast_etcd_api::watch::WatchService {
        hub: node.hub().clone(),
        store: node.store(),
        header: Arc::new(move |revision| holdfast_etcd_api::header::at(&header_node, revision)),
        authorize: Arc::new(move |metadata, range| {
            let caller = callers::caller_now(&auth_node, metadata)?;
            Ok(caller.access()?.range(Right::Read, range)?)
        }),
        node: Some(node.clone()),
        stopping: node.replica.stopping(),
        max_request_bytes: node.limits().max_request_bytes,
        packed_events: Arc::default(),
        progress_interval: api.options.progress_interval,
        send_times: api.send_times.clone(),
    }
}
