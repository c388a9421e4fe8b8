//! Transfers between accounts, and atomic reads of all accounts.
//!
//! A transfer is a transaction that updates two accounts if neither has changed since it was read, and otherwise
//! reads them again. Values carry a unique number, so the witness shows whether, when and how completely each
//! transfer was applied.

use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use etcd_client::{Client, Compare, CompareOp, GetOptions, Txn, TxnOp, TxnOpResponse};
use holdfast_e2e::addresses::{Address, Addresses, connect};
use holdfast_e2e::data;
use holdfast_e2e::history::pair;
use holdfast_e2e::timestamp::now;
use holdfast_rules::transactions::amount;
use holdfast_rules::{Call, Pair, Request, Response};
use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};
use tokio::task::JoinSet;

pub const PREFIX: &str = "t/";
pub const ACCOUNTS: usize = 8;
const INITIAL: i64 = 100;
pub const TOTAL: i64 = INITIAL * ACCOUNTS as i64;
const WORKERS_PER_MEMBER: usize = 3;

const TIMEOUT: Duration = Duration::from_secs(2);
const PAUSE: Duration = Duration::from_millis(2);
const PAUSE_AFTER_ERROR: Duration = Duration::from_millis(20);

/// The running clients.
pub struct Accounts {
    run: Arc<Run>,
    workers: JoinSet<()>,
}

struct Run {
    calls: Mutex<Vec<Call>>,
    next: AtomicU64,
    stop: AtomicBool,
}

impl Accounts {
    /// Opens the accounts and starts the clients.
    pub async fn start(cluster: &Addresses, seed: u64) -> Result<Accounts, String> {
        let puts: Vec<_> = (0..ACCOUNTS).map(|n| (key(n), format!("{INITIAL} open{n}"))).collect();
        let open = puts.iter().map(|(key, value)| TxnOp::put(key.as_str(), value.as_str(), None));
        let (open, began) = (Txn::new().and_then(open.collect::<Vec<_>>()), now());
        let opened = tokio::time::timeout(TIMEOUT, cluster.client(0).await.txn(open)).await;
        let opened = opened.map_err(|e| e.to_string())?.map_err(|e| format!("no accounts: {e}"))?;
        let request = Request::Txn { compares: Vec::new(), puts };
        let response = Response::Done { revision: opened.header().map_or(0, |h| h.revision()) };
        let calls =
            Mutex::new(vec![Call { member: Some(0), request, response, began, ended: now() }]);
        let next = AtomicU64::new(1);
        let run = Arc::new(Run { calls, next, stop: AtomicBool::new(false) });
        let mut workers = JoinSet::new();
        for worker in 0..cluster.size() * WORKERS_PER_MEMBER {
            let member = worker % cluster.size();
            let random = StdRng::seed_from_u64(seed.wrapping_add(worker as u64));
            workers.spawn(run.clone().work(member, cluster.address(member).clone(), random));
        }
        Ok(Accounts { run, workers })
    }

    pub fn acknowledged(&self) -> usize {
        holdfast_rules::acknowledged(&self.run.calls.lock().expect("not poisoned"))
    }

    pub async fn stop(self) -> Vec<Call> {
        self.run.stop.store(true, Ordering::Relaxed);
        self.workers.join_all().await;
        std::mem::take(&mut *self.run.calls.lock().expect("not poisoned"))
    }
}

impl Run {
    async fn work(self: Arc<Run>, member: usize, endpoint: Address, mut random: StdRng) {
        let mut client = connect(&endpoint).await;
        let mut known: Vec<Pair> = Vec::new();
        while !self.stop.load(Ordering::Relaxed) {
            let done = if known.len() < ACCOUNTS || random.random_bool(0.4) {
                let serializable = random.random_bool(0.25);
                match self.read_all(member, &mut client, serializable).await {
                    Some(pairs) => {
                        known = pairs;
                        true
                    }
                    None => false,
                }
            } else {
                let from = random.random_range(0..ACCOUNTS);
                let to = (from + random.random_range(1..ACCOUNTS)) % ACCOUNTS;
                let before = [known[from].clone(), known[to].clone()];
                let found = self.transfer(member, &mut client, before, &mut random).await;
                for account in found.iter().flatten() {
                    let at = known.iter().position(|k| k.key == account.key);
                    known[at.expect("an account")] = account.clone();
                }
                found.is_some()
            };
            if done {
                tokio::time::sleep(PAUSE).await;
            } else {
                client = connect(&endpoint).await;
                tokio::time::sleep(PAUSE_AFTER_ERROR).await;
            }
        }
    }

