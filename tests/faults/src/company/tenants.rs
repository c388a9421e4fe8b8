//! A service with a lock and a record for each order of its tenants.
//!
//! The teams use a few names for a whole run. Here no name recurs, and names, owners and values have mixed lengths, so the
//! members' engines write pages of many sizes. At the end, each acknowledged record must be there.

use std::collections::VecDeque;
use std::time::Duration;

use holdfast_client::Client;
use holdfast_e2e::addresses::Addresses;
use holdfast_e2e::{data, library};
use tokio::sync::oneshot;
use tokio::task::JoinHandle;
use tokio::time::timeout;

use crate::overload::Outcome;
use crate::record::Line;

const PREFIX: &str = "tenants/";
const PAUSE: Duration = Duration::from_millis(250);
const TIMEOUT: Duration = Duration::from_secs(5);
/// Older records are deleted, so that the store stays level.
const KEPT_RECORDS: usize = 500;
/// Each worker is a new owner, and has so many orders.
const ORDERS_PER_WORKER: u64 = 40;

pub(super) struct Tenants {
    user: Addresses,
    stop: oneshot::Sender<()>,
    /// Returns the orders whose records are acknowledged and not deleted.
    task: JoinHandle<VecDeque<u64>>,
}

impl Tenants {
    pub async fn start(root: &Addresses, seed: u64) -> Tenants {
        let user = root.add_user("tenants", &[PREFIX]).await;
        let (stop, stopped) = oneshot::channel();
        Tenants { task: tokio::spawn(serve(user.clone(), seed, stopped)), user, stop }
    }

    /// Returns what is wrong with the records.
    pub async fn finish(self) -> Vec<Line> {
        drop(self.stop);
        let orders = self.task.await.expect("it does not panic");
        if orders.is_empty() {
            return vec![Line::NeverGranted { kind: "the tenants".to_owned() }];
        }
        // This logs in again, because the members have restarted.
        self.user.serves(0).await;
        let mut client = self.user.client(0).await;
        for order in orders {
            let key = record(order);
            let Ok(Ok(found)) = timeout(TIMEOUT, client.get(&*key, None)).await else {
                return vec![Line::Late { what: format!("{key} cannot be read at the end") }];
            };
            if found.kvs().first().is_none_or(|pair| pair.value() != data::bytes(order)) {
                return vec![Line::Failed { what: format!("{key} lacks its acknowledged value") }];
            }
        }
        Vec::new()
    }
}

fn record(order: u64) -> String {
    format!("{PREFIX}records/{}", data::name(order))
}

/// A fault may fail any step. The teams' rules judge whether it should.
async fn serve(user: Addresses, seed: u64, mut stopped: oneshot::Receiver<()>) -> VecDeque<u64> {
    let mut kept = VecDeque::new();
    for worker in 0.. {
        let config = library::config(user.all(), worker as usize % user.size());
        let client = config.owner(data::owner((seed, worker))).build().expect("valid settings");
        for number in worker * ORDERS_PER_WORKER..(worker + 1) * ORDERS_PER_WORKER {
            let order = (seed << 32) + number;
            let outdated = if kept.len() >= KEPT_RECORDS { kept.pop_front() } else { None };
            if let Ok(Ok(())) = timeout(TIMEOUT, handle(&client, order, outdated)).await {
                kept.push_back(order);
            }
            if timeout(PAUSE, &mut stopped).await.is_ok() {
                return kept;
            }
        }
    }
    kept
}

async fn handle(client: &Client, order: u64, outdated: Option<u64>) -> Outcome<()> {
    let name = format!("{PREFIX}locks/{}", data::name(order));
    let held = client.lock(name).value(data::text(order)).acquire().await?;
    if let Some(outdated) = outdated {
        held.delete(record(outdated)).await?;
    }
    held.put(record(order), data::bytes(order)).await?;
    Ok(())
}
