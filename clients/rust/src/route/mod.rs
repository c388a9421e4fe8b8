//! Opens connections, and only to members of the client's own cluster.
//!
//! Each new connection first asks for the member's cluster, before any password is sent. A [`census`] at the start
//! decides which cluster is the client's. If another one answers later, an [`inquiry`] decides whether it is the successor.

mod addresses;
mod census;
mod dialer;
mod inquiry;

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use http::Uri;
use log::Level;
use tonic::Status;

use self::addresses::Addresses;
pub(crate) use self::addresses::UNRESOLVED;
pub use self::addresses::with_default_port;
pub(crate) use self::census::Census;
use self::census::first_failure;
pub use self::census::is_same;
pub(crate) use self::dialer::Dialer;
pub(crate) use self::inquiry::Inquiry;
use crate::dial::Connector;
use crate::error::Error;
use crate::flight::{Flight, locked};
use crate::link::Connection;
use crate::machine::FEWEST_MEMBERS;
use crate::session::Session;
use crate::tasks::Task;

/// After enough answers, the start waits for the others for the timeout divided by this.
const STRAGGLERS: u32 = 50;
/// When a fleet starts, all handshakes are slow, and a repeated census would add as many again.
const MIN_FIRST_CENSUS_TIME: Duration = Duration::from_secs(5);
const MAX_CENSUS_TIME: Duration = Duration::from_secs(30);
/// A proxy may give the question of a new connection to a member that hangs, so it is asked up to so many times.
/// More would multiply the load of overlapping attempts.
const PROXY_QUESTIONS: usize = 2;
/// The connections of the first census serve the attempts of a slow start for so long, or until the session is attached.
const UNUSED_TIME: Duration = Duration::from_secs(5);

/// What a connection is for.
#[derive(Clone, Copy)]
pub(crate) enum Purpose {
    Calls,
    /// At any address `except` this one.
    Session {
        except: Option<SocketAddr>,
    },
}

pub(crate) struct Route {
    pub dialer: Dialer,
    /// The session's mutex is never taken under this one.
    state: Mutex<State>,
}

#[derive(Default)]
struct State {
    home: Option<String>,
    generation: u64,
    census: Flight<Result<(), Status>>,
    /// The connections of the census, until the session takes one of them.
    unused: Vec<Connection>,
    inquiry: Option<(Arc<Inquiry>, Task<()>)>,
    /// Why endpoints have not answered at the start. The first connection skips them.
    absent: BTreeMap<String, Status>,
    /// The clusters that were reported, by endpoint.
    strays: BTreeMap<String, String>,
}

impl Route {
    pub fn new(connector: Connector, has_listed_order: bool) -> Route {
        let addresses = Arc::new(Addresses::new(has_listed_order));
        Route { dialer: Dialer { connector, addresses }, state: Mutex::default() }
    }

    /// Puts the endpoints and their URLs into this client's order.
    pub fn arrange(&self, endpoints: Vec<String>, urls: Vec<Uri>) -> (Vec<String>, Vec<Uri>) {
        let mut pairs = Vec::from_iter(endpoints.into_iter().zip(urls));
        self.dialer.addresses.arrange(&mut pairs);
        pairs.into_iter().unzip()
    }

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

    /// Makes the cluster `name` the client's own.
    pub fn follow(&self, name: &str) {
        let mut state = locked(&self.state);
        state.home = Some(name.to_owned());
        state.generation += 1;
        state.strays.clear();
    }

    /// Closes the connections of the first census that no attempt has taken.
    pub fn close_unused(&self) {
        locked(&self.state).unused.clear();
    }

    /// Stops the inquiry, if one is running.
    pub fn end_inquiry(&self) {
        locked(&self.state).inquiry = None;
    }
}

pub(crate) fn silent() -> Status {
    Status::unavailable("no answer in time")
}

impl Session {
    pub fn count_addresses(&self) -> usize {
        self.urls().iter().map(|url| self.route.dialer.addresses.count(url)).sum()
    }

    pub async fn connect(
        self: &Arc<Self>,
        url: &Uri,
        purpose: Purpose,
    ) -> Result<Arc<Connection>, Status> {
        if self.route.home().is_none() {
            let census = locked(&self.route.state).census.or_start(self.clone().await_census());
            census.await?;
        }
        {
            let mut state = locked(&self.route.state);
            // No single connection may choose the cluster, so all callers fail until a census has found it.
            if state.home.is_none() {
                return Err(state.absent.get(&url.to_string()).cloned().unwrap_or_else(silent));
            }
            state.absent.remove(&url.to_string()).map_or(Ok(()), Err)?;
        }
        // No member refuses the question, and the refusal of a proxy may pass.
        let passing = |status| Status::unavailable(Error::from_status(&status).detail());
        let connection = self.unused_or_new(url, purpose).await.map_err(passing)?;
        self.admit(&connection)?;
        Ok(Arc::new(connection))
    }

