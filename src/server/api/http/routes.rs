//! Plain HTTP endpoints: version, health probes and metrics.

use std::fmt::Write;
use std::sync::Arc;

use axum::Router;
use axum::extract::{Path, RawQuery, State};
use axum::handler::Handler;
use axum::response::{IntoResponse, Response};
use axum::routing::{MethodRouter, any, get};
use bytes::Bytes;
use http::{StatusCode, header};
use serde_json::json;
use tonic::Status;
use url::form_urlencoded;

use holdfast_base::metrics;
use holdfast_base::types::KeyRange;
use holdfast_mvcc::Range;
use holdfast_node::Node;
use holdfast_state_machine::AlarmKind;

use holdfast_etcd_api::version::ETCD_VERSION;
use holdfast_state_machine::Rejection;

/// The key that etcd's probes read. It need not exist.
const PROBED_KEY: &[u8] = b"health";

/// Routes for GET requests of `/version` and the probes.
pub fn routes(node: Arc<Node>) -> Router {
    Router::new().route("/version", only_get(version)).with_state(node.clone()).merge(probes(node))
}

/// Routes for GET requests of `/health`, `/livez` and `/readyz`. `/livez/NAME` and `/readyz/NAME` run a single
/// check.
pub fn probes(node: Arc<Node>) -> Router {
    Router::new()
        .route("/health", only_get(health))
        .route("/livez", only_get(|node, query| probe(&LIVE, node, query)))
        .route("/livez/{check}", only_get(|node, name, query| probe_one(&LIVE, node, name, query)))
        .route("/readyz", only_get(|node, query| probe(&READY, node, query)))
        .route(
            "/readyz/{check}",
            only_get(|node, name, query| probe_one(&READY, node, name, query)),
        )
        .with_state(node)
}

/// The same routes for a member that has not loaded its data yet. It is live, because a restart would only begin
/// the loading again, and neither ready nor healthy.
pub(crate) fn starting_probes() -> Router {
    let live = only_get(async || "ok\n");
    let unavailable = |text| only_get(async move || (StatusCode::SERVICE_UNAVAILABLE, text));
    let unready = unavailable("[-]start failed: the member is starting\n\n");
    Router::new()
        .route("/health", unavailable("{\"health\":\"false\",\"reason\":\"STARTING\"}\n"))
        .route("/livez", live.clone())
        .route("/livez/{check}", live)
        .route("/readyz", unready.clone())
        .route("/readyz/{check}", unready)
}

/// The route `/metrics`. As in etcd, any method is accepted.
pub fn metrics_route(page: impl Fn() -> String + Clone + Send + Sync + 'static) -> Router {
    let content_type = [(header::CONTENT_TYPE, metrics::CONTENT_TYPE)];
    Router::new().route("/metrics", any(async move || (content_type, page())))
}

/// Answers GET with `handler` and rejects all other methods, including HEAD.
fn only_get<H, T, S>(handler: H) -> MethodRouter<S>
where
    H: Handler<T, S>,
    S: Clone + Send + Sync + 'static,
    T: 'static,
{
    async fn refuse() -> Response {
        (StatusCode::METHOD_NOT_ALLOWED, [(header::ALLOW, "GET")], "Method Not Allowed\n")
            .into_response()
    }
    get(handler).head(refuse).fallback(refuse)
}

async fn version() -> Response {
    // Formatted by hand to keep the order of etcd's fields.
    let body = format!(
        "{{\"etcdserver\":\"{ETCD_VERSION}\",\"etcdcluster\":\"{ETCD_VERSION}\",\
         \"storage\":\"{ETCD_VERSION}\"}}"
    );
    ([(header::CONTENT_TYPE, "application/json")], body).into_response()
}

/// The older health check of etcd. With `serializable=true` it only checks that this member can read its own
/// state. `exclude=ALARM` ignores an alarm.
async fn health(State(node): State<Arc<Node>>, RawQuery(query): RawQuery) -> Response {
    let serializable = parameters(query.as_deref(), "serializable");
    let serializable = serializable.first().is_some_and(|it| it == "true");
    let excluded = parameters(query.as_deref(), "exclude");
    let alarm = active_alarm(&node, |name| !excluded.iter().any(|excluded| excluded == name));
    let reason = if let Some(alarm) = alarm {
        format!("ALARM {alarm}")
    } else if !serializable && node.replica.leader().is_none() {
        "RAFT NO LEADER".to_owned()
    } else {
        match read(&node, serializable).await {
            Ok(()) => String::new(),
            Err(status) => format!("RANGE ERROR:{}", status.message()),
        }
    };
    let healthy = reason.is_empty();
    let meters = node.replica.meters();
    let count = if healthy { &meters.health_successes } else { &meters.health_failures };
    count.increment();
    let body = json!({ "health": healthy.to_string(), "reason": reason }).to_string();
    if healthy {
        body.into_response()
    } else {
        (StatusCode::SERVICE_UNAVAILABLE, body + "\n").into_response()
    }
}

