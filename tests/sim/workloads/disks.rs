//! The clients that must not suffer from the disks of some members. Like etcd's, they leave a member only after an error.

use std::cell::RefCell;
use std::collections::BTreeSet;
use std::rc::Rc;
use std::time::Duration;

use holdfast_messages::pb::etcdserverpb::maintenance_client::MaintenanceClient;
use holdfast_messages::pb::etcdserverpb::{StatusRequest, WatchCreateRequest};
use holdfast_rules::{Change, Response};

use super::kv::put;
use super::lease::grant;
use super::lock::{lock, take_free_lock, unlock};
use super::witness::watch;
use crate::client::{Client, connect};
use crate::record::Record;

const NAME: &str = "locks/disks";
/// The lease ends after the members have noticed all faults.
const HOLDER_TTL_SECONDS: i64 = 9;
/// Longer than a run. As a TTL, it stands for renewals through a sound member.
const FOR_EVER: Duration = Duration::from_secs(600);
const RETRY_PAUSE: Duration = Duration::from_millis(100);
/// For this time, the term must not rise.
const QUIET_TIME: Duration = Duration::from_secs(3);
/// The limit for [`use_member`].
pub const USE_TIME: Duration = QUIET_TIME.saturating_add(Duration::from_secs(2));

/// What clients demand, and have not seen yet.
#[derive(Default)]
pub struct Demands(RefCell<BTreeSet<String>>);

impl Demands {
    pub fn are_met(&self) -> bool {
        self.0.borrow().is_empty()
    }

    pub fn take(&self) -> Vec<String> {
        Vec::from_iter(self.0.take())
    }

    /// `demand` is unmet until `check` returns true.
    async fn make(&self, demand: String, check: impl Future<Output = bool>) {
        self.0.borrow_mut().insert(demand.clone());
        if check.await {
            self.0.borrow_mut().remove(&demand);
        }
    }
}

/// The creation of each place that the queue has had. The first is the holder's.
pub fn places(record: &Record) -> Vec<Change> {
    let is_place = |it: &&Change| it.key.starts_with(NAME) && it.version == 1;
    record.witnessed.borrow().changes.iter().filter(is_place).cloned().collect()
}

pub fn has_holder_ended(record: &Record) -> bool {
    let holder = places(record).remove(0);
    record.witnessed.borrow().changes.iter().any(|it| it.deleted && it.key == holder.key)
}

pub async fn hold_and_die(mut client: Client) {
    let lease = grant(&mut client, HOLDER_TTL_SECONDS).await.expect("no fault has begun");
    lock(&mut client, NAME, lease, FOR_EVER).await;
}

/// Waits in a Lock call that begins at `member`.
pub async fn wait_in_call(mut client: Client, member: usize, demands: Rc<Demands>) {
    let runs = async {
        client.switch_to(member);
        let ttl_seconds = FOR_EVER.as_secs().cast_signed();
        let lease = grant(&mut client, ttl_seconds).await.expect("no fault has begun");
        let key = loop {
            match lock(&mut client, NAME, lease, FOR_EVER).await {
                Some(key) => break key,
                None => client.pause(RETRY_PAUSE).await,
            }
        };
        while !unlock(&mut client, key.clone()).await {
            client.pause(RETRY_PAUSE).await;
        }
        places(&client.record).iter().filter(|it| it.key == key).count() == 1
    };
    demands.make(format!("the Lock call at m{member} keeps its place and runs"), runs).await;
}

/// Waits for the end of the holder as etcd's recipe does, in a watch that begins at `member` and requires no leader.
pub async fn wait_in_watch(mut client: Client, member: usize, demands: Rc<Demands>) {
    let holder = places(&client.record).remove(0);
    let create = WatchCreateRequest {
        key: holder.key.into(),
        start_revision: holder.revision + 1,
        ..WatchCreateRequest::default()
    };
    let runs = async {
        client.switch_to(member);
        while let Err(reason) = watch(client.channel(), create.clone(), FOR_EVER, |_| false).await {
            client.record.log(&format!("{}: {reason}", client.name));
            client.switch_to_any();
            client.pause(RETRY_PAUSE).await;
        }
        true
    };
    demands.make(format!("the waiter that watches at m{member} runs"), runs).await;
}

/// Uses a member whose disk is at worst low. `has_room`: the disk of some member is sound.
pub async fn use_member(
    mut client: Client,
    member: usize,
    has_room: Option<bool>,
    demands: Rc<Demands>,
) {
    let stays = async {
        let before = term(member).await;
        tokio::time::sleep(QUIET_TIME).await;
        before.is_some() && term(member).await == before
    };
    demands.make(format!("the term stops rising at m{member}"), stays).await;

    client.switch_to(member);
    demands.make(format!("m{member} grants a free lock"), take_free_lock(&mut client)).await;

    let Some(has_room) = has_room else { return };
    client.switch_to(member);
    let obeys_room = async {
        let response = put(&mut client, "growth".to_owned(), 0).await;
        matches!(response, Response::Done { .. }) == has_room
    };
    let verb = if has_room { "accepts" } else { "refuses" };
    demands.make(format!("m{member} {verb} a put"), obeys_room).await;
}

async fn term(member: usize) -> Option<u64> {
    let status = MaintenanceClient::new(connect(member)).status(StatusRequest {}).await;
    Some(status.ok()?.get_ref().raft_term)
}
