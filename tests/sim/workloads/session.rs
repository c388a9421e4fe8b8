//! Programs on the real client library, which share one of their locks with all other clients of locks, and a client
//! that removes their places by force.

use std::cell::Cell;
use std::net::IpAddr;
use std::rc::Rc;
use std::time::Duration;

use holdfast_client::Config;
use holdfast_harness::data;
use holdfast_messages::pb::etcdserverpb::kv_client::KvClient;
use holdfast_messages::pb::etcdserverpb::lease_client::LeaseClient;
use holdfast_messages::pb::etcdserverpb::{DeleteRangeRequest, LeaseRevokeRequest};
use holdfast_rules::{Call, Request, Response};
use holdfast_workloads::{Process, Programs, Recorder, Settings};
use rand::RngExt;
use turmoil::Sim;

use super::lock::NAME;
use super::login::{PASSWORD, USER};
use crate::client::{Client, done};
use crate::member::{self, PASSWORD_PORT};
use crate::record::Record;
use crate::{determinism, retransmission};

const PROCESSES: usize = 3;
/// The other clients hold their lock for seconds, so most requests go to other names.
const NAMES: [&str; 9] = [NAME, "a", "a", "a", "a", "a", EXPORT, EXPORT, EXPORT];
const EXPORT: &str = "b/exports/2027-01-06/9f2c4e71d05b38a6c1e7f4902b6d83a5.parquet";
const TTL_SECONDS: u32 = 3;

/// Starts the processes, each on a host of its own, and returns their addresses. Only the first may be killed.
pub fn sessions(sim: &mut Sim<'_>, record: Rc<Record>, members: usize, seed: u64) -> Vec<IpAddr> {
    let names = NAMES.map(str::to_owned).to_vec();
    let pause = Duration::from_millis(400);
    let long_name = "long".to_owned();
    let settings =
        Settings { names, long_name, fenced_prefix: "fenced/", ttl_seconds: TTL_SECONDS, pause };
    let has_logins = record.has_logins.get();
    let programs = Rc::new(Programs::new(Shared(record), settings));
    let seeds = Rc::new(Cell::new(seed));
    let hosts = (0..PROCESSES).map(|number| {
        let (name, programs, seeds) = (format!("program{number}"), programs.clone(), seeds.clone());
        let process = if number == 0 { Process::Mortal } else { Process::Lasting };
        sim.host(name.clone(), move || {
            let (programs, seed) = (programs.clone(), seeds.replace(seeds.get().wrapping_add(1)));
            async move {
                let mut config = config(number, members);
                if has_logins {
                    config = config.login(USER, PASSWORD);
                }
                // The session stays open, or its end would remove the places that no task wants.
                let _client = programs.run(config, process, seed).await;
                std::future::pending().await
            }
        });
        sim.lookup(name)
    });
    hosts.collect()
}

pub(super) fn config(process: usize, members: usize) -> Config {
    let addresses = (process..process + members).map(|n| member::address(n % members));
    Config::default()
        .endpoints(addresses.map(|address| format!("http://{address}:{PASSWORD_PORT}")))
        // Each process begins at another member.
        .listed_order(true)
        .owner(data::owner(process))
        .connector(retransmission::connect)
        .clock(now)
        .runtime(tokio::runtime::Handle::current())
}

/// The destructors of a killed process run outside its host.
pub(super) fn now() -> Duration {
    turmoil::sim_elapsed().unwrap_or_else(determinism::elapsed)
}

pub(super) struct Shared(pub Rc<Record>);

impl Recorder for Shared {
    fn now(&self) -> Duration {
        now()
    }

    fn push(&self, call: Call) -> usize {
        if call.ended != Duration::MAX {
            self.0.log_at(now(), &format!("program {call}"));
        }
        self.0.push(call)
    }

    fn finish(&self, index: usize, response: Response) {
        response.revision().into_iter().for_each(|revision| self.0.observe_revision(revision));
        let call = &mut self.0.calls.borrow_mut()[index];
        (call.response, call.ended) = (response, now());
        self.0.log_at(now(), &format!("program {call}"));
    }

    fn is_stopping(&self) -> bool {
        self.0.stopping.get()
    }
}

/// Now and then deletes the newest key of a session, held or waiting, or revokes its lease.
pub async fn remove_by_force(mut client: Client) {
    loop {
        client.pause(Duration::from_secs(4)).await;
        if client.is_stopping() {
            return;
        }
        let newest = {
            let changes = &client.record.witnessed.borrow().changes;
            changes
                .iter()
                .rfind(|change| {
                    change.key.rsplit('/').next().is_some_and(|id| id.contains('.'))
                        && change.lease != 0
                        && !change.deleted
                })
                .cloned()
        };
        let Some(place) = newest else { continue };
        if client.rng.random_ratio(3, 4) {
            let mut kv = KvClient::new(client.channel());
            let request =
                DeleteRangeRequest { key: place.key.clone().into(), ..Default::default() };
            let call = async { Ok(done(kv.delete_range(request).await?.into_inner().header)) };
            client.call(Request::Release { key: place.key }, call).await;
        } else {
            let mut leases = LeaseClient::new(client.channel());
            let request = LeaseRevokeRequest { id: place.lease };
            let call = async { Ok(done(leases.lease_revoke(request).await?.into_inner().header)) };
            client.call(Request::Revoke { lease: place.lease }, call).await;
        }
    }
}
