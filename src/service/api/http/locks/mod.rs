//! `/v1/locks`: acquire, renew and release over plain HTTP, as `proto/locks.openapi.json` describes them.
//!
//! Scripts often check only the status. So acquire and renew answer 200 only while the caller holds the lock.

mod fields;
mod login;
mod meters;
mod problem;

use std::sync::Arc;
use std::time::Duration;

use axum::Router;
use axum::extract::Request;
use axum::response::{IntoResponse, Response};
use axum::routing::{any, get};
use http::header::CONTENT_TYPE;
use http::{Method, StatusCode};
use serde_json::{Value, json};
use sha2::{Digest, Sha256};
use tokio::time::{Instant, timeout};
use tonic::metadata::MetadataMap;

use self::fields::{Fields, Handle};
use self::meters::Meters;
pub(super) use self::problem::Problem;
use super::origin::is_json;
use crate::api::grpc::callers;
use crate::api::grpc::connection::Connection;
use crate::api::grpc::status::LockRefusal;
use crate::api::holdfast::convert::ResponseBuilder;
use holdfast_member::concurrency::locks::NotGranted;
use holdfast_member::concurrency::polled::{self, Grant, Login, Polled};
use holdfast_member::concurrency::returning;
use holdfast_member::node::{Failure, Node};
use holdfast_replication::budget::{CallKind, Exhausted};
use holdfast_state::machine::{Right, SESSIONS_SINCE};
use holdfast_state::metrics::Page;

const DESCRIPTION: &str = include_str!("../../../../../proto/locks.openapi.json");
const MAX_BODY_BYTES: usize = 16 << 10;
const BODY_TIMEOUT: Duration = Duration::from_secs(10);
/// The part of a lease's time that a caller may rely on. The rest covers the drift of clocks.
const TRUSTED: f64 = 0.95;

#[derive(Clone, Copy, PartialEq)]
enum Verb {
    Acquire,
    Renew,
    Release,
}

pub struct Locks {
    node: Arc<Node>,
    meters: Meters,
}

pub fn routes(locks: &Arc<Locks>) -> Router {
    let route = |verb| {
        let locks = locks.clone();
        any(async move |request| locks.serve_and_count(verb, request).await)
    };
    Router::new()
        .route("/v1/locks/acquire", route(Verb::Acquire))
        .route("/v1/locks/renew", route(Verb::Renew))
        .route("/v1/locks/release", route(Verb::Release))
        .route("/v1/openapi.json", get(([(CONTENT_TYPE, "application/json")], DESCRIPTION)))
}

impl Locks {
    pub fn new(node: Arc<Node>) -> Locks {
        Locks { node, meters: Meters::new() }
    }

    /// Its part of `/metrics`.
    pub fn metrics(&self) -> String {
        let mut page = Page::default();
        self.meters.write(&mut page);
        let help = "Requests to /v1/locks that wait on this member, and places that it keeps between polls.";
        page.gauge("holdfast_http_lock_waiters", help, self.node.client_budget().polls());
        page.into_text()
    }

    async fn serve_and_count(&self, verb: Verb, request: Request) -> Result<Response, Problem> {
        let counted = self.meters.begin(verb);
        let answer = self.serve(verb, request).await;
        counted.end(match &answer {
            Ok(response) if response.status() == StatusCode::CONFLICT => "busy",
            Ok(_) => "ok",
            Err(problem) => problem.error,
        });
        answer
    }

    async fn serve(&self, verb: Verb, mut request: Request) -> Result<Response, Problem> {
        let arrived_at = Instant::now();
        let connection = Connection::from_extensions(request.extensions());
        self.admit(verb, &request, &connection).await?;
        callers::set_certificate_user(&mut request);
        let (head, body) = request.into_parts();
        let Ok(Ok(body)) = timeout(BODY_TIMEOUT, axum::body::to_bytes(body, MAX_BODY_BYTES)).await
        else {
            let text = format!("the body is incomplete, or has more than {MAX_BODY_BYTES} bytes");
            return Err(Problem::bad_request(text));
        };
        let fields = Fields::parse(&body)?;
        let headers = MetadataMap::from_headers(head.headers);
        if verb == Verb::Acquire {
            let login = login::authenticate(&self.node, &headers, connection.peer, None).await?;
            return self.acquire(fields, login, &connection, arrived_at).await;
        }
        let Handle { secret, token } = fields.into_handle()?;
        let (lease, _) = polled::ids(secret);
        let login = login::authenticate(&self.node, &headers, connection.peer, Some(lease)).await?;
        let session = Polled::new(self.node.clone(), login, secret);
        let answer = match verb {
            Verb::Renew => session.renew(token).await?.map(|it| granted(secret, &it, arrived_at)),
            _ => session.release(token).await?.then(|| respond(StatusCode::OK, &json!({}))),
        };
        answer.ok_or_else(|| {
            let text = "the lock has expired, was released, or was taken away: stop its work";
            Problem::new(StatusCode::GONE, "lost", text)
        })
    }

