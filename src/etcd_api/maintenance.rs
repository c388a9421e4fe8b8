//! The Maintenance service: operator requests to a single member.

use std::sync::Arc;

use futures::StreamExt;
use futures::stream::BoxStream;
use tonic::{Request, Response, Status};

use holdfast_backup::save::{History, SnapshotStreamer};
use holdfast_base::types::MemberId;
use holdfast_messages::pb::etcdserverpb::downgrade_request::DowngradeAction;
use holdfast_messages::pb::etcdserverpb::maintenance_server::Maintenance;
use holdfast_messages::pb::etcdserverpb::{
    AlarmRequest, AlarmResponse, DefragmentRequest, DefragmentResponse, DowngradeInfo,
    DowngradeRequest, DowngradeResponse, HashKvRequest, HashKvResponse, HashRequest, HashResponse,
    MoveLeaderRequest, MoveLeaderResponse, SnapshotRequest, SnapshotResponse, StatusRequest,
    StatusResponse,
};
use holdfast_node::{Applied, Node};
use holdfast_state_machine::{Alarm, AlarmAction, Command, Reply};

use super::audit::{Actor, Audit, Subject};
use super::convert::{self, AlarmOperation};
use super::header;
use crate::timings::Timings;
use crate::version::{ETCD_VERSION, cluster_version};
use holdfast_grpc::status::{self, Refusal};
use holdfast_grpc::{callers, identity};

/// The metadata with which a client says that it does not keep the snapshot that it requests.
pub const NO_BACKUP: &str = "holdfast-no-backup";
/// The metadata with which a client says that it calls NoteBackup once it has stored the snapshot.
pub const NOTED_LATER: &str = "holdfast-backup-noted-later";
/// The metadata with which a client asks for a snapshot without history. etcd ignores it.
pub const NO_HISTORY: &str = "holdfast-no-history";
/// The metadata of a snapshot's response that names its cluster, as `ID-INCARNATION`.
pub const SAVED_CLUSTER: &str = "holdfast-saved-cluster";

pub struct MaintenanceService {
    node: Arc<Node>,
    timings: Arc<Timings>,
    saves: SnapshotStreamer,
}

impl MaintenanceService {
    pub fn new(node: Arc<Node>, timings: Arc<Timings>) -> MaintenanceService {
        MaintenanceService { node, timings, saves: SnapshotStreamer::default() }
    }

    fn alarm_subject(&self, action: AlarmAction) -> Subject {
        let (done, alarm) = match action {
            AlarmAction::Raise(alarm) => ("an alarm was raised", alarm),
            AlarmAction::Clear(alarm) => ("an alarm was disarmed", alarm),
            AlarmAction::BeginDigest => unreachable!("clients only raise and clear alarms"),
        };
        let member = Some(self.node.replica.member_name(alarm.member));
        Subject { done, member, alarm: Some(alarm.kind.name()), ..Subject::default() }
    }

    fn cluster_version(&self) -> DowngradeResponse {
        let header = Some(header::current(&self.node));
        DowngradeResponse { header, version: cluster_version().to_owned() }
    }
}

#[tonic::async_trait]
impl Maintenance for MaintenanceService {
    async fn alarm(
        &self,
        request: Request<AlarmRequest>,
    ) -> Result<Response<AlarmResponse>, Status> {
        let caller = callers::caller(&self.node, request.metadata()).await?;
        match convert::alarm(request.get_ref())? {
            AlarmOperation::List(name) => {
                caller.check_user()?;
                self.node.reader.read_barrier().await?;
                let header = header::current(&self.node);
                let is_requested =
                    |alarm: &Alarm| name.is_none_or(|name| alarm.kind.name() == name);
                let alarms = self.node.alarms().into_iter().filter(is_requested);
                Ok(Response::new(convert::alarm_response(alarms, header)))
            }
            AlarmOperation::Nothing => {
                caller.check_admin()?;
                self.node.reader.read_barrier().await?;
                let header = header::current(&self.node);
                Ok(Response::new(convert::alarm_response([], header)))
            }
            AlarmOperation::Change(action) => {
                let audit = Audit::begin(&caller, request.extensions(), self.alarm_subject(action));
                let applied = self.node.logins.propose_for(caller, Command::Alarm(action)).await;
                audit.end(applied.as_ref().map(|applied| applied.reply != Reply::Alarm(None)));
                let Applied { revision, reply: Reply::Alarm(alarm) } = applied? else {
                    return Err(status::mismatched_reply());
                };
                let header = header::at(&self.node, revision);
                Ok(Response::new(convert::alarm_response(alarm, header)))
            }
        }
    }

