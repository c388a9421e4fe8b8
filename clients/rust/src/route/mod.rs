//! Opens connections, and only to members of the client's own cluster.
//!
//! Each new connection first asks for the member's cluster, before any password is sent. A [`census`] asks all
//! addresses: at the start, and after one has answered as another cluster.

mod addresses;
mod census;

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use futures::StreamExt;
use futures::stream::FuturesUnordered;
use http::Uri;
use log::Level;
use tokio::time::{Instant, sleep, sleep_until};
use tonic::Status;

use self::addresses::{Addresses, UNRESOLVED};
use self::census::{Answers, Census, is_same};
use crate::flight::{Flight, locked};
use crate::link::Connection;
use crate::session::Session;

/// After the first answer, the start waits for the others for the timeout divided by this.
const STRAGGLERS: u32 = 50;
/// It waits so many times as long while most are silent, because a stray endpoint may be the nearest.
const FOR_A_MAJORITY: u32 = 5;
/// The least time between two censuses that a stray endpoint causes.
const CENSUS_PAUSE: Duration = Duration::from_millis(500);
const MAX_CENSUS_TIME: Duration = Duration::from_secs(30);
/// The head start of each address over the next.
const STAGGER: Duration = Duration::from_millis(250);

#[derive(Default)]
pub(crate) struct Route {
    pub addresses: Addresses,
    state: Mutex<State>,
}

#[derive(Default)]
struct State {
    home: Option<String>,
    generation: u64,
    census: Flight<Result<(), Status>>,
    /// Why endpoints have not answered at the start. The first connection skips them.
    absent: BTreeMap<String, Status>,
    /// The clusters that were reported, by endpoint.
    strays: BTreeMap<String, String>,
}

impl Route {
    /// The name of the client's cluster.
    pub fn home(&self) -> Option<String> {
        locked(&self.state).home.clone()
    }

    pub fn is_home(&self, connection: &Connection) -> bool {
        locked(&self.state).home.as_ref().is_some_and(|home| is_same(home, &connection.cluster))
    }

    /// How often the client has followed a new cluster.
    pub fn generation(&self) -> u64 {
        locked(&self.state).generation
    }
}

pub(crate) fn silent() -> Status {
    Status::unavailable("no answer in time")
}

impl Session {
    pub async fn connect(self: &Arc<Self>, url: &Uri) -> Result<Arc<Connection>, Status> {
        if self.route.home().is_none()
            && (self.urls().len() > 1 || self.addresses(url).await?.len() > 1)
        {
            let census = locked(&self.route.state).census.or_start(self.clone().find_home());
            census.await?;
        }
        if let Some(failure) = locked(&self.route.state).absent.remove(&url.to_string()) {
            return Err(failure);
        }
        let connection = self.open_any(url).await?;
        let (mut state, name) = (locked(&self.route.state), connection.cluster.clone());
        let home = state.home.clone().unwrap_or_else(|| name.clone());
        if is_same(&home, &name) {
            state.home = Some(home.max(name));
            state.absent.clear();
            return Ok(Arc::new(connection));
        }
        let text = format!("belongs to another cluster ({name}), and is not used");
        if state.strays.insert(url.to_string(), name.clone()).as_ref() != Some(&name) {
            self.events.emit(Level::Warn, "stray_endpoint", format_args!("{url} {text}"));
        }
        drop(state.census.or_start(self.clone().follow_cluster(home, name)));
        Err(Status::unavailable(format!("it {text}")))
    }

    async fn addresses(&self, url: &Uri) -> Result<Vec<SocketAddr>, Status> {
        match self.setup.connector.takes_address {
            true => self.route.addresses.of(url).await,
            false => Ok(vec![UNRESOLVED]),
        }
    }

    /// Connects to the first address of `url` that answers.
    async fn open_any(&self, url: &Uri) -> Result<Connection, Status> {
        let mut untried = self.addresses(url).await?.into_iter();
        let mut running = FuturesUnordered::new();
        loop {
            if let Some(address) = untried.next() {
                self.route.addresses.avoid(address);
                running.push(Connection::open(self.setup.connector.clone(), url.clone(), address));
            }
            tokio::select! {
                biased;
                opened = running.next() => match opened.unwrap_or_else(|| Err(silent())) {
                    Err(_) if untried.len() + running.len() > 0 => {}
                    opened => return opened,
                },
                () = sleep(STAGGER), if untried.len() > 0 => {}
            }
        }
    }

    async fn find_home(self: Arc<Self>) -> Result<(), Status> {
        let timeout = self.setup.settings.timeout.min(MAX_CENSUS_TIME);
        let census = self.take_census(timeout / STRAGGLERS).await;
        let mut state = locked(&self.route.state);
        state.home = state.home.take().map_or_else(|| census.home(), |home| Ok(Some(home)))?;
        state.absent.clear();
        for (url, answers) in census.0.into_iter().filter(|it| it.1.values().all(Result::is_err)) {
            let failure = answers.into_values().find_map(Result::err);
            state.absent.insert(url.to_string(), failure.unwrap_or_else(silent));
        }
        Ok(())
    }

    async fn follow_cluster(self: Arc<Self>, old: String, new: String) -> Result<(), Status> {
        if !self.is_bound()
            && self.take_census(MAX_CENSUS_TIME).await.has_replaced(&new, &old)
            && !self.is_bound()
        {
            let text =
                format_args!("the cluster {new} has replaced {old}, and this client follows it");
            self.events.emit(Level::Warn, "cluster_changed", text);
            let mut state = locked(&self.route.state);
            state.home = Some(new.clone());
            state.generation += 1;
            state.strays.clear();
        }
        sleep(CENSUS_PAUSE).await;
        Ok(())
    }

    /// After the first answer, the others get as long again, and at least `straggling`.
    async fn take_census(&self, straggling: Duration) -> Census {
        let (urls, began) = (self.urls(), Instant::now());
        let mut deadline = began + self.setup.settings.patience().min(MAX_CENSUS_TIME);
        let mut census = Census(urls.iter().map(|url| (url.clone(), Answers::new())).collect());
        let (mut lookups, mut questions) = (FuturesUnordered::new(), FuturesUnordered::new());
        for (at, url) in urls.iter().enumerate() {
            lookups.push(async move { (at, self.addresses(url).await) });
        }
        while lookups.len() + questions.len() > 0 {
            tokio::select! {
                biased;
                Some((at, found)) = lookups.next() => match found {
                    Err(failure) => _ = census.0[at].1.insert(UNRESOLVED, Err(failure)),
                    Ok(found) => for address in found {
                        census.0[at].1.insert(address, Err(silent()));
                        let open = Connection::open(self.setup.connector.clone(), urls[at].clone(), address);
                        questions.push(async move { (at, address, open.await.map(|it| it.cluster)) });
                    },
                },
                Some((at, address, name)) = questions.next() => {
                    census.0[at].1.insert(address, name);
                }
                () = sleep_until(deadline) => break,
            }
            if census.named().next().is_some() {
                let asked: usize = census.0.iter().map(|(_, it)| it.len().max(1)).sum();
                let times =
                    if 2 * (lookups.len() + questions.len()) > asked { FOR_A_MAJORITY } else { 1 };
                deadline = deadline.min(Instant::now() + began.elapsed().max(straggling * times));
            }
        }
        census
    }
}
