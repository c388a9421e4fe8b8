//! `/v1/locks`: acquire, renew, release and cancel over plain HTTP, as `proto/locks.openapi.json` describes them.
//!
//! Scripts often check only the status. So acquire, and renew with one handle, answer 200 only while the caller holds
//! the lock. With `once`, acquire answers 200 only if the caller must also work.

mod answers;
mod body;
mod fields;
mod handle;
mod login;
mod meters;
pub mod polled;
mod problem;
mod returning;

use std::sync::Arc;

use axum::Router;
use axum::extract::Request;
use axum::response::Response;
use axum::routing::{any, get};
use http::header::CONTENT_TYPE;
use http::{Method, StatusCode};
use serde_json::{Value, json};
use tokio::time::Instant;
use tonic::metadata::MetadataMap;

use self::fields::{Ending, Fields, Renewing};
use self::handle::Handle;
use self::login::Identity;
use self::meters::Meters;
use self::polled::{Acquired, Hold, Login, Pacing, Polled};
pub use self::problem::Problem;
use crate::jobs::record::Recorded;
use holdfast_base::metrics::Page;
use holdfast_base::types::LeaseId;
use holdfast_fairness::budget::CallKind;
use holdfast_grpc::callers;
use holdfast_grpc::connection::Connection;
use holdfast_grpc::request_head::is_json;
use holdfast_node::Node;
use holdfast_raft::replica::Failure;
use holdfast_state_machine::Right;

const DESCRIPTION: &str = include_str!("../../../proto/locks.openapi.json");

#[derive(Clone, Copy, PartialEq)]
enum Verb {
    Acquire,
    Renew,
    Release,
    Cancel,
}

pub struct Locks {
    node: Arc<Node>,
    meters: Meters,
}

/// What a request has besides its fields.
struct Call {
    headers: MetadataMap,
    connection: Connection,
    arrived_at: Instant,
}

