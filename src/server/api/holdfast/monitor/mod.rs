//! The Monitor service of `holdfast.v1`: whether a lock can be taken, and the cluster at a glance.
//!
//! - [`report`]: what each member reports about itself;
//! - [`verdict`], [`capacity`], [`notes`]: what follows from the reports;
//! - [`catch_up`]: which members are behind.

mod capacity;
mod catch_up;
pub mod notes;
mod verdict;

use std::sync::Arc;

use futures::future::join_all;
use tokio::sync::Semaphore;
use tonic::{Request, Response, Status};

pub use catch_up::add_members_behind;
pub use verdict::{is_sound_voter, label, overview, usage};

use self::notes::SEE_USAGE;
use holdfast_base::types::MemberId;
use holdfast_grpc::callers;
use holdfast_messages::pb::holdfastpb as pb;
use holdfast_messages::pb::holdfastpb::monitor_server::Monitor;
use holdfast_node::{Node, StorageVerdict, report};
use holdfast_raft::replica::Failure;
use holdfast_raft::replica::disk_space::DiskSpace;
use holdfast_state_machine::{AlarmKind, Command};

/// How many calls of each method run at once; further ones wait. They need no login and cause work on other members.
const MAX_RUNNING: usize = 8;
/// About what a lease and a place in a queue add to the store.
const LOCK_BYTES: u64 = 1 << 10;

pub(crate) struct MonitorService {
    node: Arc<Node>,
    health_checks: Semaphore,
    overviews: Semaphore,
}

impl MonitorService {
    pub(crate) fn new(node: Arc<Node>) -> MonitorService {
        let [health_checks, overviews] = [MAX_RUNNING; 2].map(Semaphore::new);
        MonitorService { node, health_checks, overviews }
    }

    /// Why this member refuses writes. A reserve may still serve locks.
    async fn problem(&self) -> Option<String> {
        let node = &self.node;
        if node.replica.is_out_of_service() {
            let disk = if node.replica.disk().room == DiskSpace::Full { "full" } else { "stalled" };
            return Some(format!(
                "its disk is {disk}, so it sends its clients to the other members"
            ));
        }
        if node.replica.leader().is_none() {
            return Some(verdict::NO_LEADER.to_owned());
        }
        if node.replica.disk().room < DiskSpace::Enough
            && node.replica.leader() == Some(node.identity().member_id)
        {
            return Some(match node.replica.disk().free_bytes {
                0 => format!("{}: it has no free bytes, or lacks inodes", verdict::DISK_LOW),
                free_bytes => format!("{}: {free_bytes} bytes are free", verdict::DISK_LOW),
            });
        }
        // A quorum that confirms reads may still be unable to store an entry.
        if let Err(failure) = node.proposer.propose(None, Command::Tick).await {
            return Some(match failure {
                Failure::Stopping => "it is stopping".to_owned(),
                _ => format!("the cluster commits no write: {failure}"),
            });
        }
        let (size, limit_bytes) =
            (node.compactor.store_size(), node.memory_guard.store_limit_bytes());
        let usage =
            verdict::usage(size.used_bytes, node.memory_guard.expected_limit_bytes().unwrap_or(0));
        let is_raised = |kind| node.alarms().iter().any(|alarm| alarm.kind == kind);
        if is_raised(AlarmKind::Corrupt) {
            Some("alarm CORRUPT is raised: the members have diverged".to_owned())
        } else if is_raised(AlarmKind::NoSpace) {
            let reserve = match node.has_open_reserve() {
                true => "; only a small reserve remains for the locks of each user",
                false => "",
            };
            Some(format!("alarm NOSPACE is raised: the store has {usage}{reserve}; {SEE_USAGE}"))
        } else {
            let is_full = limit_bytes.is_some_and(|limit| size.needed_bytes() + LOCK_BYTES > limit);
            is_full.then(|| format!("the store is full: it has {usage}; {SEE_USAGE}"))
        }
    }
}

#[tonic::async_trait]
impl Monitor for MonitorService {
    async fn health(
        &self,
        _: Request<pb::HealthRequest>,
    ) -> Result<Response<pb::HealthResponse>, Status> {
        let _turn = self.health_checks.acquire().await.expect("it is never closed");
        Ok(Response::new(pb::HealthResponse { problem: self.problem().await.unwrap_or_default() }))
    }

    async fn verify(
        &self,
        _: Request<pb::VerifyRequest>,
    ) -> Result<Response<pb::VerifyResponse>, Status> {
        let StorageVerdict { repaired, problem } = self.node.storage.verify().await?;
        Ok(Response::new(pb::VerifyResponse {
            problem: problem.map(|it| it.to_string()).unwrap_or_default(),
            repaired: repaired.into_iter().map(|part| part.name().to_owned()).collect(),
        }))
    }

    async fn overview(
        &self,
        request: Request<pb::OverviewRequest>,
    ) -> Result<Response<pb::OverviewResponse>, Status> {
        let _turn = self.overviews.acquire().await.expect("it is never closed");
        let (voters, committed_index) =
            (self.node.replica.voters_in_log(), self.node.committed_index());
        let members =
            self.node.replica.members().into_iter().map(async |member| pb::MemberOverview {
                name: member.name,
                is_voter: voters.contains(&member.id),
                ..report::ask(&self.node, member.id).await
            });
        let mut members = join_all(members).await;
        if callers::caller_now(&self.node, request.metadata())
            .and_then(|it| it.check_admin())
            .is_err()
        {
            for largest in members.iter_mut().filter_map(|it| it.report.as_mut()?.overload.as_mut())
            {
                (largest.user, largest.client, largest.is_hidden) =
                    (String::new(), String::new(), true);
            }
        }
        let mut overview = overview(members, self.node.clock().wall_ms() / 1_000);
        let node = &self.node;
        overview.auth_enabled = Some(node.logins.auth_enabled());
        let applied_index_of = |id| async move {
            Some(holdfast_node::report::ask(node, MemberId(id)).await.report?.applied_index)
        };
        add_members_behind(&mut overview, committed_index, applied_index_of).await;
        Ok(Response::new(overview))
    }
}
