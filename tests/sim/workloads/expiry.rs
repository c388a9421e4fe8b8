//! Sessions that expire together with more places than one entry deletes, while another client waits for some of them.

use std::cell::Cell;
use std::rc::Rc;
use std::time::Duration;

use futures::future::join_all;
use futures::{StreamExt, TryStreamExt, stream};
use holdfast_harness::data;
use holdfast_messages::pb::etcdserverpb::LeaseKeepAliveRequest;
use holdfast_messages::pb::etcdserverpb::lease_client::LeaseClient;
use holdfast_messages::pb::holdfastpb::locks_client::LocksClient;
use holdfast_messages::pb::holdfastpb::session_request::{Enter, Open, Request, Want};
use holdfast_messages::pb::holdfastpb::session_response::Response;
use holdfast_messages::pb::holdfastpb::session_response::lost::Cause;
use holdfast_messages::pb::holdfastpb::{SessionRequest, SessionResponse};
use tonic::{Status, Streaming};

use super::session::{config, now};
use crate::client::Client;

const SESSIONS: u64 = 3;
/// Of each session. Two sessions have more places than one entry deletes.
const REQUESTS: u64 = 64;
const NAMES_PER_REQUEST: u64 = 16;
const TTL: Duration = Duration::from_secs(6);

/// How far the workload is.
#[derive(Default)]
pub struct Expiry {
    /// No session expires before this.
    pub due: Cell<Option<Duration>>,
    /// Set at the end: how many holders were told of an expired request while their lease still existed.
    pub told: Cell<Option<usize>>,
}

pub async fn expire_together(mut client: Client, members: usize, progress: Rc<Expiry>) {
    if let Err(error) = run(&mut client, members, &progress).await {
        client.record.violation(format!("mass expiry: {error}"));
    }
}

async fn run(
    client: &mut Client,
    members: usize,
    progress: &Expiry,
) -> Result<(), Box<dyn std::error::Error>> {
    let (mut streams, mut renewals) = (Vec::new(), Vec::new());
    for session in 0..SESSIONS {
        client.switch_to(session as usize);
        let (stream, id) = hold(client, session).await?;
        streams.push(stream);
        renewals.push(LeaseKeepAliveRequest { id });
    }
    // These share an entry, so the leases get one deadline. The leader's clock may be a little fast.
    let due = now() + TTL.mul_f64(0.999);
    let renewed =
        LeaseClient::new(client.channel()).lease_keep_alive(stream::iter(renewals)).await?;
    renewed.into_inner().try_collect::<Vec<_>>().await?;
    progress.due.set(Some(due));

    let waiter = config(0, members).build()?;
    let wait = async |session| (waiter.lock(name(session, 1, 0)).acquire().await, now());
    for (granted, at) in join_all((0..SESSIONS).map(wait)).await {
        if granted?.valid() && at < due {
            return Err(format!("a waiter was granted at {at:?}, before {due:?}").into());
        }
    }
    let mut told = 0;
    for mut stream in streams {
        while let Ok(Some(message)) = stream.message().await {
            match message.response {
                Some(Response::Lost(lost)) if lost.id == 1 => {
                    told += usize::from(lost.cause() == Cause::LeaseEnded)
                }
                other => {
                    return Err(format!("a request without a waiter has changed: {other:?}").into());
                }
            }
        }
    }
    waiter.close().await?;
    progress.told.set(Some(told));
    Ok(())
}

fn name(session: u64, id: u64, number: u64) -> String {
    format!("mass-{}", data::name((session, id, number)))
}

/// Opens a session that holds its locks and then sends nothing. Also returns its lease.
async fn hold(
    client: &mut Client,
    session: u64,
) -> Result<(Streaming<SessionResponse>, i64), Status> {
    let enters = (1..=REQUESTS).map(move |id| {
        let want = |number| Want {
            name: name(session, id, number).into(),
            weight: 1,
            limit: 1,
            ..Want::default()
        };
        Request::Enter(Enter {
            id,
            wants: (0..NAMES_PER_REQUEST).map(want).collect(),
            ..Enter::default()
        })
    });
    let open =
        Request::Open(Open { owner: String::new(), ttl_seconds: TTL.as_secs().cast_signed() });
    let requests = stream::iter([open].into_iter().chain(enters)).chain(stream::pending());
    let requests = requests.map(|request| SessionRequest { request: Some(request) });
    let mut responses = LocksClient::new(client.channel()).session(requests).await?.into_inner();
    let mut lease = 0;
    for _ in 0..=REQUESTS {
        match responses.message().await?.and_then(|it| it.response) {
            Some(Response::Attached(attached)) => lease = attached.lease,
            Some(Response::Granted(_)) => {}
            other => {
                return Err(Status::unknown(format!("a free lock was answered with {other:?}")));
            }
        }
    }
    Ok((responses, lease))
}
