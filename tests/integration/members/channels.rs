//! Channels and Changes in gRPC. `tests/clients/test_http_*.py` has their form in JSON.

use futures::future::join_all;
use prost::Message;
use tonic::Streaming;

use super::failover::leader_of;
use super::*;
use holdfast_messages::pb::etcdserverpb::MoveLeaderRequest;
use holdfast_messages::pb::etcdserverpb::maintenance_client::MaintenanceClient;
use holdfast_messages::pb::holdfastpb::changes_client::ChangesClient;
use holdfast_messages::pb::holdfastpb::channels_client::ChannelsClient;
use holdfast_messages::pb::holdfastpb::follow_request::{Group, Subject};
use holdfast_messages::pb::holdfastpb::session_request::{Enter, Leave, Open, Request, Want};
use holdfast_messages::pb::holdfastpb::session_response::Response;
use holdfast_messages::pb::holdfastpb::{
    FollowRequest, FollowResponse, ListenResponse, SendRequest, SessionRequest,
};

struct Session {
    news: Streaming<ListenResponse>,
    unread: std::vec::IntoIter<Response>,
    channel: String,
    offset: u64,
}

impl Session {
    async fn open(member: &Running) -> Session {
        let request = Some(Request::Open(Open { owner: "me".into(), ttl_seconds: 600 }));
        let mut client = ChannelsClient::new(member.connect().await);
        let mut news = client.listen(SessionRequest { request }).await.unwrap().into_inner();
        let channel = within("a channel", news.message()).await.unwrap().unwrap().channel;
        Session { news, unread: Vec::new().into_iter(), channel, offset: 0 }
    }

    async fn send(&mut self, member: &Running, commands: Vec<Request>) {
        let commands =
            Vec::from_iter(commands.into_iter().map(|it| SessionRequest { request: Some(it) }));
        let (channel, offset) = (self.channel.clone(), self.offset);
        self.offset += commands.len() as u64;
        let request = SendRequest { channel, offset, commands, ..Default::default() };
        ChannelsClient::new(member.connect().await).send(request).await.unwrap();
    }

    /// The id of the next grant.
    async fn granted(&mut self) -> u64 {
        loop {
            match self.unread.next() {
                Some(Response::Granted(granted)) => return granted.id,
                Some(Response::Queued(_) | Response::Left(_)) => {}
                Some(other) => panic!("not granted: {other:?}"),
                None => {
                    let news = within("news", self.news.message()).await.unwrap().unwrap();
                    let responses = news.responses.into_iter().filter_map(|it| it.response);
                    self.unread = Vec::from_iter(responses).into_iter();
                }
            }
        }
    }
}

fn enter(id: u64, name: &'static str, (weight, limit): (u32, u32)) -> Request {
    let want = Want { name: name.into(), weight, limit, value: worker_id(id) };
    Request::Enter(Enter { id, wants: vec![want], ..Default::default() })
}

fn worker_id(number: u64) -> Bytes {
    format!("host-{number}.example:12345").into()
}

#[tokio::test]
async fn a_channel_outlasts_a_leader_and_takes_commands_at_any_member() {
    let mut members = cluster(3, &[]).await;
    latest(&members[0]).await;
    let leader = members.remove(leader_of(&members).await);
    let mut session = Session::open(&members[0]).await;
    session.send(&leader, vec![enter(1, "a", (1, 1)), enter(2, "a", (1, 1))]).await;
    assert_eq!(session.granted().await, 1);
    let successor = members[1].node().identity().member_id.0;
    let request = MoveLeaderRequest { target_id: successor };
    let mut maintenance = MaintenanceClient::new(leader.connect().await);
    maintenance.move_leader(request).await.unwrap();
    session.send(&members[1], vec![Request::Leave(Leave { id: 1, exit_code: None })]).await;
    assert_eq!(session.granted().await, 2);
}

/// The next message about the group.
async fn group_news(stream: &mut Streaming<FollowResponse>) -> FollowResponse {
    loop {
        let message = within("an update", stream.message()).await.unwrap().unwrap();
        if message.group.is_some() {
            return message;
        }
    }
}

#[tokio::test]
async fn a_join_in_a_large_group_sends_each_worker_one_id_and_its_own_shards() {
    const WORKERS: u64 = 400;
    const SHARDS: u32 = 1_000;
    let members = cluster(1, &[]).await;
    let member = &members[0];
    latest(member).await;
    let mut session = Session::open(member).await;
    let join = |id| enter(id, "g/workers", (SHARDS + 1, u32::MAX));
    session.send(member, (1..=WORKERS).map(join).collect()).await;
    for _ in 0..WORKERS {
        session.granted().await;
    }
    let client = ChangesClient::new(member.connect().await);
    let follow = async |id| {
        let group = Group { name: "g".into(), member: worker_id(id), shards: SHARDS };
        let request = FollowRequest { subject: Some(Subject::Group(group)), cursor: String::new() };
        client.clone().follow(request).await.unwrap().into_inner()
    };
    let mut streams = join_all((1..=WORKERS).map(follow)).await;
    let before = join_all(streams.iter_mut().map(group_news)).await;

    session.send(member, vec![join(WORKERS + 1)]).await;
    let mut after = join_all(streams.iter_mut().map(group_news)).await;
    after.push(group_news(&mut follow(WORKERS + 1).await).await);
    let sent_bytes: usize = after.iter().map(Message::encoded_len).sum();
    println!("one join has sent {sent_bytes} bytes");
    assert!(sent_bytes < 128 * after.len(), "{sent_bytes}");

    let shards = |it: &FollowResponse| it.group.as_ref().unwrap().shards.clone();
    let mut all = Vec::from_iter(after.iter().flat_map(shards));
    all.sort_unstable();
    assert!(all.into_iter().eq(0..SHARDS));
    assert!(after.iter().all(|it| matches!(shards(it).len(), 2 | 3)));
    assert_eq!(before.iter().zip(&after).filter(|(a, b)| shards(a) != shards(b)).count(), 2);
}
