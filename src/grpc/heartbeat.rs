//! Shows the client of a quiet stream that its member is alive and up to date.
//!
//! The pings of HTTP/2 cannot do that, because a proxy answers them itself. So a client that sends the metadata
//! `holdfast-heartbeat` gets empty messages on the streams that follow keys, locks and elections, and on a session that waits.

use std::pin::Pin;
use std::sync::Arc;
use std::time::Duration;

use futures::StreamExt;
use futures::stream::{self, BoxStream};
use http::HeaderName;
use tokio::time::{Instant, Sleep, sleep};
use tonic::{Request, Status};

use holdfast_node::Node;

static HEARTBEAT: HeaderName = HeaderName::from_static("holdfast-heartbeat");
pub const INTERVAL: Duration = Duration::from_secs(2);
/// A heartbeat may rely on a read barrier of this age, so thousands of streams need only a few in a second.
const MAX_AGE: Duration = Duration::from_millis(250);

type Responses<T> = BoxStream<'static, Result<T, Status>>;
/// A stream keeps one, because postponing it is much cheaper than a new one for each message.
type Timer = Pin<Box<Sleep>>;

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
        self.add_while(responses, INTERVAL, || true)
    }

    /// As [`Heartbeat::add_to`], with another `interval`, and only if `is_wanted` was true after the latest message.
    pub fn add_while<T: Default + Send + 'static>(
        self,
        responses: Responses<T>,
        interval: Duration,
        is_wanted: impl Fn() -> bool + Send + 'static,
    ) -> Responses<T> {
        let Some(node) = self.0 else { return responses };
        let state = (responses, node, Box::pin(sleep(interval)), is_wanted);
        let beating =
            stream::unfold(state, move |(mut responses, node, mut timer, is_wanted)| async move {
                let beats = is_wanted();
                if beats {
                    timer.as_mut().reset(Instant::now() + interval);
                }
                let response = tokio::select! {
                    biased;
                    response = responses.next() => response?,
                    () = next_beat(&node, &mut timer, interval), if beats => Ok(T::default()),
                };
                Some((response, (responses, node, timer, is_wanted)))
            });
        beating.boxed()
    }
}

/// Waits for `timer`, and then until this member is up to date. After a failure it tries again in `interval`.
pub async fn next_beat(node: &Node, timer: &mut Timer, interval: Duration) {
    loop {
        timer.as_mut().await;
        if node.reader.was_up_to_date_within(MAX_AGE)
            || Box::pin(node.reader.read_barrier()).await.is_ok()
        {
            return;
        }
        timer.as_mut().reset(Instant::now() + interval);
    }
}
