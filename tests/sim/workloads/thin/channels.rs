//! Holders whose sessions use Listen and Send. Each Send goes to any member, as behind a proxy, and the holder hangs up now and then.

use std::collections::BTreeSet;
use std::time::Duration;

use holdfast_messages::pb::holdfastpb::channels_client::ChannelsClient;
use holdfast_messages::pb::holdfastpb::session_request::{
    Attach, Enter, Leave, Open, Ping, Request, Want,
};
use holdfast_messages::pb::holdfastpb::session_response::Response;
use holdfast_messages::pb::holdfastpb::{ListenResponse, Reason, SendRequest, SessionRequest};
use holdfast_messages::reason::reason_of;
use holdfast_rules::polls::Hold;
use rand::RngExt;
use tokio::time::timeout;
use tonic::{Status, Streaming};

use super::{LONGEST_COPY_DELAY, PAUSE, RENEWAL_INTERVAL, THIN_PREFIX, TRUSTED};
use crate::client::{Client, now};

const TTL: Duration = Duration::from_secs(15);
const LONGEST_WORK: Duration = Duration::from_secs(2);
/// For a response to an Attach or a Ping.
const PATIENCE: Duration = Duration::from_secs(3);
/// Long enough for the session to count as absent.
const LONGEST_ABSENCE: Duration = Duration::from_secs(5);

/// A session with at most one request that it wants.
#[derive(Default)]
struct Session {
    /// 0 until it is open.
    lease: i64,
    epoch: u64,
    valid_until: Duration,
    last_id: u64,
    wants_last: bool,
    /// Its `ended` is when the work is done.
    hold: Option<Hold>,
    left: BTreeSet<u64>,
    /// The present channel, with its offset and the commands that are not confirmed.
    unconfirmed: SendRequest,
    pinged_at: Duration,
    is_pinging: bool,
}

/// Takes one lock again and again.
pub async fn channel_holders(mut client: Client) {
    let mut session = Session::default();
    while !client.is_stopping() {
        client.switch_to_any();
        let Err(status) = session.use_channel(&mut client).await else {
            client.pause(LONGEST_ABSENCE).await;
            continue;
        };
        client.record.log(&format!("{}: its channel has ended: {}", client.name, status.message()));
        if reason_of(&status) == Some(Reason::SessionEnded) {
            session.stop_work(&client);
            session = Session::default();
        }
        client.pause(PAUSE).await;
    }
    session.stop_work(&client);
}

fn lock_name() -> String {
    format!("{THIN_PREFIX}channels")
}

impl Session {
    /// Returns `Ok` if it hangs up by its own choice.
    async fn use_channel(&mut self, client: &mut Client) -> Result<(), Status> {
        let late = || Status::deadline_exceeded("a response is late");
        let mut news = timeout(PATIENCE, self.listen(client)).await.map_err(|_| late())??;
        while !client.is_stopping() && !client.rng.random_ratio(1, 60) {
            if self.is_pinging && now() > self.pinged_at + PATIENCE {
                return Err(late());
            }
            self.add_commands(client);
            self.send(client).await;
            while let Ok(message) = timeout(PAUSE / 2, next(&mut news)).await {
                let responses = message?.responses.into_iter().filter_map(|it| it.response);
                responses.for_each(|response| self.receive(client, response));
            }
        }
        Ok(())
    }

    async fn listen(&mut self, client: &mut Client) -> Result<Streaming<ListenResponse>, Status> {
        self.epoch = if self.lease == 0 { 1 } else { self.epoch + 1 };
        let ttl_seconds = TTL.as_secs().cast_signed();
        let request = Some(match self.lease {
            0 => Request::Open(Open { owner: client.unique_owner(), ttl_seconds }),
            lease => Request::Attach(Attach { lease, epoch: self.epoch, granted: Vec::new() }),
        });
        let (mut channels, sent) = (ChannelsClient::new(client.channel()), now());
        let mut news = channels.listen(SessionRequest { request }).await?.into_inner();
        (self.unconfirmed, self.is_pinging) = (SendRequest::default(), false);
        let mut responses = Vec::new();
        while !responses.iter().any(|it| matches!(it, Response::Attached(_))) {
            let message = next(&mut news).await?;
            self.unconfirmed.channel += &message.channel;
            responses.extend(message.responses.into_iter().filter_map(|it| it.response));
        }
        self.extend(client, sent);
        let mut named = BTreeSet::new();
        for response in responses {
            match &response {
                Response::Attached(attached) => self.lease = attached.lease,
                Response::Queued(queued) => named.extend([queued.id]),
                Response::Granted(granted) => named.extend([granted.id]),
                _ => {}
            }
            self.receive(client, response);
        }
        if !(self.wants_last && named.remove(&self.last_id)) {
            self.stop_work(client);
        }
        named.into_iter().for_each(|id| self.leave(id));
        Ok(news)
    }

