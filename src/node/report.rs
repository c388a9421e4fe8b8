//! What a member reports about itself, and how another member asks for that.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use prost::Message;
use tonic::metadata::MetadataValue;
use tonic::{Request, Response, Status};

use crate::Certificates;
use crate::{Drift, HostUses, Node};
use holdfast_base::sync::locked;
use holdfast_base::types::MemberId;
use holdfast_messages::pb::holdfastpb as pb;
use holdfast_messages::pb::peer::{Frame, reports_server};
use holdfast_raft::frame;
use holdfast_raft::replica::disk_space::DiskSpace;

/// A member that takes longer counts as not answering.
const TIMEOUT: Duration = Duration::from_secs(2);
/// Marks a request for the connections by user, and its answer. Counting them is too much work for every report.
const CONNECTIONS: &str = "holdfast-connections";

/// Answers the other members.
pub struct ReportService {
    pub node: Arc<Node>,
}

#[tonic::async_trait]
impl reports_server::Reports for ReportService {
    async fn report(&self, request: Request<Frame>) -> Result<Response<Frame>, Status> {
        frame::decode::<()>(request.get_ref())?;
        if request.metadata().contains_key(CONNECTIONS) {
            let counts = self.node.connections_by_user().await?;
            return frame::encode(&counts).map(Response::new);
        }
        frame::encode(&own_report(&self.node).encode_to_vec()).map(Response::new)
    }

    async fn password_uses(&self, request: Request<Frame>) -> Result<Response<Frame>, Status> {
        frame::decode::<()>(request.get_ref())?;
        frame::encode(&self.node.logins.password_uses()).map(Response::new)
    }
}

fn own_report(node: &Node) -> pb::MemberReport {
    let (size, locks) = (node.compactor.store_size(), node.lock_counts());
    let alarms = node.alarms().into_iter().map(|alarm| pb::RaisedAlarm {
        name: alarm.kind.name().to_owned(),
        member_id: alarm.member.0,
    });
    let Certificates { expiries, has_refused_files } = locked(&node.certificates).clone();
    let certificates = expiries.into_iter().map(|it| pb::CertificateExpiry {
        file: it.file,
        expires_unix_seconds: it.expires_at,
        warn_unix_seconds: it.warn_at,
    });
    let could_found_second_cluster = node.members.could_found_second_cluster();
    let mut drift = node.drift.drift();
    // The first has its own note about the list. With the second, the stored URL may be wrong instead of the list.
    if could_found_second_cluster || drift.iter().any(|it| matches!(it, Drift::Unreachable { .. }))
    {
        drift.retain(|it| !matches!(it, Drift::InitialCluster { .. }));
    }
    pb::MemberReport {
        release: node.upgrade.support().release.to_string(),
        leader_id: node.replica.leader().map_or(0, |leader| leader.0),
        applied_index: node.replica.applied_index(),
        used_bytes: size.used_bytes,
        needed_bytes: size.needed_bytes(),
        limit_bytes: node.memory_guard.expected_limit_bytes().unwrap_or(0),
        compacts_when_full: size.compacts,
        is_disk_low: node.replica.disk().room < DiskSpace::Enough,
        alarms: alarms.collect(),
        certificates: certificates.collect(),
        last_backup_unix_seconds: node.last_backup_of_cluster().unwrap_or(0),
        has_refused_files,
        overload: node.replica.scheduler().largest_consumer().map(|it| pb::LargestConsumer {
            user: it.user,
            client: it.client,
            user_percent: it.user_percent,
            client_percent: it.client_percent,
            is_hidden: false,
        }),
        could_found_second_cluster,
        drift: drift.iter().map(Drift::to_string).collect(),
        commits_nothing: node.leadership.commits_nothing(),
        locks_held: Some(locks.held),
        lock_waiters: Some(locks.waiters),
        sessions: Some(node.replica.meters().sessions.get()),
        session_capacity: Some(node.intake.session_capacity()),
        restore_pause_seconds: node.restore_pause_seconds(),
        storage_check_age_seconds: Some(node.storage.age().as_secs()),
        storage_problem: node.storage.problem().map(|it| it.to_string()).unwrap_or_default(),
        default_session_ttl_seconds: Some(node.intake.default_session_ttl_seconds()),
    }
}

/// The id of `member`, whether it answers, its release and its report. The other fields are not set.
pub async fn ask(node: &Node, member: MemberId) -> pb::MemberOverview {
    let report = match member == node.identity().member_id {
        true => Some(own_report(node)),
        false => tokio::time::timeout(TIMEOUT, ask_peer(node, member)).await.ok().flatten(),
    };
    let answers = report.is_some();
    let release = report.as_ref().map(|it| it.release.clone()).unwrap_or_default();
    pb::MemberOverview { id: member.0, answers, release, report, ..Default::default() }
}

/// The connections of `member` by user. `None` if it does not answer.
pub async fn connections(node: &Node, member: MemberId) -> Option<BTreeMap<String, u64>> {
    if member == node.identity().member_id {
        return node.connections_by_user().await.ok();
    }
    let mut request = Request::new(frame::encode(&()).ok()?);
    request.metadata_mut().insert(CONNECTIONS, MetadataValue::from_static("1"));
    let mut peer = node.replica.links_to(member)?.reports();
    let response = tokio::time::timeout(TIMEOUT, peer.report(request)).await.ok()?.ok()?;
    frame::decode(response.get_ref()).ok()
}

/// [`crate::Logins::password_uses`] of `member`. `None` if it does not answer.
pub async fn password_uses(node: &Node, member: MemberId) -> Option<HostUses> {
    if member == node.identity().member_id {
        return Some(node.logins.password_uses());
    }
    let mut peer = node.replica.links_to(member)?.reports();
    let asked = peer.password_uses(frame::encode(&()).ok()?);
    frame::decode(tokio::time::timeout(TIMEOUT, asked).await.ok()?.ok()?.get_ref()).ok()
}

async fn ask_peer(node: &Node, member: MemberId) -> Option<pb::MemberReport> {
    let mut peer = node.replica.links_to(member)?.reports();
    let response = peer.report(frame::encode(&()).ok()?).await.ok()?;
    let encoded: Vec<u8> = frame::decode(response.get_ref()).ok()?;
    pb::MemberReport::decode(&encoded[..]).ok()
}
