//! Clients that add, update, try to promote and remove learners, and clients that list the members.
//!
//! Learners never start, and only the nemesis changes voters. Each add and each update has unique URLs, so a list
//! shows which of them were applied. A client changes only its own learners, one call at a time, and removes a
//! learner after an update with an unknown outcome. The changes of one learner therefore form a sequence.

use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

use etcd_client::{Client, Error, MemberAddOptions};
use holdfast_e2e::addresses::{Address, Addresses, connect};
use holdfast_e2e::data;
use holdfast_e2e::timestamp::now;
use holdfast_e2e::wire::{self, WireClient};
use holdfast_rules::membership::{MAX_LEARNERS, NOT_FOUND};
use holdfast_rules::{Call, Member, Request, Response};
use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};
use tokio::task::JoinSet;
use tonic::{Code, Status};

/// One more than the learner limit.
const LEARNER_CLIENTS: usize = MAX_LEARNERS + 1;
const READERS_PER_MEMBER: usize = 3;
pub const PREFIX: &str = "m/";

/// A leader probes all members before a change, and waits 2 s for an unresponsive one.
const TIMEOUT: Duration = Duration::from_secs(4);
const READ_TIMEOUT: Duration = Duration::from_secs(2);
const BETWEEN_CHANGES_MS: std::ops::Range<u64> = 5..60;
const BETWEEN_READS: Duration = Duration::from_millis(8);
const PAUSE_AFTER_ERROR: Duration = Duration::from_millis(50);
/// A joining member must name all members, so clients pause while one has not started, at most for this long.
const JOIN_TIMEOUT: Duration = Duration::from_secs(8);
/// All members must agree within this time after the last request. An abandoned change may still be applied for 7
/// s.
const SETTLE_TIMEOUT: Duration = Duration::from_secs(20);

/// The running clients.
pub struct Clients {
    run: Arc<Run>,
    clients: JoinSet<()>,
}

struct Run {
    endpoints: Vec<Address>,
    calls: Mutex<Vec<Call>>,
    /// Counters that make URLs and keys unique.
    urls: AtomicUsize,
    keys: AtomicUsize,
    stop: AtomicBool,
}

impl Clients {
    pub fn start(cluster: &Addresses, seed: u64) -> Clients {
        let endpoints = cluster.all().to_vec();
        let run = Arc::new(Run {
            endpoints,
            calls: Mutex::default(),
            urls: AtomicUsize::new(0),
            keys: AtomicUsize::new(0),
            stop: AtomicBool::new(false),
        });
        let mut clients = JoinSet::new();
        let random = |client: usize| StdRng::seed_from_u64(seed.wrapping_add(client as u64));
        for number in 0..LEARNER_CLIENTS {
            let (run, random) = (run.clone(), random(number));
            clients
                .spawn(async move { LearnerClient::new(&run, number, random).await.work().await });
        }
        for reader in 0..cluster.size() * READERS_PER_MEMBER {
            let random = random(LEARNER_CLIENTS + reader);
            clients.spawn(run.clone().read(reader % cluster.size(), random));
        }
        Clients { run, clients }
    }

    pub fn acknowledged(&self) -> usize {
        holdfast_rules::acknowledged(&self.run.calls.lock().expect("not poisoned"))
    }

    /// Removes all learners and returns all calls. The last calls are each member's final list, taken when all
    /// agree or the time is up.
    pub async fn stop(self) -> Vec<Call> {
        self.run.stop.store(true, Ordering::Relaxed);
        self.clients.join_all().await;
        let last = self.run.settle().await;
        let mut calls = std::mem::take(&mut *self.run.calls.lock().expect("not poisoned"));
        calls.extend(last);
        calls
    }
}

impl Run {
    async fn call(
        &self,
        member: usize,
        request: Request,
        timeout: Duration,
        call: impl Future<Output = Result<Response, Status>>,
    ) -> Call {
        let began = now();
        let response = match tokio::time::timeout(timeout, call).await {
            Ok(Ok(response)) => response,
            Ok(Err(status)) => classify(&status),
            Err(_) => Response::Unknown,
        };
        Call { member: Some(member), request, response, began, ended: now() }
    }

    fn record(&self, call: Call) -> Response {
        let response = call.response.clone();
        self.calls.lock().expect("not poisoned").push(call);
        response
    }

    async fn list(&self, member: usize, wire: &WireClient, request: Request) -> Call {
        let linearizable = matches!(request, Request::ListMembers { linearizable: true });
        self.call(member, request, READ_TIMEOUT, async {
            let list = wire.member_list(linearizable).await?;
            Ok(Response::Members { list: list.into_iter().map(member_from_wire).collect() })
        })
        .await
    }

