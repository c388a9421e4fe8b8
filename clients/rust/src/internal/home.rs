//! Keeps a command with one cluster: the census that chooses it, the check of each member, and its replacement.

use std::collections::BTreeSet;
use std::time::Duration;

use http::Uri;
use tokio::time::{Instant, sleep};
use tonic::Status;

use super::members::{Members, PROBE_TIMEOUT, is_learner_error, is_retryable, within};
use crate::Client;
use crate::error::CLUSTER;
use crate::link::{Connection, ETCD, is_from_stray};
use crate::route::{Census, Inquiry};

/// How long a silent endpoint delays a census.
const STRAGGLERS: Duration = Duration::from_millis(200);
/// The pause before each search for another cluster. A call that succeeds sooner causes none.
const SEARCH_PAUSE: Duration = Duration::from_secs(1);

/// What the endpoints report about their clusters.
pub struct Clusters {
    /// Each `HOST:PORT` that has answered, with each of its clusters.
    pub named: Vec<(String, String)>,
    /// If not, only a stray member behind a proxy may have answered.
    has_enough: bool,
}

/// A cluster that has replaced the command's own. All that was held there is lost.
pub struct Successor {
    pub name: String,
    /// False while any address still reaches the old cluster.
    pub may_follow: bool,
}

impl Members {
    /// Asks for the clusters as a new client does, within `limit`. Once enough have answered, the rest get `straggling`.
    pub async fn clusters(&self, limit: Duration, straggling: Duration) -> Clusters {
        self.take_census(limit.min(PROBE_TIMEOUT), straggling).await
    }

    async fn take_census(&self, limit: Duration, straggling: Duration) -> Clusters {
        let census = Census::at_start(&self.dialer, &self.urls(), limit, limit, straggling).await;
        let named = census.named().map(|(url, name)| (address(url), without_kind(name).to_owned()));
        Clusters {
            named: Vec::from_iter(BTreeSet::from_iter(named)),
            has_enough: census.has_enough(),
        }
    }

    /// Takes the census ahead of the first call, and switches to a member that has answered. If none has,
    /// [`Members::repeat`] takes it again. The error is retryable if too few have answered.
    pub async fn find_home(&mut self, limit: Duration) -> Result<(), Status> {
        let found = self.clusters(limit, STRAGGLERS).await;
        self.choose_home(&found)?;
        let has_answered = |url: &Uri| found.named.iter().any(|(it, _)| *it == address(url));
        while !found.named.is_empty() && !has_answered(self.url()) {
            self.rotate();
        }
        Ok(())
    }

    /// Stays with the cluster of a census, if that has found any.
    pub fn choose_home(&mut self, found: &Clusters) -> Result<(), Status> {
        if let Some(conflict) = conflict(&found.named) {
            return Err(Status::invalid_argument(conflict));
        }
        let Some((_, name)) = found.named.first() else { return Ok(()) };
        if !found.has_enough {
            return Err(Status::unavailable(
                "most connections get no response; if it is a proxy, pass the members' own addresses",
            ));
        }
        self.stay_with(name);
        Ok(())
    }

    /// Stays with the cluster of a session.
    pub fn share_home(&mut self, client: &Client) {
        if let Some(name) = client.session().ok().and_then(|session| session.route.home()) {
            self.stay_with(without_kind(&name));
        }
    }

    /// Checks the current member before its first call. The census waits until a member answers within `attempt`, so
    /// that it adds nothing to the time after which a command reports endpoints as out of reach.
    pub(super) async fn admit(&mut self, attempt: Duration) -> Result<(), Status> {
        if self.is_admitted || !self.is_one_cluster {
            return Ok(());
        }
        let began = Instant::now();
        let name = within(attempt, cluster_of(self.connection())).await?;
        if self.home().is_none() {
            // On a slow network, the other connections need as long as this one.
            let mut found = self.take_census(PROBE_TIMEOUT + began.elapsed(), STRAGGLERS).await;
            let own = name.clone().map(|name| (address(self.url()), name));
            let uncounted = own.filter(|own| !found.named.contains(own));
            found.named.extend(uncounted);
            self.choose_home(&found)?;
        }
        refuse_stray(self.connection(), name)?;
        self.is_admitted = true;
        Ok(())
    }

    /// Whether the last failure of any member is that it belongs to another cluster.
    pub fn has_met_stray(&self) -> bool {
        self.failures.values().any(is_from_stray)
    }

    /// Waits until another cluster has replaced this one. Run it beside a call that this one must answer.
    pub async fn successor(&self) -> Successor {
        loop {
            sleep(SEARCH_PAUSE).await;
            if let Some(successor) = self.inquire().await {
                return successor;
            }
        }
    }

    /// Looks once for a cluster that has replaced this one.
    pub async fn inquire(&self) -> Option<Successor> {
        let home = self.home()?;
        let mut census = Census::begin(&self.dialer, &self.urls(), PROBE_TIMEOUT);
        while census.advance().await {}
        let names = census.named().map(|(_, name)| name.as_str());
        let (own, others): (BTreeSet<_>, BTreeSet<_>) =
            names.partition(|name| without_kind(name) == home);
        // An inquiry compares names with their kind.
        let old = own.last().copied().unwrap_or(home);
        for new in others {
            let inquiry = Inquiry::new(old.to_owned(), new.to_owned());
            if inquiry.passes(&self.dialer, || self.urls(), PROBE_TIMEOUT).await {
                let name = without_kind(new).to_owned();
                return Some(Successor { name, may_follow: !inquiry.has_reached_old() });
            }
        }
        None
    }
}

/// `None` for a server that answers but cannot tell, such as a learner of etcd. The call itself shows what that serves.
pub(super) async fn cluster_of(connection: &Connection) -> Result<Option<String>, Status> {
    match connection.naming("?").ask_for_cluster().await {
        Ok(name) => Ok(Some(without_kind(&name).to_owned())),
        Err(status) if is_retryable(&status) && !is_learner_error(&status) => Err(status),
        Err(_) => Ok(None),
    }
}

/// Fails as a member of another cluster does. etcd would serve the call.
pub(super) fn refuse_stray(connection: &Connection, name: Option<String>) -> Result<(), Status> {
    let Some(name) = name.filter(|name| *name != connection.cluster) else { return Ok(()) };
    let mut status =
        Status::failed_precondition(format!("this member belongs to the cluster {name}"));
    status.metadata_mut().insert(CLUSTER, name.parse().expect("it has come from a header"));
    Err(status)
}

/// Describes a census with more than one cluster.
pub fn conflict(named: &[(String, String)]) -> Option<String> {
    let (_, first) = named.first()?;
    let found =
        Vec::from_iter(named.iter().map(|(address, name)| format!("{address} is in {name}")))
            .join("; ");
    named.iter().any(|(_, name)| name != first).then(|| {
        format!(
            "the endpoints belong to different clusters, so one lock can have two holders: {found}"
        )
    })
}

fn address(url: &Uri) -> String {
    url.authority().map(ToString::to_string).unwrap_or_default()
}

/// The commands treat etcd like any other cluster.
fn without_kind(name: &str) -> &str {
    name.trim_start_matches(ETCD).trim_start()
}