    fn add_commands(&mut self, client: &Client) {
        if self.hold.as_ref().is_some_and(|hold| now() >= hold.ended.min(self.valid_until)) {
            self.release(client);
        }
        if !self.wants_last {
            (self.last_id, self.wants_last) = (self.last_id + 1, true);
            let want = Want { name: lock_name().into(), weight: 1, limit: 1, ..Want::default() };
            self.add(Request::Enter(Enter {
                id: self.last_id,
                wants: vec![want],
                ..Enter::default()
            }));
        }
        if !self.is_pinging && now() >= self.pinged_at + RENEWAL_INTERVAL {
            (self.pinged_at, self.is_pinging) = (now(), true);
            self.add(Request::Ping(Ping { id: 1 }));
        }
    }

    fn add(&mut self, command: Request) {
        self.unconfirmed.commands.push(SessionRequest { request: Some(command) });
    }

    fn leave(&mut self, id: u64) {
        self.add(Request::Leave(Leave { id, exit_code: None }));
    }

    fn release(&mut self, client: &Client) {
        self.stop_work(client);
        self.leave(self.last_id);
    }

    /// Makes one attempt. The next one has the same commands, and perhaps more.
    async fn send(&mut self, client: &mut Client) {
        if self.unconfirmed.commands.is_empty() {
            return;
        }
        if client.rng.random_ratio(1, 4) {
            let (mut twin, copy) = (client.twin(), self.unconfirmed.clone());
            tokio::task::spawn_local(async move {
                twin.pause(LONGEST_COPY_DELAY).await;
                send(&mut twin, copy).await;
            });
        }
        if send(&mut client.twin(), self.unconfirmed.clone()).await
            && !client.rng.random_ratio(1, 6)
        {
            self.unconfirmed.offset += self.unconfirmed.commands.len() as u64;
            self.unconfirmed.commands.clear();
        }
    }

    fn receive(&mut self, client: &mut Client, response: Response) {
        let is_repetition = match &response {
            Response::Queued(queued) => self.left.contains(&queued.id),
            Response::Granted(granted) => self.left.contains(&granted.id),
            Response::Refused(refused) => refused.reason() == Reason::IdInUse,
            Response::Renewed(_) => !self.is_pinging,
            _ => false,
        };
        if is_repetition {
            client
                .record
                .violation(format!("a command of a channel took effect twice: {response:?}"));
        }
        let is_wanted = |id| self.wants_last && id == self.last_id;
        match response {
            Response::Granted(granted) if is_wanted(granted.id) && self.hold.is_none() => {
                let (began, work) = (now(), LONGEST_WORK.mul_f64(client.rng.random()));
                self.hold = Some(Hold {
                    name: lock_name(),
                    token: granted.token,
                    began,
                    ended: began + work,
                });
                client.record.thin.borrow_mut().channel_grants += 1;
            }
            Response::Lost(lost) if is_wanted(lost.id) => self.release(client),
            Response::Refused(refused) if is_wanted(refused.id) => self.stop_work(client),
            Response::Left(left) => self.left.extend([left.id]),
            Response::Renewed(_) => {
                self.is_pinging = false;
                self.extend(client, self.pinged_at);
            }
            _ => {}
        }
    }

    /// A hold whose validity has run out stays ended.
    fn extend(&mut self, client: &Client, sent: Duration) {
        if self.hold.is_some() && now() >= self.valid_until {
            self.release(client);
        }
        self.valid_until = sent + TTL.mul_f64(TRUSTED);
    }

    /// Gives the request up, and records for how long its work has relied on the lock.
    fn stop_work(&mut self, client: &Client) {
        self.wants_last = false;
        let hold = self.hold.take().map(|hold| Hold { ended: now().min(self.valid_until), ..hold });
        client.record.polls.borrow_mut().holds.extend(hold);
    }
}

async fn next(news: &mut Streaming<ListenResponse>) -> Result<ListenResponse, Status> {
    news.message().await?.ok_or_else(|| Status::unavailable("the response has ended"))
}

/// Returns whether the commands are confirmed.
async fn send(client: &mut Client, request: SendRequest) -> bool {
    let mut channels = ChannelsClient::new(client.channel());
    let sent = timeout(RENEWAL_INTERVAL, channels.send(request)).await;
    if let Ok(Err(status)) = &sent
        && reason_of(status) == Some(Reason::BadRequest)
    {
        client.record.violation(format!("a correct Send is refused: {status}"));
    }
    matches!(sent, Ok(Ok(_)))
}