    async fn status(
        &self,
        request: Request<StatusRequest>,
    ) -> Result<Response<StatusResponse>, Status> {
        let caller = callers::caller(&self.node, request.metadata()).await?;
        caller.check_user()?;
        let member = self.node.status();
        let leaderless = member.leader.is_none();
        let no_leader = || Status::from(Refusal::NoLeader).message().to_owned();
        let alarms = self.node.alarms().into_iter().map(status::alarm_text);
        let disk = status::disk_error_text(self.node.replica.disk());
        let errors = leaderless.then(no_leader).into_iter().chain(alarms).chain(disk).collect();
        let size = |bytes: u64| i64::try_from(bytes).unwrap_or(i64::MAX);
        Ok(Response::new(StatusResponse {
            header: Some(header::current(&self.node)),
            version: ETCD_VERSION.to_owned(),
            db_size: size(member.db_size_bytes),
            leader: member.leader.map_or(0, |leader| leader.0),
            raft_index: member.raft_index,
            raft_term: member.raft_term,
            raft_applied_index: member.applied_index,
            errors,
            db_size_in_use: size(member.db_size_in_use_bytes),
            db_size_quota: member.quota_bytes.map_or(0, size),
            is_learner: member.is_learner,
            storage_version: ETCD_VERSION.to_owned(),
            downgrade_info: Some(DowngradeInfo::default()),
        }))
    }

    /// The engine frees space by itself. This call only updates the reported sizes, and blocks no other call.
    async fn defragment(
        &self,
        request: Request<DefragmentRequest>,
    ) -> Result<Response<DefragmentResponse>, Status> {
        callers::admin(&self.node, request.metadata()).await?;
        let (started_at, _in_flight) = (self.timings.now(), self.timings.defragmenting.enter());
        self.node.flush_state().await?;
        self.timings.defragmentations.observe(self.timings.since(started_at));
        Ok(Response::new(DefragmentResponse { header: None }))
    }

    /// etcd hashes its database file, which differs between members. Holdfast hashes the uncompacted history, which
    /// is the same on all of them.
    async fn hash(&self, request: Request<HashRequest>) -> Result<Response<HashResponse>, Status> {
        callers::admin(&self.node, request.metadata()).await?;
        let started_at = self.timings.now();
        let hashed = self.node.hash_kv(0).await?;
        self.timings.hashes.observe(self.timings.since(started_at));
        Ok(Response::new(HashResponse {
            header: Some(header::current(&self.node)),
            hash: hashed.hash,
        }))
    }

    async fn hash_kv(
        &self,
        request: Request<HashKvRequest>,
    ) -> Result<Response<HashKvResponse>, Status> {
        callers::admin(&self.node, request.metadata()).await?;
        let revision = request.into_inner().revision;
        let started_at = self.timings.now();
        let hashed = self.node.hash_kv(revision).await?;
        self.timings.hashes_by_revision.observe(self.timings.since(started_at));
        Ok(Response::new(HashKvResponse {
            header: Some(header::current(&self.node)),
            hash: hashed.hash,
            compact_revision: hashed.compact_revision,
            hash_revision: hashed.hash_revision,
        }))
    }

    type SnapshotStream = BoxStream<'static, Result<SnapshotResponse, Status>>;