    async fn read(self: Arc<Run>, member: usize, mut random: StdRng) {
        let wire = WireClient::lazy(&self.endpoints[member]);
        while !self.stop.load(Ordering::Relaxed) {
            let call = if random.random_bool(0.1) {
                let key =
                    format!("{PREFIX}{}", data::name(self.keys.fetch_add(1, Ordering::Relaxed)));
                let request = Request::Put { key: key.clone(), value: String::new(), lease: 0 };
                let put = async { Ok(Response::Done { revision: wire.put(key, "").await? }) };
                self.call(member, request, READ_TIMEOUT, put).await
            } else {
                let linearizable = random.random_bool(0.6);
                self.list(member, &wire, Request::ListMembers { linearizable }).await
            };
            let pause = match self.record(call) {
                Response::Unknown => PAUSE_AFTER_ERROR,
                _ => BETWEEN_READS,
            };
            tokio::time::sleep(pause).await;
        }
    }

    /// Waits until all members return the same list without a learner.
    async fn settle(&self) -> Vec<Call> {
        let since = Instant::now();
        loop {
            let mut last = Vec::new();
            for (member, endpoint) in self.endpoints.iter().enumerate() {
                last.push(
                    self.list(member, &WireClient::lazy(endpoint), Request::FinalMembers).await,
                );
            }
            let settled = last.iter().all(|call| {
                let list = call.list();
                list.is_some_and(|list| list.iter().all(|m| !m.learner)) && list == last[0].list()
            });
            if settled || since.elapsed() > SETTLE_TIMEOUT {
                return last;
            }
            // A change may have been applied after its client stopped.
            let learner = |m: &&Member| m.learner;
            let leftover = last.iter().filter_map(Call::list).flatten().find(learner).map(|m| m.id);
            if let Some(id) = leftover {
                let mut client = connect(&self.endpoints[0]).await;
                let remove = async {
                    let response = client.member_remove(id).await.map_err(status)?;
                    Ok(Response::Members { list: members_of(response.members()) })
                };
                let call = self.call(0, Request::RemoveMember { id }, TIMEOUT, remove).await;
                self.record(call);
            }
            tokio::time::sleep(PAUSE_AFTER_ERROR).await;
        }
    }
}

/// A client that owns at most one learner.
struct LearnerClient<'a> {
    run: &'a Run,
    /// Distinguishes its URLs from those of other clients.
    number: usize,
    random: StdRng,
    member: usize,
    client: Client,
    /// The last member list that it received.
    list: Vec<Member>,
}

