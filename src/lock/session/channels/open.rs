//! The channels that this member serves, and the order of their commands.
//!
//! Invariant: a stream receives the commands of its client in order and once each, however often and in whatever order their
//! calls arrive.

use std::fmt;
use std::sync::{Arc, Mutex, OnceLock};

use foldhash::HashMap;
use futures::{Stream, StreamExt, stream};
use prost::Message;
use tokio::sync::mpsc;
use tokio_stream::wrappers::ReceiverStream;
use tonic::{Code, Status};

use holdfast_base::sync::locked;
use holdfast_base::types::{LeaseId, MemberId};
use holdfast_fairness::budget::Charge;
use holdfast_fairness::fair::{self, Flow};
use holdfast_grpc::status::bad_request;
use holdfast_messages::pb::holdfastpb::{Reason, SessionRequest};
use holdfast_messages::reason::own_status;
use holdfast_node::Node;

/// The name of a channel.
#[derive(Clone, Copy)]
pub(super) struct Address {
    pub member: MemberId,
    secret: u128,
}

impl Address {
    /// A new one on this member.
    pub fn random(node: &Node) -> Address {
        let secret = u128::from(node.new_claim()) << 64 | u128::from(node.new_claim());
        Address { member: node.identity().member_id, secret }
    }

    pub fn parse(text: &str) -> Result<Address, Status> {
        let parsed = text.split_once('-').and_then(|(member, secret)| {
            let member = MemberId(u64::from_str_radix(member, 16).ok()?);
            Some(Address { member, secret: u128::from_str_radix(secret, 16).ok()? })
        });
        parsed.ok_or_else(|| bad_request("`channel` is not that of a call of Listen".to_owned()))
    }
}

impl fmt::Display for Address {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{:x}-{:032x}", self.member.0, self.secret)
    }
}

/// The limit of streams bounds their number.
#[derive(Default)]
pub(super) struct OpenChannels(Mutex<HashMap<u128, Arc<Channel>>>);

pub(super) struct Channel {
    /// It has room for the commands of one call. Further calls wait.
    inbox: mpsc::Sender<(Vec<SessionRequest>, Charge)>,
    /// How many commands the inbox has received.
    received: Mutex<u64>,
    lease: OnceLock<LeaseId>,
    /// An empty charge to the connection of Listen.
    memory: Charge,
    /// That connection's turns at the scheduler.
    pub flow: Option<Arc<Flow>>,
}

/// Keeps a channel open until it is dropped.
pub(super) struct Listed {
    all: Arc<OpenChannels>,
    secret: u128,
    channel: Arc<Channel>,
}

impl OpenChannels {
    /// Opens a channel, and also returns its commands. Those that wait are charged to `memory`.
    pub fn add(
        self: &Arc<Self>,
        Address { secret, .. }: Address,
        memory: Charge,
    ) -> (Listed, impl Stream<Item = SessionRequest> + Send + use<>) {
        let (inbox, lists) = mpsc::channel(1);
        let (received, lease, flow) = (Mutex::new(0), OnceLock::new(), fair::current());
        let channel = Arc::new(Channel { inbox, received, lease, memory, flow });
        locked(&self.0).insert(secret, channel.clone());
        let commands = ReceiverStream::new(lists).flat_map(|(list, charge)| {
            stream::iter(list).inspect(move |_| {
                let _until_all_are_read = &charge;
            })
        });
        (Listed { all: self.clone(), secret, channel }, commands)
    }

    pub fn find(&self, address: Address) -> Result<Arc<Channel>, Status> {
        locked(&self.0).get(&address.secret).cloned().ok_or_else(ended)
    }
}

impl Channel {
    /// That of its session, once that is attached.
    pub fn lease(&self) -> Option<LeaseId> {
        self.lease.get().copied()
    }

    /// Adds those of `commands` that are new. The client has sent `offset` others before them. If this is cancelled, it has
    /// added none.
    pub async fn push(&self, offset: u64, mut commands: Vec<SessionRequest>) -> Result<(), Status> {
        if commands.is_empty() {
            return Ok(());
        }
        // Before the wait, because a call that another member has passed on is charged nowhere else here.
        let mut charge = self.memory.sibling();
        charge.resize(commands.iter().map(|it| size_of_val(it) + it.encoded_len()).sum());
        let room = self.inbox.reserve().await.map_err(|_| ended())?;
        let mut received = locked(&self.received);
        let Some(known) = received.checked_sub(offset) else {
            let text = format!("the offset is {offset}, but only {received} commands have arrived");
            return Err(bad_request(text));
        };
        commands.drain(..commands.len().min(known.try_into().unwrap_or(usize::MAX)));
        *received += commands.len() as u64;
        room.send((commands, charge));
        Ok(())
    }
}

impl Listed {
    pub fn set_lease(&self, lease: LeaseId) {
        self.channel.lease.get_or_init(|| lease);
    }
}

impl Drop for Listed {
    fn drop(&mut self) {
        locked(&self.all.0).remove(&self.secret);
    }
}

fn ended() -> Status {
    let text = "the channel has ended: attach the session with a new call of Listen";
    own_status(Code::Aborted, Reason::Superseded, text)
}

#[cfg(test)]
mod tests {
    use futures::FutureExt;

    use super::*;
    use holdfast_messages::pb::holdfastpb::session_request::{Ping, Request};
    use holdfast_messages::reason::reason_of;

    fn pings(ids: std::ops::Range<u64>) -> Vec<SessionRequest> {
        ids.map(|id| SessionRequest { request: Some(Request::Ping(Ping { id })) }).collect()
    }

    #[test]
    fn repeated_and_overlapping_calls_add_each_command_once_and_a_gap_is_refused() {
        let (all, address) = (Arc::<OpenChannels>::default(), Address::parse("1-2").unwrap());
        let (listed, mut commands) = all.add(address, Charge::default());
        let mut read = Vec::new();
        for (ids, is_accepted) in
            [(0..2, true), (0..2, true), (3..4, false), (1..5, true), (0..3, true), (5..6, true)]
        {
            let channel = all.find(address).unwrap();
            let pushed = channel.push(ids.start, pings(ids)).now_or_never().unwrap();
            assert_eq!(pushed.is_ok(), is_accepted);
            read.extend(std::iter::from_fn(|| commands.next().now_or_never()?));
        }
        assert_eq!(read, pings(0..6));

        drop(listed);
        assert_eq!(commands.next().now_or_never(), Some(None));
        assert_eq!(all.find(address).err().and_then(|it| reason_of(&it)), Some(Reason::Superseded));
    }

    #[test]
    fn a_call_that_gives_up_at_a_full_inbox_adds_nothing() {
        let (all, address) = (Arc::<OpenChannels>::default(), Address::parse("1-2").unwrap());
        let (listed, mut commands) = all.add(address, Charge::default());
        let push = |ids: std::ops::Range<u64>| {
            listed.channel.push(ids.start, pings(ids)).now_or_never().map(Result::unwrap)
        };
        let mut read = || Vec::from_iter(std::iter::from_fn(|| commands.next().now_or_never()?));
        assert_eq!((push(0..1), push(1..2)), (Some(()), None));
        assert_eq!(read(), pings(0..1));
        assert_eq!((push(1..3), read()), (Some(()), pings(1..3)));
    }
}
