//! Opens connections, and only to members of the client's own cluster.
//!
//! A new connection asks for the member's cluster before any password is sent, and each call names that cluster. A
//! [`census`] at the start decides which cluster is the client's. If another one answers later, an [`inquiry`] decides
//! whether it is the successor.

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
pub use self::addresses::with_default_port;
pub(crate) use self::addresses::{UNRESOLVED, port_of};
pub(crate) use self::census::Census;
use self::census::first_failure;
pub(crate) use self::dialer::Dialer;
pub(crate) use self::inquiry::Inquiry;
use crate::dial::Connector;
use crate::error::Error;
use crate::flight::{Flight, locked};
use crate::link::{Connection, ETCD};
use crate::machine::FEWEST_MEMBERS;
use crate::session::{Clock, Session};
use crate::stall::Avoided;
use crate::tasks::Task;

/// After enough answers, the start waits for the others for the timeout divided by this.
const STRAGGLERS: u32 = 50;
/// When a fleet starts, all handshakes are slow, and a repeated census would add as many again.
const MIN_FIRST_CENSUS_TIME: Duration = Duration::from_secs(5);
const MAX_CENSUS_TIME: Duration = Duration::from_secs(30);
/// The connections of the first census serve the attempts of a slow start for so long, or until the session is attached.
const UNUSED_TIME: Duration = Duration::from_secs(5);

/// What a connection is for.
#[derive(Clone, Copy)]
pub(crate) enum Purpose {
    Calls,
    /// At any address `except` this one, or only at the preferred one. If it `only_attaches`, it sends no password and creates no lease.
    Session {
        attempt: u64,
        except: Option<SocketAddr>,
        is_for_preferred: bool,
        only_attaches: bool,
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
    /// Connections for the next attempts of the session: those of the census, or one at a member without a leader.
    unused: Vec<Arc<Connection>>,
    /// The healthy member of a check, for the next attempt at its endpoint.
    winner: Option<Arc<Connection>>,
    inquiry: Option<(Arc<Inquiry>, Task<()>)>,
    /// Whether the latest inquiry has failed, and no connection has reached another cluster since.
    has_failed_inquiry: bool,
    /// Why endpoints have not answered at the start. The first connection skips them.
    absent: BTreeMap<String, Status>,
    /// The clusters that were reported, by endpoint.
    strays: BTreeMap<String, String>,
}

impl Route {
    pub fn new(connector: Connector, has_listed_order: bool, clock: Clock) -> Route {
        let addresses = Arc::new(Addresses::new(has_listed_order, Avoided::new(clock)));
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
        locked(&self.state).home.as_ref() == Some(&connection.cluster)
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

    /// Closes the connections that no attempt has taken.
    pub fn close_unused(&self) {
        let mut state = locked(&self.state);
        state.unused.clear();
        state.winner = None;
    }

    /// Keeps the connection that has won a check for the session's next attempt.
    pub fn offer(&self, winner: Arc<Connection>) {
        locked(&self.state).winner = Some(winner);
    }

    /// Stops the inquiry, if one is running.
    pub fn end_inquiry(&self) {
        locked(&self.state).inquiry = None;
    }
}

pub(crate) fn silent() -> Status {
    Status::unavailable("no response in time")
}

impl Session {
    pub fn count_addresses(&self) -> usize {
        self.urls().iter().map(|url| self.route.dialer.addresses.count(url)).sum()
    }

    /// Whether the addresses may be proxies, and not members.
    pub fn may_be_proxied(&self) -> bool {
        self.count_addresses() < FEWEST_MEMBERS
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
        // etcd does not check the cluster that a call names.
        let only_attaches = matches!(purpose, Purpose::Session { only_attaches: true, .. });
        let assumed = self.route.home().filter(|home| only_attaches && !home.starts_with(ETCD));
        // No member refuses the question, and the refusal of a proxy may pass.
        let passing = |status| Status::unavailable(Error::from_status(&status).detail());
        let connection = self.unused_or_new(url, purpose, assumed.as_deref()).await;
        let connection = connection.map_err(passing)?;
        if assumed.is_none() || !self.route.is_home(&connection) {
            self.admit(&connection, &connection.cluster)?;
        }
        Ok(connection)
    }

