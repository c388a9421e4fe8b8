//! Starts and stops the workloads, and turns their calls into lines of the record.
//!
//! Clients never retry implicitly: a call without a response is recorded as unknown.

pub mod command;
pub mod lease;
pub mod libraries;
pub mod member;
pub mod observers;
pub mod once;
pub mod txn;
pub mod uncontended;

use std::path::Path;

use holdfast_e2e::addresses::Addresses;
use holdfast_e2e::holders::{self, LockClients, Method};
use holdfast_e2e::load::{self, Load};
use holdfast_e2e::watchers::Watchers;
use holdfast_rules::Outcome;

use crate::cell::{Setup, Workload};
use crate::record::{Line, Span, millis};

/// The numbers of lock clients and locks, chosen so that some clients always wait, but never for long.
const HOLDERS: usize = 36;
const NAMES: usize = 12;
/// A light run divides both by this.
const LIGHT_DIVISOR: usize = 3;
/// The numbers for `session`, with the number of processes, and of clients of each other kind.
const SESSION_NAMES: usize = 6;
const SESSIONS: usize = 4;
const BESIDE_SESSIONS: usize = 2;

const LOCKS: &[Method] = &[
    Method::Lock,
    Method::LockWithoutLease,
    Method::Recipe,
    Method::Campaign,
    Method::LockWithoutLease,
    Method::DecimalRecipe,
];
const CANDIDATES: &[Method] = &[Method::Campaign];

/// The clients of a running workload.
pub enum RunningWorkload {
    Register(Load),
    Txn(txn::Accounts),
    Watch(Watchers),
    Lease(lease::Clients),
    Lock(LockClients, uncontended::Clients),
    Session(LockClients),
    Election(LockClients, observers::Observers),
    Member(member::Clients),
    Command(command::Clients),
    Libraries(libraries::Workers),
}

impl RunningWorkload {
    /// Starts the clients as a user with the fewest rights, unless the cluster is plain.
    pub async fn start(
        root: &Addresses,
        setup: &Setup,
        dir: &Path,
    ) -> Result<RunningWorkload, String> {
        let seed = setup.seed;
        let divisor = if setup.light { LIGHT_DIVISOR } else { 1 };
        let (holders, names) = (HOLDERS / divisor, NAMES / divisor);
        let cluster = &match prefix(setup.workload).filter(|_| !setup.plain) {
            Some(prefix) => root.add_user("app", &[prefix, uncontended::PREFIX]).await,
            None => root.clone(),
        };
        // Otherwise the first calls would wait for these logins.
        for member in cluster.all() {
            member.token().await.map_err(|status| status.to_string())?;
        }
        let run_script = |name| {
            let workers = libraries::Workers::start(name, cluster, &[], dir, seed);
            workers
                .map(RunningWorkload::Libraries)
                .map_err(|it| format!("cannot start {name}: {it}"))
        };
        Ok(match setup.workload {
            Workload::Register => RunningWorkload::Register(Load::start_paced(cluster, setup.rate)),
            Workload::Txn => RunningWorkload::Txn(txn::Accounts::start(cluster, seed).await?),
            Workload::Watch => RunningWorkload::Watch(Watchers::start(cluster, seed)),
            Workload::Lease => RunningWorkload::Lease(lease::Clients::start(cluster, seed).await),
            Workload::Lock => {
                let clients = LockClients::without_witness(cluster, holders, names, LOCKS, seed);
                RunningWorkload::Lock(clients, uncontended::Clients::start(cluster))
            }
            Workload::Session => {
                let mut clients =
                    LockClients::without_witness(cluster, LOCKS.len(), SESSION_NAMES, LOCKS, seed);
                clients.add_etcdctl(BESIDE_SESSIONS);
                clients.add_sessions(SESSIONS);
                RunningWorkload::Session(clients)
            }
            Workload::Election => {
                let observers = observers::Observers::start(cluster, names);
                let lock_clients =
                    LockClients::without_witness(cluster, holders, names, CANDIDATES, seed);
                RunningWorkload::Election(lock_clients, observers)
            }
            Workload::Member => RunningWorkload::Member(member::Clients::start(cluster, seed)),
            Workload::Libraries => run_script("workers.py")?,
            Workload::Once => run_script("reserves.py")?,
            Workload::Holders => run_script("holders.py")?,
            Workload::Proxied => run_script("proxied.py")?,
            Workload::Command => {
                RunningWorkload::Command(command::Clients::start(cluster, dir, seed)?)
            }
            Workload::Company => unreachable!("`company::run` starts its own clients"),
        })
    }

