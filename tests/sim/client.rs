//! A client that makes one call at a time, each with a deadline, and never retries.

use std::rc::Rc;
use std::time::Duration;

use holdfast_harness::data;
use holdfast_messages::pb::etcdserverpb::ResponseHeader;
use holdfast_rules::{Call, Request, Response};
use hyper_util::rt::TokioIo;
use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};
use tonic::Status;
use tonic::transport::{Channel, Endpoint};

use crate::member::{self, CLIENT_PORT};
use crate::record::Record;

/// One deadline is shorter than the server's request timeout, the other longer.
pub const DEADLINES: [Duration; 2] = [Duration::from_secs(1), Duration::from_secs(8)];

pub struct Client {
    pub name: String,
    pub rng: StdRng,
    pub record: Rc<Record>,
    members: usize,
    member: usize,
    channel: Option<Channel>,
    calls: u64,
}

impl Client {
    pub fn new(name: String, seed: u64, members: usize, record: Rc<Record>) -> Client {
        let mut rng = StdRng::seed_from_u64(seed);
        let member = rng.random_range(0..members);
        Client { name, rng, record, members, member, channel: None, calls: 0 }
    }

    /// Another client on the same host, with its own member.
    pub fn twin(&mut self) -> Client {
        let name = format!("{}-twin", self.name);
        Client::new(name, self.rng.random(), self.members, self.record.clone())
    }

    pub fn is_stopping(&self) -> bool {
        self.record.stopping.get()
    }

    pub fn member(&self) -> usize {
        self.member
    }

    /// The next call goes to `member`, on a new connection.
    pub fn switch_to(&mut self, member: usize) {
        self.member = member;
        self.channel = None;
    }

    pub fn switch_to_any(&mut self) {
        let voters = self.members + usize::from(self.record.extra_is_voter.get());
        let member = self.rng.random_range(0..voters);
        self.switch_to(member);
    }

    pub fn channel(&mut self) -> Channel {
        let member = self.member;
        self.channel.get_or_insert_with(|| connect(member)).clone()
    }

    /// A value that no other call writes.
    pub fn unique_value(&mut self) -> String {
        data::text(self.unique_id())
    }

    /// An owner that no other call has.
    pub fn unique_owner(&mut self) -> String {
        data::owner(self.unique_id())
    }

    pub fn unique_id(&mut self) -> String {
        self.calls += 1;
        format!("{}-{}", self.name, self.calls)
    }

    pub async fn pause(&mut self, up_to: Duration) {
        let part: f64 = self.rng.random();
        tokio::time::sleep(up_to.mul_f64(part)).await;
    }

    pub fn draw_deadline(&mut self) -> Duration {
        DEADLINES[usize::from(self.rng.random_ratio(1, 3))]
    }

    /// Makes the call and records it. After an error, the next call goes to a random member.
    pub async fn call(
        &mut self,
        request: Request,
        call: impl Future<Output = Result<Reply, Status>>,
    ) -> Response {
        let deadline = self.draw_deadline();
        self.call_within(deadline, request, call).await
    }

    pub async fn call_within(
        &mut self,
        deadline: Duration,
        request: Request,
        call: impl Future<Output = Result<Reply, Status>>,
    ) -> Response {
        let (began, member) = (now(), self.member);
        // Recorded first, because the run may end while the call is open.
        let index = self.record.push(Call {
            member: Some(member),
            request: request.clone(),
            response: Response::Unknown,
            began,
            ended: Duration::MAX,
        });
        let ((header, response), error) = match tokio::time::timeout(deadline, call).await {
            Ok(Ok(reply)) => (reply, String::new()),
            Ok(Err(status)) => ((None, Response::Unknown), format!(": {}", status.message())),
            Err(_) => ((None, Response::Unknown), ": timed out".to_owned()),
        };
        if let Some(header) = header.filter(|header| header.revision > 0) {
            self.record.observe_revision(header.revision);
            let reconfigures =
                matches!(request, Request::PromoteMember { .. } | Request::RemoveMember { .. });
            if reconfigures || matches!(response, Response::Done { .. }) {
                self.record.observe_term(header.raft_term);
            }
        }
        let (name, took) = (&self.name, now().saturating_sub(began).as_millis());
        self.record.log(&format!("{name} m{member} {request:?} -> {response:?}{error} {took} ms"));
        if response == Response::Unknown {
            self.switch_to_any();
        }
        let call = &mut self.record.calls.borrow_mut()[index];
        (call.response, call.ended) = (response.clone(), now());
        response
    }
}

/// A response with its header.
pub type Reply = (Option<ResponseHeader>, Response);

/// Builds a response from the revision in `header`.
pub fn reply(header: Option<ResponseHeader>, response: impl FnOnce(i64) -> Response) -> Reply {
    (header, response(header.map_or(0, |header| header.revision)))
}

pub fn done(header: Option<ResponseHeader>) -> Reply {
    reply(header, |revision| Response::Done { revision })
}

pub fn text(bytes: &[u8]) -> String {
    String::from_utf8_lossy(bytes).into_owned()
}

pub fn now() -> Duration {
    turmoil::sim_elapsed().expect("clients are simulated")
}

pub fn connect(member: usize) -> Channel {
    let url = format!("http://{}:{CLIENT_PORT}", member::address(member));
    let endpoint = Endpoint::from_shared(url).expect("it is a URL");
    let connector = tower::service_fn(async |url| member::connect(url).await.map(TokioIo::new));
    endpoint.connect_timeout(Duration::from_secs(1)).connect_with_connector_lazy(connector)
}
