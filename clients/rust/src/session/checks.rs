//! Runs the checks that the machine orders, and moves the session after one of the calls.

use std::convert::Infallible;
use std::sync::Arc;

use futures::FutureExt;
use http::Uri;
use tokio::sync::{Notify, watch};

use super::Session;
use crate::link::Connection;
use crate::machine::Event;
use crate::route::silent;
use crate::stall::Prober;

/// What the checks of one attempt need.
#[derive(Default)]
pub(super) struct Checked {
    pub is_ordered: Notify,
    /// `None` until the attempt is connected.
    pub connection: watch::Sender<Option<Arc<Connection>>>,
}

impl Session {
    /// Its connections belong to the runtime that runs the check.
    pub fn prober(self: &Arc<Self>) -> Prober {
        let session = self.clone();
        let open = move |url, address| {
            let session = session.clone();
            async move {
                session.route.home().ok_or_else(silent)?;
                let dialer = session.route.dialer.clone();
                let connection = Connection::open(dialer, url, address, None).await?;
                session.admit(&connection, &connection.cluster)?;
                Ok(Arc::new(connection))
            }
            .boxed()
        };
        Prober { dialer: self.route.dialer.clone(), urls: self.urls(), open: Box::new(open) }
    }

    /// The index of an endpoint, unless the application has removed it.
    pub fn endpoint_of(&self, url: &Uri) -> Option<usize> {
        self.urls().iter().position(|it| it == url)
    }

    /// Runs beside the attempt `id`, which is at this `endpoint`.
    pub(super) async fn run_checks(
        self: &Arc<Self>,
        id: u64,
        endpoint: usize,
        checked: &Checked,
    ) -> Infallible {
        loop {
            checked.is_ordered.notified().await;
            let winner = Box::pin(self.check_attempt(endpoint, checked)).await;
            let endpoint = winner.as_ref().and_then(|it| self.endpoint_of(&it.url));
            if let Some(winner) = winner {
                self.route.offer(winner);
            }
            self.step_search(&mut self.core(), Event::Checked(id, endpoint));
        }
    }

    async fn check_attempt(
        self: &Arc<Self>,
        endpoint: usize,
        checked: &Checked,
    ) -> Option<Arc<Connection>> {
        let (prober, mut connection) = (self.prober(), checked.connection.subscribe());
        let own = connection.borrow_and_update().clone();
        if let Some(own) = own {
            return prober.check(&own).await;
        }
        tokio::select! {
            biased;
            _ = connection.changed() => None,
            winner = prober.outrun_handshake(&prober.urls[endpoint % prober.urls.len()]) => Some(winner),
        }
    }

    /// Starts a search at the endpoint `winner`, if the session is attached at the member of `stalled`.
    pub fn leave_stalled(&self, stalled: &Connection, winner: usize) {
        let mut core = self.core();
        let present = core.lines.present.as_ref().filter(|(_, it)| it.is_beside(stalled));
        // A proxy may have given the session to another member.
        if let Some(&(id, _)) = present.filter(|_| !self.may_be_proxied()) {
            self.step_search(&mut core, Event::Checked(id, Some(winner)));
        }
    }
}