    /// Whether the clients have had `least` operations, and each kind of them a grant.
    pub fn has_done(&self, least: usize) -> bool {
        match self {
            RunningWorkload::Register(load) => load.acknowledged_calls() >= least,
            RunningWorkload::Txn(accounts) => accounts.acknowledged() >= least,
            RunningWorkload::Watch(watchers) => watchers.acknowledged() >= least,
            RunningWorkload::Lease(clients) => clients.acknowledged() >= least,
            RunningWorkload::Lock(clients, _)
            | RunningWorkload::Session(clients)
            | RunningWorkload::Election(clients, _) => {
                clients.acknowledged() >= least && clients.idle_kinds().is_empty()
            }
            RunningWorkload::Member(clients) => clients.acknowledged() >= least,
            RunningWorkload::Command(clients) => clients.acknowledged() >= least,
            // A script works on by itself until it has enough.
            RunningWorkload::Libraries(_) => true,
        }
    }

    /// Stops the clients and returns their record. All members must serve.
    pub async fn stop(self, cluster: &Addresses) -> Vec<Line> {
        let calls = match self {
            RunningWorkload::Register(load) => load.stop().await,
            RunningWorkload::Txn(accounts) => accounts.stop().await,
            RunningWorkload::Watch(watchers) => return stop_watchers(watchers).await,
            RunningWorkload::Lease(clients) => clients.stop().await,
            RunningWorkload::Lock(clients, free) => {
                let (shared, free) = tokio::join!(stop_lock_clients(clients), free.stop());
                return [shared, free].concat();
            }
            RunningWorkload::Session(clients) => return stop_lock_clients(clients).await,
            RunningWorkload::Election(clients, observers) => {
                let mut lines = stop_lock_clients(clients).await;
                lines.extend(observers.finish(cluster).await);
                return lines;
            }
            RunningWorkload::Member(clients) => clients.stop().await,
            RunningWorkload::Libraries(workers) => return workers.stop().await,
            RunningWorkload::Command(clients) => return clients.stop().await,
        };
        calls.into_iter().map(Line::Call).collect()
    }
}

/// The keys that a workload's user may use. `None` if it must be root.
fn prefix(workload: Workload) -> Option<&'static str> {
    match workload {
        Workload::Register => Some(load::PREFIX),
        Workload::Txn => Some(txn::PREFIX),
        Workload::Lease => Some(lease::PREFIX),
        Workload::Lock | Workload::Election | Workload::Session => Some(holders::PREFIX),
        Workload::Command => Some(command::PREFIX),
        Workload::Libraries | Workload::Holders | Workload::Proxied | Workload::Once => {
            Some(libraries::PREFIX)
        }
        // Only root may compact the history, change the members, or add users.
        Workload::Watch | Workload::Member | Workload::Company => None,
    }
}

async fn stop_lock_clients(mut clients: LockClients) -> Vec<Line> {
    let calls = clients.stop().await.into_iter().map(Line::Call);
    calls.chain(clients.idle_kinds().into_iter().map(|kind| Line::NeverGranted { kind })).collect()
}

async fn stop_watchers(watchers: Watchers) -> Vec<Line> {
    let recorded = watchers.stop().await;
    let record = |witness| move |record| Line::Watched { witness, record };
    let mut lines: Vec<Line> = recorded.witnesses.into_iter().map(record(true)).collect();
    lines.extend(recorded.readers.into_iter().map(record(false)));
    lines.extend(recorded.puts.into_iter().map(Line::Uncounted));
    lines.extend(recorded.calls.iter().map(|call| {
        let outcome = if call.done { Outcome::Done } else { Outcome::Unknown };
        let (began, ended) = (call.began, call.ended);
        Line::Wrote(Span { member: Some(call.member), began, ended, outcome })
    }));
    let caught_up_ms = millis(recorded.caught_up);
    lines.push(Line::End { revision: recorded.last, compacted: recorded.compacted, caught_up_ms });
    lines
}
