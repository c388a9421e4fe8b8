//! The sessions of a recorded cluster: how they are made, and that their clients can continue them.

use super::super::sessions::{READ, Stream, WRITE};
use super::record::TTL_SECONDS;
use super::*;
use holdfast_messages::pb::holdfastpb::session_request::{Open, Request};
use holdfast_messages::pb::holdfastpb::session_response::Response;

/// Takes places of every kind on the locks `PREFIX-rw` and `PREFIX-pool`. Returns the streams, which must stay open.
pub async fn open(channel: &Channel, prefix: &str) -> Vec<Stream> {
    let (rw, pool) = (format!("{prefix}-rw"), format!("{prefix}-pool"));
    let mut streams = Vec::new();
    for owner in ["holder", "waiter"] {
        let open = Request::Open(Open { owner: owner.into(), ttl_seconds: TTL_SECONDS });
        let mut stream = Stream::begin_on(channel.clone(), "", open, 0).await.unwrap();
        assert!(matches!(stream.next().await, Response::Attached(_)));
        streams.push(stream);
    }
    streams[0].take(1, &[(&rw, WRITE)]).await;
    streams[0].leave(1).await;
    streams[0].take(2, &[(&rw, READ), (&pool, (2, 3))]).await;
    streams[1].take(1, &[(&pool, (1, 3))]).await;
    streams[1].queue(2, &[(&rw, WRITE)]).await;
    streams
}

/// Attaches to the recorded sessions, and hands each holder's lock over to its waiter.
pub async fn continues(member: &Running) {
    let token = answers::log_in(&member.connect().await).await.token();
    for name in ["flushed-rw", "logged-rw"] {
        let (queue, _) = member.node().inspect().queue(name.as_bytes(), 2);
        let attach = |at: usize| Stream::attach(member, &token, queue[at].record.lease().0, 9);
        let (mut holder, held) = attach(0).await.unwrap();
        let (mut waiter, queued) = attach(1).await.unwrap();
        assert!(matches!(held[..], [Response::Granted(_)]), "{held:?}");
        assert!(matches!(queued[..], [Response::Granted(_), Response::Queued(_)]), "{queued:?}");
        holder.leave(2).await;
        assert_eq!(waiter.granted().await.token, queue[1].record.create_revision());
    }
}
