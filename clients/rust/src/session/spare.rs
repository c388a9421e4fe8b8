//! The spare connection, which a member with many sessions asks for. It saves the next stream its handshake.

use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use http::Uri;
use tokio::time::timeout;
use tonic::Status;

use super::Session;
use crate::link::Connection;
use crate::route::Purpose;

/// A member repeats its request every minute, for as long as the cluster has room.
const LIFETIME: Duration = Duration::from_secs(150);

impl Session {
    /// Checks or opens the spare at each request. Never returns.
    pub(super) async fn keep_spare(self: &Arc<Self>) {
        loop {
            let spare = match timeout(LIFETIME, self.wants_spare.notified()).await {
                Ok(()) => Box::pin(self.connect_to_next()).await,
                Err(_) => None,
            };
            self.core().lines.spare = spare;
        }
    }

    /// A failure needs no report: the session then connects when it has to, and the next request tries again.
    async fn connect_to_next(self: &Arc<Self>) -> Option<Arc<Connection>> {
        let present = self.core().lines.present.clone()?;
        let urls = self.urls();
        let url = &urls[(self.core().machine.endpoint() + 1) % urls.len()];
        let except = (present.url == *url).then_some(present.address);
        drop(present);
        timeout(self.attempt_time(), self.spare_or_new(url, except)).await.ok()?.ok()
    }

    /// A connection on which a member of the client's cluster has just answered, at any address `except` this one.
    pub(super) async fn spare_or_new(
        self: &Arc<Self>,
        url: &Uri,
        except: Option<SocketAddr>,
    ) -> Result<Arc<Connection>, Status> {
        let spare = self.core().lines.spare.take_if(|it| it.url == *url);
        if let Some(spare) = spare.filter(|it| Some(it.address) != except) {
            // Its member may hang, and a slow stream must not be given up for that one.
            self.route.dialer.addresses.avoid(spare.address);
            let answer = spare.naming("?").ask_for_cluster().await;
            if answer.is_ok_and(|name| name == spare.cluster) && self.route.is_home(&spare) {
                return Ok(spare);
            }
        }
        self.connect(url, Purpose::Session { except }).await
    }
}