impl<'a> LearnerClient<'a> {
    async fn new(run: &'a Run, number: usize, random: StdRng) -> LearnerClient<'a> {
        let client = connect(&run.endpoints[0]).await;
        LearnerClient { run, number, random, member: 0, client, list: Vec::new() }
    }

    fn stopped(&self) -> bool {
        self.run.stop.load(Ordering::Relaxed)
    }

    async fn work(&mut self) {
        while !self.stopped() {
            self.switch_member().await;
            // Remove learners from additions with unknown outcomes.
            for id in self.own_learners() {
                self.remove(id).await;
            }
            let urls = vec![self.url()];
            match self.change(Request::AddLearner { urls: urls.clone(), taken: false }).await {
                Response::Added { id, .. } => self.exercise(id, urls).await,
                _ => tokio::time::sleep(PAUSE_AFTER_ERROR).await,
            }
        }
        self.switch_member().await;
        for id in self.own_learners() {
            self.remove(id).await;
        }
    }

    /// Makes random changes to the learner, and then removes it.
    async fn exercise(&mut self, id: u64, mut urls: Vec<String>) {
        for _ in 0..self.random.random_range(1..7) {
            let request = match self.random.random_range(0..10) {
                0..5 => Request::UpdateMember { id, urls: vec![self.url()] },
                5..7 => Request::PromoteMember { id },
                7 => {
                    let mut urls = [&urls[..], &[self.url()]].concat();
                    urls.sort_unstable();
                    Request::AddLearner { urls, taken: true }
                }
                _ => {
                    let unknown_id = self.random.random();
                    self.request_for_unknown_member(unknown_id)
                }
            };
            match (self.change(request.clone()).await, request) {
                (Response::Members { .. }, Request::UpdateMember { urls: new, .. }) => urls = new,
                // The learner's URLs are now unknown.
                (Response::Unknown, Request::UpdateMember { .. }) => break,
                _ => {}
            }
            if self.stopped() {
                break;
            }
        }
        self.remove(id).await;
        if self.random.random_bool(0.3) && !self.stopped() {
            let request = self.request_for_unknown_member(id);
            self.change(request).await;
        }
    }

    /// A change of a member that does not exist.
    fn request_for_unknown_member(&mut self, id: u64) -> Request {
        match self.random.random_range(0..3) {
            0 => Request::UpdateMember { id, urls: vec![self.url()] },
            1 => Request::PromoteMember { id },
            _ => Request::RemoveMember { id },
        }
    }

    /// Retries the removal of a learner; once the workload stops, only for a limited time.
    async fn remove(&mut self, id: u64) {
        let mut stopped = None;
        loop {
            match self.change(Request::RemoveMember { id }).await {
                Response::Members { .. } => return,
                Response::Rejected { text, .. } if text == NOT_FOUND.1 => return,
                _ => tokio::time::sleep(PAUSE_AFTER_ERROR).await,
            }
            if self.stopped() && stopped.get_or_insert_with(Instant::now).elapsed() > SETTLE_TIMEOUT
            {
                return;
            }
        }
    }

    /// Makes a change through some member.
    async fn change(&mut self, request: Request) -> Response {
        let pause = self.random.random_range(BETWEEN_CHANGES_MS);
        tokio::time::sleep(Duration::from_millis(pause)).await;
        self.wait_for_joining_member().await;
        let client = &mut self.client;
        let call = async {
            match request.clone() {
                Request::AddLearner { urls, .. } => {
                    let options = Some(MemberAddOptions::new().with_is_learner());
                    let response = client.member_add(urls, options).await.map_err(status)?;
                    let id = response.member().map_or(0, etcd_client::Member::id);
                    return Ok(Response::Added { id, list: members_of(response.member_list()) });
                }
                Request::UpdateMember { id, urls } => {
                    client.member_update(id, urls).await.map(|a| members_of(a.members()))
                }
                Request::PromoteMember { id } => {
                    client.member_promote(id).await.map(|a| members_of(a.members()))
                }
                Request::RemoveMember { id } => {
                    client.member_remove(id).await.map(|a| members_of(a.members()))
                }
                request => unreachable!("no change: {request:?}"),
            }
            .map(|list| Response::Members { list })
            .map_err(status)
        };
        let call = self.run.call(self.member, request.clone(), TIMEOUT, call).await;
        if let Some(list) = call.list() {
            self.list = list.to_vec();
        }
        let response = self.run.record(call);
        if response == Response::Unknown {
            self.switch_member().await;
        }
        response
    }

    /// Switches to a member that returns a member list.
    async fn switch_member(&mut self) {
        loop {
            self.member = self.random.random_range(0..self.run.endpoints.len());
            let endpoint = &self.run.endpoints[self.member];
            self.client = connect(endpoint).await;
            let request = Request::ListMembers { linearizable: true };
            let call = self.run.list(self.member, &WireClient::lazy(endpoint), request).await;
            let list = call.list().map(<[Member]>::to_vec);
            self.run.record(call);
            if let Some(list) = list {
                self.list = list;
                return;
            }
            tokio::time::sleep(PAUSE_AFTER_ERROR).await;
        }
    }

    async fn wait_for_joining_member(&mut self) {
        let since = Instant::now();
        while self.list.iter().any(|m| !m.learner && !m.started) && since.elapsed() < JOIN_TIMEOUT {
            tokio::time::sleep(PAUSE_AFTER_ERROR).await;
            self.switch_member().await;
        }
    }

    /// A unique URL. Most are unroutable and fail at once; some are on the members' network and time out.
    fn url(&mut self) -> String {
        let number = self.run.urls.fetch_add(1, Ordering::Relaxed);
        let network = if self.random.random_range(0..40) == 0 { "10.77.0" } else { "10.78.0" };
        format!("http://{network}.{}:{}", 200 + self.number, 1024 + number % 60_000)
    }

    /// The learners in the last list that have this client's URLs.
    fn own_learners(&self) -> Vec<u64> {
        let host = format!(".{}:", 200 + self.number);
        let own = |m: &&Member| m.learner && m.urls.iter().any(|url| url.contains(&host));
        self.list.iter().filter(own).map(|m| m.id).collect()
    }
}

fn member_from_wire(member: wire::Member) -> Member {
    let wire::Member { id, name, peer_ur_ls: mut urls, is_learner: learner, .. } = member;
    urls.sort_unstable();
    Member { id, urls, learner, started: !name.is_empty() }
}

pub fn members_of(members: &[etcd_client::Member]) -> Vec<Member> {
    let listed = members.iter().map(|member| {
        let mut urls = member.peer_urls().to_vec();
        urls.sort_unstable();
        let (id, learner, started) = (member.id(), member.is_learner(), !member.name().is_empty());
        Member { id, urls, learner, started }
    });
    listed.collect()
}

fn status(error: Error) -> Status {
    match error {
        Error::GRpcStatus(status) => *Box::new(status),
        other => Status::unavailable(other.to_string()),
    }
}

/// Classifies an error as a definite rejection or an unknown outcome.
fn classify(status: &Status) -> Response {
    let text = status.message().to_owned();
    let definite = match status.code() {
        Code::InvalidArgument | Code::FailedPrecondition | Code::NotFound => true,
        Code::Unknown => text.contains("re-configuration failed"),
        Code::Unavailable => text.contains("unhealthy cluster"),
        _ => false,
    };
    match definite {
        true => Response::Rejected { code: status.code() as i32, text },
        false => Response::Unknown,
    }
}
