//! The Inspector service of `holdfast.v1`: surveys and the history of locks, and the rights of a caller.

use std::sync::Arc;

use bytes::{Buf, Bytes};
use prost::Message;
use tokio::sync::Semaphore;
use tonic::{Request, Response, Status};

use super::convert::{self, count, current_header, whole_ms, wire_lock, wire_place};
use super::survey::{self, SurveyPosition, SurveyQuery};
use crate::inspect::locks::LockState;
use crate::service::{authorize_read, check_auth_unchanged, checked_name, checked_parts};
use holdfast_base::types::{KeyRange, Timestamp};
use holdfast_grpc::callers;
use holdfast_grpc::status::{LockRefusal, holdfast_status};
use holdfast_messages::pb::holdfastpb as pb;
use holdfast_messages::pb::holdfastpb::inspector_server::Inspector;
use holdfast_messages::pb::holdfastpb::survey_request::Order;
use holdfast_node::Caller;
use holdfast_node::Node;
use holdfast_state_machine::{End, PastPlace, Right};

/// The number of locks in one response of Survey.
const SURVEY_DEFAULT: usize = 100;
const SURVEY_MAX: usize = 200;
/// The holders that a survey shows of each lock.
const SHOWN_HOLDERS: usize = 3;
/// How many surveys run at once; further ones wait. Each delays other calls by one of its steps.
const MAX_RUNNING_SURVEYS: usize = 2;

pub struct InspectorService {
    node: Arc<Node>,
    surveys: Semaphore,
}

impl InspectorService {
    pub fn new(node: Arc<Node>) -> InspectorService {
        InspectorService { node, surveys: Semaphore::new(MAX_RUNNING_SURVEYS) }
    }

    /// The lock `name` as a survey shows it. `None` if it has no places any more.
    fn summary(
        &self,
        name: &Bytes,
        read_at: Timestamp,
        reader: &Caller,
        only_blocked: bool,
    ) -> Option<pb::Lock> {
        let mut state = LockState::read_local(&self.node, name, SHOWN_HOLDERS - 1);
        state.now = state.now.max(read_at);
        let mut lock = wire_lock(&self.node, &state, reader);
        lock.waiters.truncate(usize::from(!only_blocked));
        if lock.waiters.is_empty() && lock.waiting > 0 {
            let place = |(key, ahead)| wire_place(&self.node, &key, ahead, state.now);
            lock.waiters.extend(survey::first_waiter(&self.node, name, only_blocked).map(place));
        }
        for place in lock.holder.iter_mut().chain(&mut lock.holders).chain(&mut lock.waiters) {
            place.key = Bytes::new();
        }
        (state.length > 0).then_some(lock)
    }

    /// Empty if no holder or waiter of the lock `name` matches.
    fn first_match(&self, name: &[u8], search: &[u8], now: Timestamp) -> pb::Place {
        let Some((entry, ahead)) = survey::first_match(&self.node, name, search) else {
            return pb::Place::default();
        };
        pb::Place { key: Bytes::new(), ..wire_place(&self.node, &entry, ahead, now) }
    }
}

#[tonic::async_trait]
impl Inspector for InspectorService {
    async fn survey(
        &self,
        mut request: Request<pb::SurveyRequest>,
    ) -> Result<Response<pb::SurveyResponse>, Status> {
        // A name can take nearly all of a request's size, so it does not count beside the prefix.
        let after = read_cursor(std::mem::take(&mut request.get_mut().after))?;
        let (metadata, request) = checked_parts(&self.node, request)?;
        let caller = callers::up_to_date(&self.node, &metadata).await.map_err(holdfast_status)?;
        let access = caller.access().map_err(holdfast_status)?;
        let read_at = self.node.reader.read_time().await.map_err(holdfast_status)?;
        let may_read_all = access.range(Right::Read, &KeyRange::prefix(&request.prefix)).is_ok();
        let is_visible = |name: &[u8]| may_read_all || access.queue(Right::Read, name).is_ok();
        let max_locks = match request.limit {
            0 => SURVEY_DEFAULT,
            limit => SURVEY_MAX.min(limit as usize),
        };
        let by_wait = request.order() == Order::LongestWait;
        let search = request.search;
        let search_after = Some(request.search_after).filter(|name| !name.is_empty());
        let query = SurveyQuery {
            prefix: request.prefix,
            by_wait,
            only_blocked: request.only_blocked,
            after,
            max_locks,
            search: search.clone(),
            search_after,
        };
        let _turn = self.surveys.acquire().await.expect("it is never closed");
        let survey = survey::survey(&self.node, query, is_visible).await;
        check_auth_unchanged(&self.node, &caller)?;

        let searched_until = survey.searched_until.unwrap_or_default();
        let (mut locks, mut matches) = (Vec::new(), Vec::new());
        let (mut used_bytes, mut taken) = (searched_until.len(), 0);
        for (_, name) in &survey.page {
            let lock = self.summary(name, read_at, &caller, request.only_blocked);
            let is_searched = lock.is_some() && !search.is_empty();
            let found = is_searched.then(|| self.first_match(name, &search, read_at));
            used_bytes += lock.as_ref().map_or(0, Message::encoded_len);
            used_bytes += found.as_ref().map_or(0, Message::encoded_len);
            // The name may be repeated in `next`.
            if taken > 0 && used_bytes + name.len() > convert::MAX_LISTED_BYTES {
                break;
            }
            locks.extend(lock);
            matches.extend(found);
            taken += 1;
        }
        let has_more = survey.has_more || taken < survey.page.len();
        let next = survey.page[..taken].last().filter(|_| has_more).map(cursor).unwrap_or_default();
        let totals = Some(pb::survey_response::Totals {
            locks: count(survey.locks),
            contended: count(survey.contended),
            holders: count(survey.holders),
            waiters: count(survey.waiters),
        });
        let header = current_header(&self.node);
        Ok(Response::new(pb::SurveyResponse {
            header,
            locks,
            next,
            totals,
            matches,
            searched_until,
        }))
    }