    async fn unused_or_new(
        &self,
        url: &Uri,
        purpose: Purpose,
        assumed: Option<&str>,
    ) -> Result<Arc<Connection>, Status> {
        let dialer = &self.route.dialer;
        let open = |address| Connection::open(dialer.clone(), url.clone(), address, assumed);
        let Purpose::Session { attempt, except, is_for_preferred, .. } = purpose else {
            return dialer.at_any(url, open).await.map(Arc::new);
        };
        let may_take =
            |it: &mut Arc<Connection>| it.url == *url && !is_for_preferred && except.is_none();
        if let Some(winner) = locked(&self.route.state).winner.take_if(may_take) {
            return Ok(winner);
        }
        let mut addresses = dialer.look_up(url).await?;
        let only = dialer.addresses.preferred(url).filter(|_| is_for_preferred);
        addresses.retain(|it| Some(*it) != except && only.is_none_or(|only| only == *it));
        // Otherwise all attempts at one name would gather at its member that hangs.
        let taken = self.addresses_of_attempts();
        if !self.may_be_proxied() && addresses.iter().any(|it| !taken.contains(it)) {
            addresses.retain(|it| !taken.contains(it));
        }
        let fits =
            |it: &mut Arc<Connection>| it.url == *url && addresses.first() == Some(&it.address);
        let unused = locked(&self.route.state).unused.extract_if(.., fits).next();
        if let Some(connection) = unused.filter(|it| assumed.is_some() || !it.is_assumed) {
            dialer.addresses.avoid(connection.address);
            return Ok(connection);
        }
        // The search decides when a slow member is worth another handshake, but a whole family may be out of reach.
        let open = |address| {
            self.note_address(attempt, address);
            open(address)
        };
        let opened = dialer.race(addresses, |one, other| one.is_ipv4() != other.is_ipv4(), open);
        opened.await.map(Arc::new)
    }

    /// Keeps a connection on which a member without a leader has refused the session, so that an outage does not cost
    /// a handshake for each round. Only one is kept, and none to a proxy, because it may always lead to the same member.
    pub fn keep_leaderless(&self, connection: &Arc<Connection>) {
        let is_direct = !self.may_be_proxied();
        let unused = &mut locked(&self.route.state).unused;
        if is_direct && unused.is_empty() {
            unused.push(connection.clone());
        }
    }

    /// Notes that the cluster `name` has answered on a connection. Refuses another cluster, and inquires about it.
    pub fn admit(self: &Arc<Self>, connection: &Connection, name: &str) -> Result<(), Status> {
        let (Connection { url, address, .. }, name) = (connection, &name.to_owned());
        let mut state = locked(&self.route.state);
        let home = state.home.clone().expect("a census has found it");
        if let Some((inquiry, _)) = &state.inquiry {
            inquiry.note(url, *address, name);
        }
        if home == *name {
            state.absent.clear();
            return Ok(());
        }
        let text = format!("belongs to another cluster ({name}), and is not used");
        if state.strays.insert(url.to_string(), name.clone()).as_ref() != Some(name) {
            self.events.emit(Level::Warn, "stray_endpoint", format_args!("{url} {text}"));
        }
        // Without this gap, inquiries could take all the turns that a proxy gives to a true member.
        let is_gap = std::mem::take(&mut state.has_failed_inquiry);
        if state.inquiry.is_none() && !is_gap && self.link.borrow().is_none() {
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
        state.unused = census.connections.into_iter().flatten().map(Arc::new).collect();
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
        } else {
            locked(&self.route.state).has_failed_inquiry = true;
        }
        self.route.end_inquiry();
    }
}