/// One check of a probe.
#[derive(Debug, Clone, Copy)]
enum Check {
    DataCorruption,
    SerializableRead,
    LinearizableRead,
    NonLearner,
}

/// If one of these fails, the member should be restarted.
const LIVE: [Check; 1] = [Check::SerializableRead];

/// If one of these fails, the member should receive no traffic.
const READY: [Check; 4] =
    [Check::DataCorruption, Check::SerializableRead, Check::LinearizableRead, Check::NonLearner];

impl Check {
    fn name(self) -> &'static str {
        match self {
            Check::DataCorruption => "data_corruption",
            Check::SerializableRead => "serializable_read",
            Check::LinearizableRead => "linearizable_read",
            Check::NonLearner => "non_learner",
        }
    }

    /// Returns the reason if the check fails.
    async fn run(self, node: &Node) -> Result<(), String> {
        let read = async |serializable| {
            read(node, serializable).await.map_err(|status| status.message().to_owned())
        };
        match self {
            Check::DataCorruption => {
                let corrupt = AlarmKind::Corrupt.name();
                match active_alarm(node, |name| name == corrupt) {
                    Some(alarm) => Err(format!("alarm activated: {alarm}")),
                    None => Ok(()),
                }
            }
            Check::SerializableRead => read(true).await,
            Check::LinearizableRead => read(false).await,
            Check::NonLearner if node.status().is_learner => {
                Err("not supported for learner".to_owned())
            }
            Check::NonLearner => Ok(()),
        }
    }
}

/// The name of a raised alarm that `is_relevant` accepts. Ignores divergence alarms, which concern another member
/// and block no requests on this one.
fn active_alarm(node: &Node, is_relevant: impl Fn(&str) -> bool) -> Option<&'static str> {
    let alarms = node.alarms().into_iter().filter(|alarm| alarm.kind != AlarmKind::Diverged);
    let mut names = alarms.map(|alarm| alarm.kind.name());
    names.find(|name| is_relevant(name))
}

async fn probe(
    checks: &'static [Check],
    State(node): State<Arc<Node>>,
    RawQuery(query): RawQuery,
) -> Response {
    let excluded = parameters(query.as_deref(), "exclude");
    let checks: Vec<Check> = checks
        .iter()
        .copied()
        .filter(|check| !excluded.iter().any(|name| name == check.name()))
        .collect();
    run(&checks, &node, is_verbose(query.as_deref())).await
}

async fn probe_one(
    checks: &'static [Check],
    State(node): State<Arc<Node>>,
    Path(name): Path<String>,
    RawQuery(query): RawQuery,
) -> Response {
    match checks.iter().find(|check| check.name() == name) {
        Some(check) => run(&[*check], &node, is_verbose(query.as_deref())).await,
        None => (StatusCode::NOT_FOUND, "404 page not found\n").into_response(),
    }
}

/// Answers "ok" if all `checks` succeed. Lists each check if one fails, or if `verbose` is set.
async fn run(checks: &[Check], node: &Node, verbose: bool) -> Response {
    let mut passed = true;
    let mut lines = String::new();
    for check in checks {
        let name = check.name();
        let written = match check.run(node).await {
            Ok(()) => writeln!(lines, "[+]{name} ok"),
            Err(reason) => {
                passed = false;
                writeln!(lines, "[-]{name} failed: {reason}")
            }
        };
        written.expect("writing to a string does not fail");
    }
    match (passed, verbose) {
        (true, false) => "ok\n".into_response(),
        (true, true) => (lines + "ok\n").into_response(),
        (false, _) => (StatusCode::SERVICE_UNAVAILABLE, lines + "\n").into_response(),
    }
}

/// Reads one key like a client.
async fn read(node: &Node, serializable: bool) -> Result<(), Status> {
    if !serializable {
        node.reader.read_barrier().await?;
    }
    node.replica
        .view()
        .range(&Range::all(KeyRange::One(Bytes::from_static(PROBED_KEY))))
        .map_err(Rejection::from)?;
    Ok(())
}

fn is_verbose(query: Option<&str>) -> bool {
    !parameters(query, "verbose").is_empty()
}

/// The values of all parameters `name` in a query. A parameter without a value counts as empty.
fn parameters(query: Option<&str>, name: &str) -> Vec<String> {
    form_urlencoded::parse(query.unwrap_or_default().as_bytes())
        .filter(|(key, _)| key == name)
        .map(|(_, value)| value.into_owned())
        .collect()
}

#[cfg(test)]
mod tests {
    use super::parameters;

    #[test]
    fn a_query_parameter_may_be_repeated_or_have_no_value() {
        assert_eq!(parameters(Some("verbose"), "verbose"), [""]);
        assert_eq!(parameters(Some("a=1&serializable=true"), "serializable"), ["true"]);
        assert_eq!(parameters(Some("exclude=a&b&exclude=c"), "exclude"), ["a", "c"]);
        assert!(parameters(Some("a=1"), "verbose").is_empty());
        assert!(parameters(None, "verbose").is_empty());
    }
}
