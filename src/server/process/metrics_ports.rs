//! The ports of `--listen-metrics-urls`. They answer before the member exists: during discovery, and while its
//! data load.

use std::sync::{Arc, OnceLock};

use axum::Router;
use axum::extract::Request;
use tonic::service::Routes;
use tower::ServiceExt as _;

use super::transport::{Incoming, Transport};
use crate::api::{self, Api};
use crate::config::Config;
use holdfast_fairness::budget::Budget;
use holdfast_raft::dial::Stream;

/// These ports have a budget of their own, so that probes are answered whatever clients do.
const BUDGET_BYTES: usize = 16 << 20;

pub struct MetricsPorts {
    transport: Transport,
    /// The routes of the member, once it exists.
    routes: Arc<OnceLock<Router>>,
}

impl MetricsPorts {
    /// Serves `listeners` in the background, with the answers of a member that is starting.
    pub fn serve<S: Stream + 'static>(
        config: &Config,
        listeners: Vec<Incoming<S>>,
    ) -> MetricsPorts {
        let routes = Arc::new(OnceLock::new());
        let (member, starting) = (routes.clone(), api::starting_router());
        let current = Router::new().fallback(move |request: Request| {
            member.get().unwrap_or(&starting).clone().oneshot(request)
        });
        let mut transport = Transport::for_clients(config, Budget::fixed(BUDGET_BYTES));
        transport.serve(listeners, &Routes::from(config.sites().restrict(current)));
        MetricsPorts { transport, routes }
    }

    /// Lets the member answer from now on, also on open connections.
    pub fn hand_over(self, api: &Api) -> Transport {
        self.routes.get_or_init(|| api.metrics_router());
        self.transport
    }
}
