//! Shows the client of a quiet stream that its member is alive and up to date.
//!
//! The pings of HTTP/2 cannot do that, because a proxy answers them itself. So a client that sends the metadata
//! `holdfast-heartbeat` gets empty messages on the streams that follow keys, locks and elections.

use std::sync::Arc;
use std::time::Duration;

use futures::StreamExt;
use futures::stream::{self, BoxStream};
use http::HeaderName;
use tonic::{Request, Status};

use holdfast_node::Node;

static HEARTBEAT: HeaderName = HeaderName::from_static("holdfast-heartbeat");
const INTERVAL: Duration = Duration::from_secs(2);

type Responses<T> = BoxStream<'static, Result<T, Status>>;

/// Whether a call wants heartbeats, and from which member.
#[derive(Clone, Default)]
pub struct Heartbeat(Option<Arc<Node>>);

impl Heartbeat {
    /// Prepares `request` for [`Heartbeat::of`].
    pub fn offer<B>(node: &Arc<Node>, request: &mut http::Request<B>) {
        if request.headers().contains_key(&HEARTBEAT) {
            request.extensions_mut().insert(Heartbeat(Some(node.clone())));
        }
    }

    pub fn of<T>(request: &Request<T>) -> Heartbeat {
        request.extensions().get().cloned().unwrap_or_default()
    }

    /// Adds an empty message after each quiet [`INTERVAL`], once this member has applied all that is committed.
    pub fn add_to<T: Default + Send + 'static>(self, responses: Responses<T>) -> Responses<T> {
        let Some(node) = self.0 else { return responses };
        let next = |(mut responses, node): (Responses<T>, Arc<Node>)| async move {
            let response = tokio::select! {
                biased;
                response = responses.next() => response?,
                () = next_beat(&node) => Ok(T::default()),
            };
            Some((response, (responses, node)))
        };
        stream::unfold((responses, node), next).boxed()
    }
}

async fn next_beat(node: &Node) {
    loop {
        tokio::time::sleep(INTERVAL).await;
        if Box::pin(node.reader.read_barrier()).await.is_ok() {
            return;
        }
    }
}
