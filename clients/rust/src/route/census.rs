//! Asks all addresses of all endpoints for their cluster, on fresh connections.
//!
//! A cluster's name is `ID-INCARNATION`, or `etcd ID` if it is one of etcd.

use std::net::SocketAddr;
use std::time::Duration;

use futures::future::BoxFuture;
use futures::stream::FuturesUnordered;
use futures::{FutureExt, StreamExt};
use http::Uri;
use tokio::time::{Instant, timeout_at};
use tonic::Status;

use super::addresses::UNRESOLVED;
use super::{Dialer, silent};
use crate::link::{Connection, ETCD};

/// A new client asks a sole address so often, because that may be a proxy with a stray member behind it.
const SOLE_ADDRESS_QUESTIONS: usize = 5;
/// Stragglers get so many times as long while most are silent, because a stray endpoint may be the nearest.
const FOR_A_MAJORITY: u32 = 5;

/// Silence is an error too.
pub type Answers = Vec<(SocketAddr, Result<String, Status>)>;

/// The answers so far, and the open questions. Dropping it closes their connections.
pub(crate) struct Census {
    /// In the order of the endpoints.
    pub answers: Vec<(Uri, Answers)>,
    /// At the start, those that have answered.
    pub connections: Option<Vec<Connection>>,
    dialer: Dialer,
    deadline: Instant,
    sole_address_questions: usize,
    has_sole_address: bool,
    pending: FuturesUnordered<BoxFuture<'static, Finding>>,
}

enum Finding {
    Addresses { endpoint: usize, found: Result<Vec<SocketAddr>, Status> },
    Cluster { endpoint: usize, question: usize, opened: Result<Box<Connection>, Status> },
}

impl Census {
    /// Asks each address once, for at most `limit`.
    pub fn begin(dialer: &Dialer, urls: &[Uri], limit: Duration) -> Census {
        let pending = FuturesUnordered::new();
        for (endpoint, url) in urls.iter().cloned().enumerate() {
            let dialer = dialer.clone();
            let look_up =
                async move { Finding::Addresses { endpoint, found: dialer.look_up(&url).await } };
            pending.push(look_up.boxed());
        }
        Census {
            answers: urls.iter().map(|url| (url.clone(), Answers::new())).collect(),
            connections: None,
            dialer: dialer.clone(),
            deadline: Instant::now() + limit,
            sole_address_questions: 1,
            has_sole_address: false,
            pending,
        }
    }

    /// The census of a new client. After the first answer it lasts at most for `patience`, because a proxy may have given
    /// most questions to a member that hangs. Once it has enough, the others get as long again, and at least `straggling`.
    pub async fn at_start(
        dialer: &Dialer,
        urls: &[Uri],
        limit: Duration,
        patience: Duration,
        straggling: Duration,
    ) -> Census {
        let began = Instant::now();
        let mut census = Census::begin(dialer, urls, limit);
        census.sole_address_questions = SOLE_ADDRESS_QUESTIONS;
        census.connections = Some(Vec::new());
        while census.advance().await {
            if census.named().next().is_some() {
                census.deadline = census.deadline.min(Instant::now() + patience);
            }
            if census.has_enough() {
                let asked: usize = census.answers.iter().map(|(_, it)| it.len().max(1)).sum();
                let times = if 2 * census.pending.len() > asked { FOR_A_MAJORITY } else { 1 };
                let rest = began.elapsed().max(straggling.min(limit) * times);
                census.deadline = census.deadline.min(Instant::now() + rest);
            }
        }
        census
    }

    /// Waits for the next finding. Returns false when all have answered or the time is over.
    pub async fn advance(&mut self) -> bool {
        let Ok(Some(finding)) = timeout_at(self.deadline, self.pending.next()).await else {
            return false;
        };
        match finding {
            Finding::Addresses { endpoint, found: Ok(found) } => self.ask(endpoint, &found),
            Finding::Addresses { endpoint, found: Err(failure) } => {
                self.answers[endpoint].1.push((UNRESOLVED, Err(failure)));
            }
            Finding::Cluster { endpoint, question, opened } => {
                self.answers[endpoint].1[question].1 =
                    opened.as_ref().map(|it| it.cluster.clone()).map_err(Status::clone);
                if let (Some(connections), Ok(connection)) = (&mut self.connections, opened) {
                    connections.push(*connection);
                }
            }
        }
        true
    }

    fn ask(&mut self, endpoint: usize, addresses: &[SocketAddr]) {
        self.has_sole_address = self.answers.len() == 1 && addresses.len() == 1;
        let times = if self.has_sole_address { self.sole_address_questions } else { 1 };
        let (url, answers) = &mut self.answers[endpoint];
        for (question, address) in addresses.repeat(times).into_iter().enumerate() {
            answers.push((address, Err(silent())));
            let opening = Connection::open(self.dialer.clone(), url.clone(), address, None)
                .map(|it| it.map(Box::new));
            self.pending.push(
                opening.map(move |opened| Finding::Cluster { endpoint, question, opened }).boxed(),
            );
        }
    }

    /// Whether a new client may choose its cluster by these answers.
    pub fn has_enough(&self) -> bool {
        let too_few = if self.has_sole_address { self.sole_address_questions / 2 } else { 0 };
        self.named().count() > too_few
    }

    pub fn named(&self) -> impl Iterator<Item = (&Uri, &String)> {
        self.answers.iter().flat_map(|(url, answers)| {
            answers.iter().filter_map(move |(_, name)| Some((url, name.as_ref().ok()?)))
        })
    }

    /// The cluster of a new client. It is etcd only if no member of Holdfast has answered.
    ///
    /// # Errors
    ///
    /// If two clusters of Holdfast have answered, or too few connections to a sole address.
    pub fn home(&self) -> Result<Option<String>, Status> {
        let own: Vec<_> = self.named().filter(|(_, name)| !name.starts_with(ETCD)).collect();
        let home = own.first().map(|(_, name)| *name);
        if own.iter().any(|(_, name)| Some(*name) != home) {
            let mut found = Vec::new();
            for text in own.iter().map(|(url, name)| format!("{url} is in {name}")) {
                if !found.contains(&text) {
                    found.push(text);
                }
            }
            let text = format!("the endpoints belong to different clusters: {}", found.join("; "));
            return Err(Status::invalid_argument(text));
        }
        if self.has_sole_address && !self.has_enough() {
            return Err(first_failure(&self.answers[0].1));
        }
        Ok(home.or(self.named().next().map(|(_, name)| name)).cloned())
    }
}

pub fn first_failure(answers: &Answers) -> Status {
    answers.iter().find_map(|(_, name)| name.clone().err()).unwrap_or_else(silent)
}
