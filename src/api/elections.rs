//! The service Elections of `holdfast.v1`: elections for Holdfast's own clients.

use bytes::Bytes;
use futures::StreamExt;
use futures::stream::BoxStream;
use tonic::{Request, Response, Status};

use crate::concurrency::client;
use crate::concurrency::election::{ElectionState, Observer, is_attached};
use crate::concurrency::{Queues, locks};
use crate::machine::{Proclaim, QueueKey, Release, ReleaseFrom};
use crate::node::Node;
use crate::pb::holdfastpb as pb;
use crate::pb::holdfastpb::elections_server::Elections;
use crate::pb::holdfastpb::observe_response;
use crate::types::{LeaseId, Timestamp};

use super::connection::Connection;
use super::deadline;
use super::locks::convert::{self, ResponseBuilder, header};
use super::locks::{
    caller, checked_name, checked_token, own, parse_wait, parts, reader, released, unchanged,
};
use super::poll_on_wake::PollOnWake;
use super::status::{self, LockRefusal};

pub struct ElectionsService {
    queues: Queues,
}

impl ElectionsService {
    pub fn new(queues: Queues) -> ElectionsService {
        ElectionsService { queues }
    }

    fn responses(&self) -> ResponseBuilder<'_> {
        ResponseBuilder { node: &self.queues.node }
    }
}

#[tonic::async_trait]
impl Elections for ElectionsService {
    async fn campaign(
        &self,
        request: Request<pb::CampaignRequest>,
    ) -> Result<Response<pb::CampaignResponse>, Status> {
        let connection = Connection::of(request.extensions());
        let client = connection.peer_text();
        let until = deadline::wait_until(request.metadata(), request.extensions());
        let (metadata, request) = parts(&self.queues.node, request)?;
        let own = own(request.owner, request.ttl_seconds)?;
        let name = checked_name(request.name)?;
        let enter = client::Request {
            caller: reader(&self.queues.node, &metadata, &name).await?,
            name,
            lease: LeaseId(request.lease),
            value: request.value,
            rewrite: true,
            client,
            until,
            keep_while: None,
            options: Some(own),
        };
        let acquired = locks::acquire(&self.queues, enter, parse_wait(request.wait_ms)).await;
        let responses = self.responses();
        let (answer, undo) = match acquired.map_err(status::from_enter_failure)? {
            Ok((granted, undo)) => {
                let answer = pb::CampaignResponse {
                    header: header(responses.node, granted.revision),
                    elected: true,
                    term: granted.create_revision,
                    key: granted.key,
                    lease: granted.lease.0,
                    ttl_seconds: granted.lease_ttl_seconds,
                    leader: None,
                    position: 0,
                };
                (answer, Some(undo))
            }
            Err(not) => {
                let answer = pb::CampaignResponse {
                    header: responses.header(),
                    elected: false,
                    leader: not.holder.as_ref().map(|holder| responses.place(holder, 0, not.now)),
                    position: convert::count(not.ahead),
                    ..Default::default()
                };
                (answer, None)
            }
        };
        let mut response = Response::new(answer);
        if let Some(undo) = undo {
            connection.answers.mark(response.metadata_mut().as_mut(), || undo.start());
        }
        Ok(response)
    }

    async fn proclaim(
        &self,
        request: Request<pb::ProclaimRequest>,
    ) -> Result<Response<pb::ProclaimResponse>, Status> {
        let (metadata, request) = parts(&self.queues.node, request)?;
        let (name, term) = (checked_name(request.name)?, checked_token(request.term)?);
        let node = &self.queues.node;
        let caller = reader(node, &metadata, &name).await?;
        node.read_barrier().await.map_err(status::own_api_status)?;
        let first = node.first_in_queue(&name);
        let leader = first.filter(|first| first.record.create_revision() == term);
        let leader = leader.ok_or(LockRefusal::StaleToken)?;
        let proclaim = Proclaim {
            key: Bytes::copy_from_slice(leader.record.key()),
            create_revision: term,
            value: request.value,
            lease: LeaseId::NONE,
        };
        let proclaimed = client::proclaim(node, caller, proclaim).await;
        let (leads, revision) = proclaimed.map_err(status::own_api_status)?;
        if !leads {
            return Err(LockRefusal::StaleToken.into());
        }
        Ok(Response::new(pb::ProclaimResponse { header: header(node, revision) }))
    }

