//! Clients that attach keys to a lease, renew it for a while, and then revoke it or let it expire.

use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use etcd_client::{Client, LeaseGrantOptions, PutOptions, ResponseHeader};
use holdfast_e2e::addresses::{Addresses, connect};
use holdfast_e2e::data;
use holdfast_e2e::holders::keep_alive;
use holdfast_e2e::timestamp::now;
use holdfast_rules::{Call, Request, Response};
use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};
use tokio::task::JoinSet;

pub const PREFIX: &str = "l/";
const CLIENTS_PER_MEMBER: usize = 40;
const TIMEOUT: Duration = Duration::from_secs(2);
const PAUSE_AFTER_ERROR: Duration = Duration::from_millis(50);

pub struct Clients {
    run: Arc<Run>,
    clients: JoinSet<()>,
}

struct Run {
    /// One for each member. With a connection for each lease, TLS handshakes would be most of the load.
    connections: Vec<Client>,
    calls: Mutex<Vec<Call>>,
    stop: AtomicBool,
}

impl Clients {
    pub async fn start(cluster: &Addresses, seed: u64) -> Clients {
        let connections = futures::future::join_all(cluster.all().iter().map(connect)).await;
        let run =
            Arc::new(Run { connections, calls: Mutex::default(), stop: AtomicBool::new(false) });
        let mut clients = JoinSet::new();
        for client in 0..cluster.size() * CLIENTS_PER_MEMBER {
            let random = StdRng::seed_from_u64(seed.wrapping_add(client as u64));
            clients.spawn(run.clone().work(client, random));
        }
        Clients { run, clients }
    }

    pub fn acknowledged(&self) -> usize {
        holdfast_rules::acknowledged(&self.run.calls.lock().expect("not poisoned"))
    }

    pub async fn stop(self) -> Vec<Call> {
        self.run.stop.store(true, Ordering::Relaxed);
        self.clients.join_all().await;
        std::mem::take(&mut *self.run.calls.lock().expect("not poisoned"))
    }
}

impl Run {
    /// The main loop of a client, which uses one lease at a time.
    async fn work(self: Arc<Run>, client: usize, mut random: StdRng) {
        let mut turn = 0;
        while !self.stop.load(Ordering::Relaxed) {
            turn += 1;
            let lease = i64::try_from(client * 1_000_000 + turn).expect("the number fits") + 1;
            let member = random.random_range(0..self.connections.len());
            let mut session = Session { run: &self, member, lease, random: &mut random };
            session.work().await;
        }
    }
}

struct Session<'a> {
    run: &'a Run,
    member: usize,
    lease: i64,
    random: &'a mut StdRng,
}

impl Session<'_> {
    fn client(&mut self) -> Client {
        self.member = self.random.random_range(0..self.run.connections.len());
        self.run.connections[self.member].clone()
    }

    async fn work(&mut self) {
        let (lease, ttl) = (self.lease, self.random.random_range(2..5));
        let alive = || Response::Lease { id: lease, ttl_seconds: ttl };
        let mut client = self.client();
        let mut leases = client.clone();
        let granted = self.record(Request::Grant { ttl_seconds: ttl }, async {
            let options = LeaseGrantOptions::new().with_id(lease);
            classify(leases.lease_grant(ttl, Some(options)).await.map(|_| alive()))
        });
        if granted.await != alive() {
            tokio::time::sleep(PAUSE_AFTER_ERROR).await;
            return;
        }
        for n in 0..self.random.random_range(1..4) {
            let key = format!("{PREFIX}{}", data::name((lease, n)));
            let value = data::text((lease, n));
            let mut keys = client.clone();
            self.record(Request::Put { key: key.clone(), value: value.clone(), lease }, async {
                let options = PutOptions::new().with_lease(lease);
                classify(
                    keys.put(key, value, Some(options))
                        .await
                        .map(|response| done(response.header())),
                )
            })
            .await;
        }
        for _ in 0..self.random.random_range(0..20) {
            let pause = self.random.random_range(50..400);
            tokio::time::sleep(Duration::from_millis(pause)).await;
            if self.run.stop.load(Ordering::Relaxed) {
                break;
            }
            let mut leases = client.clone();
            let renewed = if self.random.random_bool(0.8) {
                self.record(Request::KeepAlive { lease }, async {
                    match keep_alive(&mut leases, lease).await {
                        Some(true) => alive(),
                        Some(false) => Response::LeaseNotFound,
                        None => Response::Unknown,
                    }
                })
                .await
            } else {
                self.record(Request::TimeToLive { lease }, async {
                    let remaining = leases.lease_time_to_live(lease, None).await;
                    // The remaining whole seconds: 0 in the last second, -1 after expiry.
                    classify(remaining.map(|remaining| match remaining.ttl() {
                        ttl_seconds @ 0.. => Response::Lease { id: lease, ttl_seconds },
                        _ => Response::LeaseNotFound,
                    }))
                })
                .await
            };
            match renewed {
                Response::LeaseNotFound => return,
                Response::Unknown => client = self.client(),
                _ => {}
            }
        }
        if self.random.random_bool(0.3) {
            self.record(Request::Revoke { lease }, async {
                classify(client.lease_revoke(lease).await.map(|response| done(response.header())))
            })
            .await;
        } else if !self.run.stop.load(Ordering::Relaxed) {
            // The lease expires while the client uses its next ones.
            let pause = self.random.random_range(0..200);
            tokio::time::sleep(Duration::from_millis(pause)).await;
        }
    }

    async fn record(&self, request: Request, call: impl Future<Output = Response>) -> Response {
        let began = now();
        let response = tokio::time::timeout(TIMEOUT, call).await.unwrap_or(Response::Unknown);
        let (member, ended) = (Some(self.member), now());
        let call = Call { member, request, response: response.clone(), began, ended };
        self.run.calls.lock().expect("not poisoned").push(call);
        response
    }
}

fn done(header: Option<&ResponseHeader>) -> Response {
    Response::Done { revision: header.map_or(0, ResponseHeader::revision) }
}

/// Separates the error for a missing lease from errors with an unknown outcome.
fn classify(result: Result<Response, etcd_client::Error>) -> Response {
    match result {
        Ok(response) => response,
        Err(etcd_client::Error::GRpcStatus(status))
            if status.message().contains("requested lease not found") =>
        {
            Response::LeaseNotFound
        }
        Err(_) => Response::Unknown,
    }
}
