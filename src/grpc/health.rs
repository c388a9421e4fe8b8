//! The standard gRPC health service, for load balancers and orchestrators.
//!
//! It only reports on the server as a whole (the empty service name), and always reports SERVING. `/health` and
//! `/readyz` report whether the cluster has a leader.

use std::pin::Pin;

use futures::{Stream, StreamExt, stream};
use tonic::{Request, Response, Status};
use tonic_health::pb::health_check_response::ServingStatus;
use tonic_health::pb::health_server::Health;
use tonic_health::pb::{HealthCheckRequest, HealthCheckResponse};

use super::status;

pub struct HealthService;

#[tonic::async_trait]
impl Health for HealthService {
    async fn check(
        &self,
        request: Request<HealthCheckRequest>,
    ) -> Result<Response<HealthCheckResponse>, Status> {
        match state_of(&request.get_ref().service) {
            ServingStatus::ServiceUnknown => Err(status::unknown_health_service()),
            state => Ok(Response::new(HealthCheckResponse { status: state.into() })),
        }
    }

    type WatchStream = Pin<Box<dyn Stream<Item = Result<HealthCheckResponse, Status>> + Send>>;

    /// Sends the status once and keeps the stream open, because the status never changes. By the health
    /// protocol an unknown service is not an error here, because it could be registered later.
    async fn watch(
        &self,
        request: Request<HealthCheckRequest>,
    ) -> Result<Response<Self::WatchStream>, Status> {
        let state = state_of(&request.get_ref().service);
        let first = stream::iter([Ok(HealthCheckResponse { status: state.into() })]);
        Ok(Response::new(first.chain(stream::pending()).boxed()))
    }
}

fn state_of(service: &str) -> ServingStatus {
    if service.is_empty() { ServingStatus::Serving } else { ServingStatus::ServiceUnknown }
}

#[cfg(test)]
mod tests {
    use tonic::Code;

    use super::*;

    fn request_for(service: &str) -> Request<HealthCheckRequest> {
        Request::new(HealthCheckRequest { service: service.to_owned() })
    }

    #[tokio::test]
    async fn only_the_server_as_a_whole_is_known() {
        let answer = HealthService.check(request_for("")).await.unwrap().into_inner();
        assert_eq!(answer.status(), ServingStatus::Serving);
        let refused = HealthService.check(request_for("etcdserverpb.KV")).await.unwrap_err();
        assert_eq!((refused.code(), refused.message()), (Code::NotFound, "unknown service"));
    }

    #[tokio::test]
    async fn a_watch_reports_the_state_immediately() {
        let mut watch = HealthService.watch(request_for("")).await.unwrap().into_inner();
        let first = watch.next().await.unwrap().unwrap();
        assert_eq!(first.status(), ServingStatus::Serving);
    }
}