    async fn resign(
        &self,
        request: Request<pb::ResignRequest>,
    ) -> Result<Response<pb::ResignResponse>, Status> {
        let client = Connection::of(request.extensions()).peer_text();
        let (metadata, request) = parts(&self.queues.node, request)?;
        let (name, token) = (checked_name(request.name)?, checked_token(request.term)?);
        let caller = caller(&self.queues.node, &metadata).await?;
        let release = Release { name, token, forced: None };
        let release = ReleaseFrom { release, lease: LeaseId(request.lease), client };
        let resigned = released(&self.queues.node, caller, release).await?;
        Ok(Response::new(pb::ResignResponse { header: self.responses().header(), resigned }))
    }

    async fn candidates(
        &self,
        request: Request<pb::CandidatesRequest>,
    ) -> Result<Response<pb::CandidatesResponse>, Status> {
        let (metadata, request) = parts(&self.queues.node, request)?;
        let name = checked_name(request.name)?;
        let caller = reader(&self.queues.node, &metadata, &name).await?;
        let state = locks::get(&self.queues.node, &name).await.map_err(status::own_api_status)?;
        unchanged(&self.queues.node, &caller)?;
        let responses = self.responses();
        let leaders = usize::from(state.holder().is_some());
        let waiting = state.queue.iter().enumerate().skip(leaders);
        Ok(Response::new(pb::CandidatesResponse {
            header: responses.header(),
            leader: state.holder().map(|leader| candidate(&responses, leader, 0, state.now)),
            waiting: waiting.map(|(n, key)| candidate(&responses, key, n, state.now)).collect(),
            count: convert::count(state.length - leaders),
        }))
    }

    type ObserveStream = BoxStream<'static, Result<pb::ObserveResponse, Status>>;

    async fn observe(
        &self,
        request: Request<pb::ObserveRequest>,
    ) -> Result<Response<Self::ObserveStream>, Status> {
        let (metadata, request) = parts(&self.queues.node, request)?;
        let name = checked_name(request.name)?;
        let node = self.queues.node.clone();
        let caller = reader(&node, &metadata, &name).await?;
        let observer = Observer::begin_after(&node, name.clone(), request.after_revision).await;
        let observer = observer.map_err(status::own_api_status)?;
        unchanged(&node, &caller)?;
        let answers = observer.follow(node.clone()).map(move |seen| match seen {
            Ok(seen) => Ok(response(&node, &name, seen)),
            Err(failure) => Err(status::own_api_status(failure)),
        });
        Ok(Response::new(PollOnWake::new(answers.boxed()).boxed()))
    }
}

fn candidate(
    responses: &ResponseBuilder<'_>,
    key: &QueueKey,
    ahead: usize,
    now: Timestamp,
) -> pb::Candidate {
    let place = Some(responses.place(key, ahead, now));
    pb::Candidate { place, value: Bytes::copy_from_slice(key.record.value()) }
}

fn response(node: &Node, name: &Bytes, seen: ElectionState) -> pb::ObserveResponse {
    use observe_response::Response;
    // A first key that is not attached to its lease does not make a leader.
    let response = match seen.leader.filter(is_attached) {
        None => Response::Vacant(observe_response::Vacant {}),
        Some(record) => {
            let (key, value) = record.shared();
            let same = |now: &QueueKey| now.record.create_revision() == record.create_revision();
            let label = node.first_in_queue(name).filter(same).and_then(|now| now.info);
            let leader = observe_response::Leader {
                key,
                value,
                term: record.create_revision(),
                lease: record.lease().0,
                owner: label.map(|label| label.owner).unwrap_or_default(),
            };
            if seen.is_new { Response::Leader(leader) } else { Response::Updated(leader) }
        }
    };
    pb::ObserveResponse { header: header(node, seen.revision), response: Some(response) }
}