    // Not `async fn`, because a reference to a request is not `Send`.
    fn admit(
        &self,
        verb: Verb,
        request: &Request,
        connection: &Connection,
    ) -> impl Future<Output = Result<(), Problem>> + Send + use<'_> {
        let wrong = if request.method() != Method::POST {
            Some(StatusCode::METHOD_NOT_ALLOWED)
        } else {
            (!is_json(request.headers())).then_some(StatusCode::UNSUPPORTED_MEDIA_TYPE)
        };
        let is_lasting = verb == Verb::Acquire;
        let kind = CallKind {
            is_lasting,
            is_never_refused: !is_lasting,
            uses_locks: true,
            ..CallKind::default()
        };
        let has_room = connection.memory.admit(kind).is_ok();
        async move {
            if let Some(status) = wrong {
                let text = "send a POST with Content-Type: application/json";
                Err(Problem::new(status, "bad_request", text))
            } else if !has_room {
                Err(Failure::TooManyRequests.into())
            } else if *self.node.learner().borrow() {
                Err(Problem::unavailable("this member is a learner"))
            } else if *self.node.watch_leaderless().borrow() {
                Err(Failure::NoLeader.into())
            } else if !self.node.supports_soon(SESSIONS_SINCE).await {
                Err(tonic::Status::from(LockRefusal::NoSessions).into())
            } else {
                Ok(())
            }
        }
    }

    async fn acquire(
        &self,
        fields: Fields,
        login: Login,
        connection: &Connection,
        arrived_at: Instant,
    ) -> Result<Response, Problem> {
        let (wish, request_id) = fields.into_wish(connection.peer_address())?;
        let want = &wish.want;
        login.caller.access()?.queue(Right::Read, &want.name).map_err(Failure::from)?;
        let secret = match request_id {
            // With other terms, it is another request.
            Some(id) => {
                let terms = json!([
                    login.caller.user(),
                    id,
                    wish.owner,
                    want.name,
                    want.weight,
                    want.limit,
                    wish.ttl_seconds
                ]);
                u128::from_be_bytes(
                    Sha256::digest(terms.to_string())[..16].try_into().expect("16 bytes"),
                )
            }
            None => u128::from(self.node.new_claim()) << 64 | u128::from(self.node.new_claim()),
        };
        let permit = self.node.client_budget().begin_poll(login.caller.payer());
        let session = Polled::new(self.node.clone(), login, secret);
        // A repeated request ends the attempt before it, so repetitions do not accumulate.
        let check_share = || connection.memory.check_share().and_then(|()| permit.check_share());
        returning::admit(&self.node, || session.exists(), check_share).await.map_err(overloaded)?;
        Ok(match session.acquire(wish, permit).await? {
            Ok(grant) => granted(secret, &grant, arrived_at),
            Err(queue) => self.busy(&queue),
        })
    }

    fn busy(&self, queue: &NotGranted) -> Response {
        let holder = queue.holder.as_ref().map(|holder| {
            let place = ResponseBuilder { node: &self.node }.place(holder, 0, queue.now);
            json!({"owner": place.owner, "token": place.token, "held_seconds": place.held_ms / 1000})
        });
        let message = "the lock was not granted in time";
        let body =
            json!({"error": "busy", "message": message, "holder": holder, "ahead": queue.ahead});
        respond(StatusCode::CONFLICT, &body)
    }
}

fn overloaded(reason: Exhausted) -> Problem {
    let status = tonic::Status::from(reason);
    let text = status.message().trim_start_matches("holdfast: ");
    Problem::new(StatusCode::TOO_MANY_REQUESTS, "overloaded", text)
}

fn granted(secret: u128, grant: &Grant, arrived_at: Instant) -> Response {
    let lasts = (grant.renewed_at - arrived_at).as_secs_f64() + grant.ttl_seconds as f64;
    // The margin is a part of the TTL alone, or a long wait would use up the whole lease.
    let valid_seconds = lasts - (1.0 - TRUSTED) * grant.ttl_seconds as f64;
    let body = json!({
        "handle": Handle { secret, token: grant.token }.to_string(),
        "token": grant.token,
        "slot": grant.place.slot,
        "floor": grant.place.floor,
        "ttl_seconds": grant.ttl_seconds,
        "valid_seconds": (valid_seconds * 1e3).floor() / 1e3,
        "asked": grant.asked.as_ref().map(|it| json!({"by": it.by, "reason": it.reason})),
    });
    respond(StatusCode::OK, &body)
}

fn respond(status: StatusCode, body: &Value) -> Response {
    let text = holdfast_state::types::text::json(body) + "\n";
    (status, [(CONTENT_TYPE, "application/json")], text).into_response()
}