/// The handle that `user` receives if the acquisition with this `body` is granted in the queue entry with `lease` and
/// `token`. `None` if that entry belongs to another request.
pub fn handle_of(user: Option<&str>, body: &Value, lease: LeaseId, token: i64) -> Option<String> {
    let fields = Fields::parse(body.to_string().as_bytes()).ok()?;
    let (wish, request_id) = fields.into_wish(String::new()).ok()?;
    let handle = Handle { secret: handle::secret_of(user, &request_id?, &wish), token, run: None };
    (handle.lease() == lease).then(|| handle.to_string())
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
        .route("/v1/locks/cancel", route(Verb::Cancel))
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
        let help = "Requests to /v1/locks that wait on this member, and queue entries that it keeps between polls.";
        page.gauge(
            "holdfast_http_lock_waiters",
            help,
            self.node.memory_guard.client_budget().polls(),
        );
        page.into_text()
    }

    async fn serve_and_count(&self, verb: Verb, request: Request) -> Result<Response, Problem> {
        let counted = self.meters.begin(verb);
        let answer = self.serve(verb, request).await;
        counted.end(answer.as_ref().map_or_else(|problem| problem.error, |_| "ok"));
        Ok(answers::respond(StatusCode::OK, &answer?))
    }

    async fn serve(&self, verb: Verb, mut request: Request) -> Result<Value, Problem> {
        let arrived_at = Instant::now();
        let connection = Connection::from_extensions(request.extensions());
        self.admit(verb, &request, &connection).await?;
        callers::set_certificate_user(&mut request);
        callers::note_old_token(&self.node, &request);
        let (head, body) = request.into_parts();
        let max_bytes = if verb == Verb::Renew { body::MAX_RENEWAL_BYTES } else { body::MAX_BYTES };
        let fields = Fields::parse(&body::read(body, max_bytes, &connection.memory).await?)?;
        let call =
            Call { headers: MetadataMap::from_headers(head.headers), connection, arrived_at };
        match verb {
            Verb::Acquire => self.acquire(fields, &call).await,
            Verb::Renew => self.renew(fields, &call).await,
            Verb::Release => self.release(fields, &call).await,
            Verb::Cancel => self.cancel(fields, &call).await,
        }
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
            } else if *self.node.members.learner().borrow() {
                Err(Problem::unavailable("this member is a learner"))
            } else if *self.node.replica.watch_leaderless().borrow() {
                Err(Failure::NoLeader.into())
            } else {
                Ok(())
            }
        }
    }

    async fn acquire(&self, fields: Fields, call: &Call) -> Result<Value, Problem> {
        let login =
            login::authenticate(&self.node, &call.headers, call.connection.peer, None).await?;
        let (wish, request_id) = fields.into_wish(call.connection.peer_address())?;
        let (name, is_once) = (wish.want.name.clone(), wish.once.is_some());
        let refusal = |failure: Failure| Problem::from(failure).for_lock(&name, is_once);
        let access = login.caller.access()?;
        access.queue(Right::Read, &wish.want.name).map_err(|it| refusal(it.into()))?;
        let secret = match request_id {
            Some(id) => handle::secret_of(login.caller.user(), &id, &wish),
            None => u128::from(self.node.new_claim()) << 64 | u128::from(self.node.new_claim()),
        };
        let permit = self.node.memory_guard.client_budget().begin_poll(login.caller.payer());
        let session = Polled::new(self.node.clone(), login, secret);
        // A repeated request ends the attempt before it, so repetitions do not accumulate.
        let memory = &call.connection.memory;
        let check_share = || {
            // A try keeps nothing open, so watchers and waiters of its user must not shut it out.
            if (wish.wait + wish.keep).is_zero() {
                memory.check_share_of_descriptors()?;
            } else {
                memory.check_share()?;
            }
            permit.check_share()
        };
        returning::admit(&self.node, || session.exists(), check_share).await?;
        let is_candidate = wish.is_candidate;
        match session.acquire(wish, permit).await.map_err(refusal)? {
            Acquired::Granted(grant) => {
                let handle = Handle { secret, token: grant.token, run: None };
                Ok(answers::granted(&handle, &grant, call.arrived_at))
            }
            Acquired::Started(grant, start) => {
                Ok(answers::started(secret, &grant, *start, call.arrived_at))
            }
            Acquired::Removed(reason) => Err(Problem::removed(reason)),
            Acquired::Settled(verdict) => Err(answers::settled(verdict)),
            Acquired::Busy(queue, asked) if is_candidate => {
                Err(answers::busy(&self.node, &queue).with("asked", answers::asked(asked.as_ref())))
            }
            Acquired::Busy(queue, _) => Err(answers::busy(&self.node, &queue)),
        }
    }

    async fn cancel(&self, mut fields: Fields, call: &Call) -> Result<Value, Problem> {
        let login =
            login::authenticate(&self.node, &call.headers, call.connection.peer, None).await?;
        let is_unused = fields.take_unused()?;
        let (wish, request_id) = fields.into_wish(String::new())?;
        let id = request_id.ok_or_else(|| Problem::bad_request("request_id is missing"))?;
        let secret = handle::secret_of(login.caller.user(), &id, &wish);
        let unused = wish.once.as_ref().filter(|_| is_unused);
        let cancelled = Polled::new(self.node.clone(), login, secret).cancel(unused).await;
        cancelled.map_err(|it| Problem::from(it).for_lock(&wish.want.name, wish.once.is_some()))?;
        Ok(json!({}))
    }

    async fn renew(&self, fields: Fields, call: &Call) -> Result<Value, Problem> {
        let renewing = fields.into_renewing()?;
        // One for the login and for all places.
        self.node.reader.read_barrier().await?;
        match renewing {
            Renewing::One(handle) => {
                let mut answers = self.renew_all(&[handle], call, Pacing::AtOnce).await?;
                answers.pop().expect("each handle has an answer")
            }
            Renewing::Many(handles) => {
                let answers = self.renew_all(&handles, call, Pacing::Routine).await?;
                let holds = answers.into_iter().zip(&handles).map(|(answer, handle)| {
                    answer.unwrap_or_else(|it| it.with("handle", handle.to_string()).into_json())
                });
                Ok(Value::from_iter([("holds", Value::from_iter(holds))]))
            }
        }
    }

    /// The answer for each of `handles`, in their order. This member must be up to date.
    async fn renew_all(
        &self,
        handles: &[Handle],
        call: &Call,
        pacing: Pacing,
    ) -> Result<Vec<Result<Value, Problem>>, Problem> {
        let leases = Vec::from_iter(handles.iter().map(Handle::lease));
        let identity =
            Identity::find(&self.node, &call.headers, call.connection.peer, &leases).await?;
        let mut holds = Vec::with_capacity(handles.len());
        let mut refusals = Vec::with_capacity(handles.len());
        for (handle, login) in handles.iter().zip(identity.logins(&self.node, &leases)?) {
            refusals.push(login.map(|login| holds.push(self.hold(handle, login))).err());
        }
        let mut renewals = polled::renew(&self.node, &holds, pacing).await?.into_iter();
        let answers = handles.iter().zip(refusals).map(|(handle, refusal)| {
            refusal.map_or(Ok(()), Err)?;
            let grant = renewals.next().expect("each hold has an answer")?;
            Ok(answers::granted(handle, &grant.ok_or_else(Problem::lost)?, call.arrived_at))
        });
        Ok(answers.collect())
    }

    async fn release(&self, fields: Fields, call: &Call) -> Result<Value, Problem> {
        let (handle, ending) = fields.into_release()?;
        let lease = Some(handle.lease());
        let login =
            login::authenticate(&self.node, &call.headers, call.connection.peer, lease).await?;
        let hold = self.hold(&handle, login);
        let has_lasted = match ending {
            Ending::Unspecified => hold.release().await?,
            Ending::Unused(run) => hold.release_unused(&run).await?,
            Ending::Lost(cause) => hold.release_lost(cause).await?,
            Ending::Result { run, failure, keeps_lock } => {
                let recorded = hold.finish(&run, failure, keeps_lock).await;
                match recorded.map_err(|it| Problem::from(it).for_job(&run.plan.name))? {
                    Recorded::Yes => true,
                    Recorded::Lost => false,
                    Recorded::Otherwise => {
                        let text = "this attempt has already recorded another result";
                        return Err(Problem::bad_request(text));
                    }
                }
            }
        };
        has_lasted.then(|| json!({})).ok_or_else(Problem::lost)
    }

    fn hold(&self, handle: &Handle, login: Login) -> Hold {
        let session = Polled::new(self.node.clone(), login, handle.secret);
        Hold { session, token: handle.token, run: handle.run.clone() }
    }
}