    async fn history(
        &self,
        request: Request<pb::HistoryRequest>,
    ) -> Result<Response<pb::HistoryResponse>, Status> {
        let (metadata, request) = checked_parts(&self.node, request)?;
        let name = checked_name(request.name)?;
        let caller = authorize_read(&self.node, &metadata, &name).await?;
        let read_at = self.node.reader.read_time().await.map_err(holdfast_status)?;
        let mut places = self.node.past_jobs(&name);
        check_auth_unchanged(&self.node, &caller)?;
        if request.limit > 0 {
            places.truncate(request.limit as usize);
        }
        Ok(Response::new(pb::HistoryResponse {
            header: current_header(&self.node),
            places: places.into_iter().map(|job| wire_past_place(&self.node, job)).collect(),
            now_ms: cluster_ms(read_at.max(self.node.cluster_time())),
            now_unix_ms: i64::try_from(self.node.clock().wall_ms()).unwrap_or(i64::MAX),
        }))
    }

    async fn rights(
        &self,
        request: Request<pb::RightsRequest>,
    ) -> Result<Response<pb::RightsResponse>, Status> {
        let caller = callers::up_to_date(&self.node, request.metadata()).await;
        let caller = caller.map_err(holdfast_status)?;
        let access = caller.access().map_err(holdfast_status)?;
        let span = |(key, end): (Bytes, Option<Bytes>)| pb::KeySpan {
            key,
            range_end: end.unwrap_or(Bytes::from_static(b"\0")),
        };
        let spans = |right| access.spans(right).into_iter().map(span).collect();
        Ok(Response::new(pb::RightsResponse {
            header: current_header(&self.node),
            user: caller.user().unwrap_or_default().to_owned(),
            readable: spans(Right::Read),
            writable: spans(Right::Write),
        }))
    }
}

fn cursor((rank, name): &SurveyPosition) -> Bytes {
    [&rank.to_be_bytes(), &name[..]].concat().into()
}

/// The inverse of [`cursor`]. `None` for the first page.
fn read_cursor(mut cursor: Bytes) -> Result<Option<SurveyPosition>, Status> {
    if cursor.is_empty() {
        return Ok(None);
    }
    let rank = cursor.try_get_i64().map_err(|_| LockRefusal::NotACursor)?;
    Ok(Some((rank, cursor)))
}

pub(crate) fn cluster_ms(at: Timestamp) -> i64 {
    whole_ms(at.since(Timestamp(0)))
}

pub(crate) fn wire_past_place(
    node: &Node,
    (place, exit_code): (PastPlace, Option<u8>),
) -> pb::PastPlace {
    use pb::past_place::End as Wire;
    let end = match place.end {
        End::Released => Wire::Released,
        End::Expired => Wire::Expired,
        End::Revoked => Wire::Revoked,
        End::Forced => Wire::Forced,
        End::ReleasedByOther => Wire::ReleasedByOther,
        End::Deleted => Wire::Deleted,
        End::Detached => Wire::Detached,
        End::Abandoned => Wire::Abandoned,
    };
    let wait_end = place.granted_at.unwrap_or(place.ended_at);
    let ended_by = place.ended_by.unwrap_or_default();
    let asked = place.release_request.is_some();
    let (asked_by, asked_reason) =
        place.release_request.map(|it| (it.by, it.reason)).unwrap_or_default();
    pb::PastPlace {
        token: place.token,
        owner: place.owner,
        client: place.client,
        user: place.user,
        label: place.label,
        weight: place.weight,
        limit: place.limit,
        slot: place.granted_at.map(|_| place.slot.unwrap_or(0)),
        granted: place.granted_at.is_some(),
        waited_ms: whole_ms(wait_end.since(place.joined_at)),
        held_ms: whole_ms(place.ended_at.since(wait_end)),
        ended_at_ms: cluster_ms(place.ended_at),
        ended_unix_ms: node.unix_ms(place.ended_at),
        exit_code: exit_code.map(u32::from),
        end: end.into(),
        by: ended_by.by,
        reason: ended_by.reason,
        by_user: ended_by.user,
        by_client: ended_by.client,
        asked,
        asked_by,
        asked_reason,
    }
}