    async fn unused_or_new(&self, url: &Uri, purpose: Purpose) -> Result<Connection, Status> {
        let dialer = &self.route.dialer;
        let questions = if self.count_addresses() < FEWEST_MEMBERS { PROXY_QUESTIONS } else { 1 };
        let open = |address| Connection::open(dialer.clone(), url.clone(), address, questions);
        let Purpose::Session { except } = purpose else { return dialer.at_any(url, open).await };
        let mut addresses = dialer.look_up(url).await?;
        addresses.retain(|it| Some(*it) != except);
        let fits = |it: &mut Connection| it.url == *url && addresses.first() == Some(&it.address);
        let unused = locked(&self.route.state).unused.extract_if(.., fits).next();
        if let Some(connection) = unused {
            dialer.addresses.avoid(connection.address);
            return Ok(connection);
        }
        // The search decides when a slow member is worth another handshake, but a whole family may be out of reach.
        dialer.race(addresses, |one, other| one.is_ipv4() != other.is_ipv4(), open).await
    }

    /// Refuses a connection to another cluster, and inquires about that cluster.
    fn admit(self: &Arc<Self>, connection: &Connection) -> Result<(), Status> {
        let Connection { url, address, cluster: name, .. } = connection;
        let mut state = locked(&self.route.state);
        let home = state.home.clone().expect("a census has found it");
        if let Some((inquiry, _)) = &state.inquiry {
            inquiry.note(url, *address, name);
        }
        if is_same(&home, name) {
            state.home = Some(home.max(name.clone()));
            state.absent.clear();
            return Ok(());
        }
        let text = format!("belongs to another cluster ({name}), and is not used");
        if state.strays.insert(url.to_string(), name.clone()).as_ref() != Some(name) {
            self.events.emit(Level::Warn, "stray_endpoint", format_args!("{url} {text}"));
        }
        if state.inquiry.is_none() && self.link.borrow().is_none() {
            let inquiry = Inquiry::new(home, name.clone());
            let task = self.spawn(self.clone().inquire(inquiry.clone()));
            state.inquiry = Some((inquiry, task));
        }
        Err(Status::unavailable(format!("it {text}")))
    }

    fn census_limit(&self) -> Duration {
        self.setup.settings.patience().min(MAX_CENSUS_TIME)
    }

    /// The census runs on the session's runtime, because the session takes one of its connections.
    async fn await_census(self: Arc<Self>) -> Result<(), Status> {
        let census = self.runtime.spawn(self.clone().find_home());
        census.await.map_err(|error| Status::unavailable(error.to_string()))?
    }

    async fn close_unused_later(self: Arc<Self>) {
        tokio::time::sleep(UNUSED_TIME).await;
        self.route.close_unused();
    }

    async fn find_home(self: Arc<Self>) -> Result<(), Status> {
        let straggling = self.setup.settings.timeout.min(MAX_CENSUS_TIME) / STRAGGLERS;
        let patience = self.census_limit();
        let limit = patience.max(MIN_FIRST_CENSUS_TIME);
        let census =
            Census::at_start(&self.route.dialer, &self.urls(), limit, patience, straggling).await;
        let mut state = locked(&self.route.state);
        if state.home.is_none() {
            state.home = census.home()?;
        }
        state.absent.clear();
        for (url, answers) in &census.answers {
            if answers.iter().all(|(_, name)| name.is_err()) {
                state.absent.insert(url.to_string(), first_failure(answers));
            }
            for (address, _) in answers.iter().filter(|(_, name)| name.is_err()) {
                self.route.dialer.addresses.avoid(*address);
            }
        }
        state.unused = census.connections.unwrap_or_default();
        self.runtime.spawn(self.clone().close_unused_later());
        Ok(())
    }

    async fn inquire(self: Arc<Self>, inquiry: Arc<Inquiry>) {
        if inquiry.passes(&self.route.dialer, || self.urls(), self.census_limit()).await {
            self.give_up_cluster(|| {
                // While an old member runs, other clients may still use it.
                if !inquiry.has_reached_old() {
                    let Inquiry { old, new, .. } = &*inquiry;
                    let text = format_args!(
                        "the cluster {new} has replaced {old}, and this client follows it"
                    );
                    self.events.emit(Level::Warn, "cluster_changed", text);
                    self.route.follow(new);
                }
            });
        }
        self.route.end_inquiry();
    }
}