    async fn read_all(
        &self,
        member: usize,
        client: &mut Client,
        serializable: bool,
    ) -> Option<Vec<Pair>> {
        let mut options = GetOptions::new().with_prefix();
        if serializable {
            options = options.with_serializable();
        }
        let response = self.record(
            member,
            Request::GetPrefix { prefix: PREFIX.to_owned(), serializable },
            async {
                let reply = client.get(PREFIX, Some(options)).await.ok()?;
                let pairs = reply.kvs().iter().map(pair).collect();
                Some(Response::Found { revision: reply.header()?.revision(), pairs })
            },
        );
        match response.await {
            Response::Found { pairs, .. } => Some(pairs),
            _ => None,
        }
    }

    /// Returns the new state of both accounts; `None` without a response.
    async fn transfer(
        &self,
        member: usize,
        client: &mut Client,
        before: [Pair; 2],
        random: &mut StdRng,
    ) -> Option<Vec<Pair>> {
        let number = self.next.fetch_add(1, Ordering::Relaxed);
        let transfer_amount = random.random_range(1..5);
        let [from, to] = [amount(&before[0].value), amount(&before[1].value)];
        let values = [
            format!("{} {}", from - transfer_amount, data::text(number)),
            format!("{} {}", to + transfer_amount, data::text(number)),
        ];
        let unchanged =
            |a: &Pair| Compare::mod_revision(a.key.as_str(), CompareOp::Equal, a.mod_revision);
        let put = |n: usize| TxnOp::put(before[n].key.as_str(), values[n].as_str(), None);
        let get = |n: usize| TxnOp::get(before[n].key.as_str(), None);
        let txn = Txn::new()
            .when([unchanged(&before[0]), unchanged(&before[1])])
            .and_then([put(0), put(1)])
            .or_else([get(0), get(1)]);
        let request = Request::Txn {
            compares: before.iter().map(|pair| (pair.key.clone(), pair.mod_revision)).collect(),
            puts: before.iter().map(|pair| pair.key.clone()).zip(values.clone()).collect(),
        };
        let response = self.record(member, request, async {
            let reply = client.txn(txn).await.ok()?;
            let revision = reply.header()?.revision();
            if reply.succeeded() {
                return Some(Response::Done { revision });
            }
            let mut found = Vec::new();
            for response in reply.op_responses() {
                if let TxnOpResponse::Get(got) = response {
                    found.extend(got.kvs().iter().map(pair));
                }
            }
            Some(Response::Conflict { revision, pairs: found })
        });
        match response.await {
            Response::Done { revision } => {
                let new = |n: usize| Pair {
                    key: before[n].key.clone(),
                    mod_revision: revision,
                    value: values[n].clone(),
                };
                Some(vec![new(0), new(1)])
            }
            Response::Conflict { pairs, .. } => Some(pairs),
            _ => None,
        }
    }

    async fn record(
        &self,
        member: usize,
        request: Request,
        call: impl Future<Output = Option<Response>>,
    ) -> Response {
        let began = now();
        let response = tokio::time::timeout(TIMEOUT, call).await.ok().flatten();
        let response = response.unwrap_or(Response::Unknown);
        let call =
            Call { member: Some(member), request, response: response.clone(), began, ended: now() };
        self.calls.lock().expect("not poisoned").push(call);
        response
    }
}

fn key(n: usize) -> String {
    format!("{PREFIX}{n}/{}", data::name(n))
}