    /// Streams this member's applied state as a file. As in etcd, no other member is contacted.
    async fn snapshot(
        &self,
        request: Request<SnapshotRequest>,
    ) -> Result<Response<Self::SnapshotStream>, Status> {
        let caller = callers::caller(&self.node, request.metadata()).await?;
        caller.check_backups()?;
        let Actor { user, client } = Actor::new(&caller, request.extensions());
        let is_backup = !request.metadata().contains_key(NO_BACKUP);
        let counts_now = is_backup && !request.metadata().contains_key(NOTED_LATER);
        let node = self.node.clone();
        let (timings, started_at) = (self.timings.clone(), self.timings.now());
        let omits_history = request.metadata().contains_key(NO_HISTORY);
        let history = if omits_history { History::Omitted } else { History::Kept };
        let pieces = self.saves.begin(&self.node, history)?;
        let responses = pieces.map(move |piece| {
            let piece = piece?;
            if piece.remaining_bytes == 0 {
                timings.snapshots.observe(timings.since(started_at));
                tracing::info!(user, client, is_backup, "a snapshot was sent");
                if counts_now {
                    // Without a quorum, only this member remembers it.
                    node.background().spawn(node.clone().announce_backup());
                }
            }
            Ok(SnapshotResponse {
                header: None,
                remaining_bytes: piece.remaining_bytes,
                blob: piece.bytes,
                version: ETCD_VERSION.to_owned(),
            })
        });
        let mut response = Response::new(responses.boxed());
        let cluster = identity::cluster_name(&self.node).parse().expect("it is ASCII");
        response.metadata_mut().insert(SAVED_CLUSTER, cluster);
        Ok(response)
    }

    async fn move_leader(
        &self,
        request: Request<MoveLeaderRequest>,
    ) -> Result<Response<MoveLeaderResponse>, Status> {
        callers::admin(&self.node, request.metadata()).await?;
        self.node.leadership.move_leader(MemberId(request.into_inner().target_id)).await?;
        // As in etcd, the response has no header.
        Ok(Response::new(MoveLeaderResponse::default()))
    }

    async fn downgrade(
        &self,
        request: Request<DowngradeRequest>,
    ) -> Result<Response<DowngradeResponse>, Status> {
        callers::admin(&self.node, request.metadata()).await?;
        let request = request.into_inner();
        match DowngradeAction::try_from(request.action) {
            Ok(DowngradeAction::Validate) => {
                self.node.reader.read_barrier().await?;
                check_downgrade(&request.version)?;
                Ok(Response::new(self.cluster_version()))
            }
            Ok(DowngradeAction::Enable) => {
                check_downgrade(&request.version)?;
                Err(status::downgrade_not_enabled())
            }
            // A downgrade is never in progress, so cancelling is a no-op.
            Ok(DowngradeAction::Cancel) => Ok(Response::new(self.cluster_version())),
            Err(_) => Err(status::unknown_downgrade_action()),
        }
    }
}

/// Rejects any `target` other than the minor release before [`ETCD_VERSION`], as etcd does.
fn check_downgrade(target: &str) -> Result<(), Status> {
    let target = minor(target).ok_or_else(status::malformed_downgrade_target)?;
    let announced = minor(ETCD_VERSION).map(|(major, minor)| (major, minor.checked_sub(1)));
    if announced != Some((target.0, Some(target.1))) {
        return Err(status::invalid_downgrade_target());
    }
    Ok(())
}

/// Major and minor version of `3.4`, `3.4.0` and `3.4.0-rc.1`.
fn minor(version: &str) -> Option<(u64, u64)> {
    let number = |text: &str| {
        let plain = text.bytes().all(|byte| byte.is_ascii_digit());
        text.parse().ok().filter(|_| plain)
    };
    let (version, _metadata) = version.split_once('+').unwrap_or((version, ""));
    let (version, _candidate) = version.split_once('-').unwrap_or((version, ""));
    let mut parts = version.split('.');
    let (major, minor) = (number(parts.next()?)?, number(parts.next()?)?);
    match (parts.next().map(number), parts.next()) {
        (None | Some(Some(_)), None) => Some((major, minor)),
        _ => None,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_downgrade_targets_the_previous_release() {
        let refused = |target| check_downgrade(target).err().map(|it| it.message().to_owned());
        for target in ["3.6", "3.6.0", "3.6.9", "3.6.0-rc.1"] {
            assert_eq!(refused(target), None, "{target}");
        }
        for target in ["3.7", "3.5", "3.5.0", "2.6", "4.6", "3.8"] {
            let text = "etcdserver: invalid downgrade target version";
            assert_eq!(refused(target).as_deref(), Some(text), "{target}");
        }
        for target in ["", "3", "x", "3.x", "3.6.0.1", "+3.6", "3.6.", "3.-6"] {
            let text = "etcdserver: wrong downgrade target version format";
            assert_eq!(refused(target).as_deref(), Some(text), "{target}");
        }
    }
}
