//! Observers of elections that move between members.
//!
//! Each election has one observer, which resumes on the next member when its stream ends. At the end, each election
//! gets a final leader that its observer must receive in time.

use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

use etcd_client::Client;
use holdfast_e2e::addresses::{Address, Addresses, connect};
use holdfast_e2e::history;
use holdfast_e2e::holders::{QUEUES, lock_name};
use holdfast_e2e::timestamp::now;
use holdfast_rules::{Call, Request, Response};
use tokio::task::JoinHandle;

use crate::record::Line;

/// A stream that is silent for this long may be on a paused member, so the observer moves on.
const IDLE_TIMEOUT: Duration = Duration::from_secs(5);
const PAUSE: Duration = Duration::from_millis(50);
const TIMEOUT: Duration = Duration::from_secs(10);

/// The limit for observing the final leader: the promised two seconds, plus one for a busy machine.
const FINAL_LEADER_TIMEOUT: Duration = Duration::from_secs(3);

pub struct Observers {
    observations: Arc<Mutex<Vec<Call>>>,
    tasks: Vec<JoinHandle<()>>,
    names: usize,
}

impl Observers {
    pub fn start(cluster: &Addresses, names: usize) -> Observers {
        let observations: Arc<Mutex<Vec<Call>>> = Arc::default();
        let endpoints = cluster.all().to_vec();
        let tasks = (0..names).map(|name| {
            let (observations, endpoints) = (observations.clone(), endpoints.clone());
            tokio::spawn(async move { observe(name, &endpoints, &observations).await })
        });
        Observers { tasks: tasks.collect(), observations, names }
    }

    /// Elects and awaits the final leaders, and returns all observations.
    pub async fn finish(self, cluster: &Addresses) -> Vec<Line> {
        let mut lines = Vec::new();
        let mut client = cluster.client(0).await;
        for name in 0..self.names {
            if let Err(what) = self.check_final_leader(&mut client, &lock_name(name)).await {
                lines.push(Line::Late { what });
            }
        }
        for task in self.tasks {
            task.abort();
        }
        let observations = std::mem::take(&mut *self.observations.lock().expect("not poisoned"));
        lines.extend(observations.into_iter().map(Line::Uncounted));
        lines
    }

    async fn check_final_leader(&self, client: &mut Client, name: &str) -> Result<(), String> {
        let elect = async {
            let lease = client.lease_grant(60, None).await?.id();
            client.campaign(format!("{QUEUES}{name}"), "the last", lease).await?;
            Ok::<i64, etcd_client::Error>(lease)
        };
        let elected = tokio::time::timeout(TIMEOUT, elect).await;
        let lease = elected
            .map_err(|_| format!("the final campaign for {name} failed"))?
            .map_err(|e| format!("the final campaign for {name} failed: {e}"))?;
        let since = Instant::now();
        let queue = format!("{QUEUES}{name}/");
        let is_last = |call: &Call| match &call.response {
            Response::Leader { key, value, .. } => key.starts_with(&queue) && value == "the last",
            _ => false,
        };
        while !self.observations.lock().expect("not poisoned").iter().any(is_last) {
            if since.elapsed() > FINAL_LEADER_TIMEOUT {
                return Err(format!("the observer of {name} does not see the last leader"));
            }
            tokio::time::sleep(Duration::from_millis(10)).await;
        }
        // Revoke the lease, so that no key is left.
        let revoked = tokio::time::timeout(TIMEOUT, client.lease_revoke(lease)).await;
        revoked.map_err(|e| e.to_string())?.map_err(|e| e.to_string()).map(|_| ())
    }
}

async fn observe(name: usize, endpoints: &[Address], observations: &Mutex<Vec<Call>>) {
    for stream in 0..usize::MAX {
        let member = (name + stream) % endpoints.len();
        let mut client = connect(&endpoints[member]).await;
        let (name, began) = (format!("{QUEUES}{}", lock_name(name)), now());
        let opened = client.observe(name.as_str());
        if let Ok(Ok(mut messages)) = tokio::time::timeout(IDLE_TIMEOUT, opened).await {
            while let Ok(Ok(Some(message))) =
                tokio::time::timeout(IDLE_TIMEOUT, messages.message()).await
            {
                let Some(response) = history::leader(&message) else { continue };
                let request =
                    Request::Observe { name: name.clone(), observer: 0, may_repeat: true };
                let call = Call { member: Some(member), request, response, began, ended: now() };
                observations.lock().expect("not poisoned").push(call);
            }
        }
        tokio::time::sleep(PAUSE).await;
    }
}
