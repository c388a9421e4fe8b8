//! Delegations for the local state, the read barrier and the cluster version.

use std::sync::Arc;
use std::time::Duration;

use tokio::sync::watch;

use crate::node::proposals::forward::ReadPoint;
use crate::node::{DiskState, Failure, Member, Meters, Node, Role, Support};
use holdfast_replication::fair::Scheduler;
use holdfast_replication::raft::links::Peer;
use holdfast_replication::raft::traffic::Traffic;
use holdfast_state::machine::{ClusterVersion, Range, RangeReply, View};
use holdfast_state::types::{MemberId, Timestamp};

impl Node {
    pub fn disk(&self) -> DiskState {
        self.replica.disk()
    }

    pub fn disk_stalled(&self) -> bool {
        self.replica.disk_stalled()
    }

    /// Whether a full or stalled disk keeps this member from serving clients.
    pub fn is_out_of_service(&self) -> bool {
        self.replica.is_out_of_service()
    }

    pub fn watch_out_of_service(&self) -> watch::Receiver<bool> {
        self.replica.out_of_service.subscribe()
    }

    /// True while this member is out of service, and another one can serve its waiters.
    pub fn watch_left_behind(&self) -> watch::Receiver<bool> {
        self.disk_guard.watch_left_behind()
    }

    pub fn watch_leaderless(&self) -> watch::Receiver<bool> {
        self.replica.watch_leaderless()
    }

    pub async fn other_leader_than(&self, role: Role) {
        self.replica.other_leader_than(role).await
    }

    pub fn stop(&self) {
        self.replica.stop()
    }

    pub fn members(&self) -> Vec<Member> {
        self.replica.members()
    }

    pub fn member_name(&self, id: MemberId) -> String {
        self.replica.member_name(id)
    }

    pub fn voters_in_log(&self) -> Vec<MemberId> {
        self.replica.voters_in_log()
    }

    pub fn view(&self) -> View {
        self.replica.view()
    }

    pub fn role(&self) -> Role {
        self.replica.role()
    }

    pub fn watch_role(&self) -> watch::Receiver<Role> {
        self.replica.watch_role()
    }

    pub fn leader(&self) -> Option<MemberId> {
        self.replica.leader()
    }

    pub fn has_leader(&self) -> watch::Receiver<bool> {
        self.replica.has_leader()
    }

    pub fn meters(&self) -> &Meters {
        self.replica.meters()
    }

    pub fn traffic(&self) -> &Arc<Traffic> {
        self.replica.traffic()
    }

    pub fn spawn(&self, task: impl Future<Output = ()> + Send + 'static) {
        self.replica.spawn(task)
    }

    pub fn scheduler(&self) -> &Arc<Scheduler> {
        self.replica.scheduler()
    }

    pub fn stopping(&self) -> watch::Receiver<bool> {
        self.replica.stopping()
    }

    pub fn used_bytes(&self) -> u64 {
        self.replica.used_bytes()
    }

    pub fn links_to(&self, member: MemberId) -> Option<Peer> {
        self.replica.links_to(member)
    }

    pub(crate) async fn call_timeout(&self) {
        self.replica.call_timeout().await
    }

    pub(crate) async fn wait_until_leading(&self, term: u64) -> bool {
        self.replica.wait_until_leading(term).await
    }

    pub async fn give_way(&self, began: Duration) {
        self.replica.give_way(began).await
    }

    pub async fn in_background<T: Send + 'static>(
        &self,
        step: impl FnOnce() -> T + Send + 'static,
    ) -> Result<T, Failure> {
        self.replica.in_background(step).await
    }

    pub(crate) async fn long_range(
        &self,
        view: View,
        query: Range,
    ) -> Result<(RangeReply, i64), Failure> {
        self.replica.long_range(view, query).await
    }

    pub fn applied_index(&self) -> u64 {
        self.replica.applied_index()
    }

    pub async fn wait_applied_with_timeout(&self, index: u64) -> Result<(), Failure> {
        self.replica.wait_applied_with_timeout(index).await
    }

    pub fn cluster_version(&self) -> ClusterVersion {
        self.replica.cluster_version()
    }

    pub fn supports(&self, since: u32) -> bool {
        self.replica.supports(since)
    }

    pub async fn read_barrier(&self) -> Result<(), Failure> {
        self.reader.read_barrier().await
    }

    pub async fn read_time(&self) -> Result<Timestamp, Failure> {
        self.reader.read_time().await
    }

    pub async fn confirm_for_follower(
        &self,
        follower: MemberId,
        term: u64,
    ) -> Result<ReadPoint, Failure> {
        self.reader.confirm_for_follower(follower, term).await
    }

    pub async fn supports_soon(&self, since: u32) -> bool {
        self.upgrade.supports_soon(since).await
    }

    pub fn support(&self) -> Support {
        self.upgrade.support()
    }
}
