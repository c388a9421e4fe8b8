//! Begin, Renew and Finish of the Jobs service: the steps of [`crate::jobs::record`] for a caller with a session.

use std::time::Duration;

use bytes::Bytes;
use tonic::{Request, Status};

use crate::jobs::record::{Recorded, Start, Turn, Verdict};
use crate::service::{check_auth_unchanged, checked_parts};
use holdfast_base::types::LeaseId;
use holdfast_common::once::{Plan, Record, SEPARATOR};
use holdfast_grpc::callers;
use holdfast_grpc::status::{LockRefusal, bad_request, holdfast_status, needs_prefix};
use holdfast_messages::pb::holdfastpb::attempt_request::Outcome;
use holdfast_messages::pb::holdfastpb::{self as pb, begin_response};
use holdfast_node::{Caller, Node};
use holdfast_raft::replica::Failure;
use holdfast_state_machine::{AuthRejection, Rejection, SessionAction};

/// A checked request, on a member that is up to date.
pub(super) struct AttemptCall<'a> {
    node: &'a Node,
    caller: Caller,
    plan: Plan,
    request: pb::AttemptRequest,
}

impl<'a> AttemptCall<'a> {
    pub async fn new(
        node: &'a Node,
        request: Request<pb::AttemptRequest>,
    ) -> Result<AttemptCall<'a>, Status> {
        let (metadata, request) = checked_parts(node, request)?;
        let text = |bytes: &Bytes| {
            String::from_utf8(bytes.to_vec())
                .map_err(|_| bad_request("the name and the id of a job must be UTF-8".to_owned()))
        };
        let plan = Plan {
            name: text(&request.name)?,
            id: text(&request.id)?,
            attempts: Some(request.attempts).filter(|it| *it > 0),
            retention: Some(Duration::from_secs(request.retention_seconds.into()))
                .filter(|it| !it.is_zero()),
            retry_pause: None,
        };
        plan.check().map_err(bad_request)?;
        node.reader.read_barrier().await.map_err(holdfast_status)?;
        let caller = callers::caller(node, &metadata).await.map_err(holdfast_status)?;
        let call = AttemptCall { node, caller, plan, request };
        call.turn().check_rights().map_err(|it| call.status(it))?;
        Ok(call)
    }

    pub async fn begin(&self) -> Result<pb::BeginResponse, Status> {
        use begin_response::Verdict as Wire;
        let response = |verdict: Wire, attempt, message| pb::BeginResponse {
            verdict: verdict.into(),
            attempt,
            message,
            ended_ms: 0,
        };
        let done = |Record { attempt, ended_ms, .. }| pb::BeginResponse {
            ended_ms: ended_ms.unwrap_or_default(),
            ..response(Wire::Done, attempt, String::new())
        };
        if self.request.token == 0 {
            let success = self.turn().find_success();
            check_auth_unchanged(self.node, &self.caller)?;
            return Ok(success.map(done).unwrap_or_default());
        }
        match self.turn().begin(&self.request.unused).await.map_err(|it| self.status(it))? {
            Ok(Start { attempt, crashed }) => {
                let warning = crashed.map(|Record { attempt, owner, .. }| {
                    format!(
                        "{} is repeated, because attempt {attempt} by {owner:?} has recorded no result: it has \
                         crashed, lost its lock, or ended its process during the work",
                        self.plan
                    )
                });
                Ok(response(Wire::Work, attempt, warning.unwrap_or_default()))
            }
            Err(Verdict::Done(success)) => Ok(done(success)),
            Err(Verdict::Exhausted(text)) => Ok(response(Wire::Exhausted, 0, text)),
            Err(Verdict::Unreadable(text)) => Err(bad_request(text)),
            Err(Verdict::Finished | Verdict::Withdrawn) => Err(LockRefusal::StaleToken.into()),
        }
    }

    pub async fn renew(&self) -> Result<(), Status> {
        let (turn, attempt) = (self.turn(), self.attempt()?);
        turn.place().ok_or(LockRefusal::StaleToken)?;
        turn.renew_start().await.map_err(|it| self.status(it))?;
        turn.restore_start(attempt).await.map_err(|it| self.status(it))
    }

    pub async fn finish(&self) -> Result<(), Status> {
        let (turn, request) = (self.turn(), &self.request);
        let failure = match request.outcome() {
            Outcome::Unknown => return Err(bad_request("the outcome is missing".to_owned())),
            Outcome::Unused => return turn.take_back().await.map_err(|it| self.status(it)),
            Outcome::Succeeded => None,
            Outcome::Failed => Some(String::from_utf8_lossy(&request.detail).into_owned()),
        };
        let share = request.release.then(|| turn.place()?.share()).flatten();
        let release = share.map(|share| SessionAction::Leave { id: share.id });
        match turn.finish(self.attempt()?, failure, release).await.map_err(|it| self.status(it))? {
            Recorded::Yes => Ok(()),
            Recorded::Otherwise => {
                Err(bad_request("this attempt has already recorded another result".to_owned()))
            }
            Recorded::Lost => Err(LockRefusal::StaleToken.into()),
        }
    }

    fn turn(&self) -> Turn<'_> {
        let AttemptCall { node, caller, plan, request } = self;
        Turn { node, caller, plan, lease: LeaseId(request.lease), token: request.token }
    }

    fn attempt(&self) -> Result<u32, Status> {
        let attempt = Some(self.request.attempt).filter(|attempt| *attempt > 0);
        attempt.ok_or_else(|| bad_request("attempts count from 1".to_owned()))
    }

    fn status(&self, failure: Failure) -> Status {
        match failure {
            Failure::Rejected(Rejection::Session(_)) => LockRefusal::StaleToken.into(),
            Failure::Rejected(Rejection::Auth(AuthRejection::PermissionDenied)) => {
                needs_prefix(&format!("{}{SEPARATOR}", self.plan.name))
            }
            other => holdfast_status(other),
        }
    }
}
