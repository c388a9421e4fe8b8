//! Delegations for leadership, membership and monitoring.

use std::sync::Arc;

use tokio::sync::watch;
use tonic::Status;
use tonic::metadata::MetadataMap;

use crate::node::{
    CertificateExpiry, Change, ChangeFailure, Changed, ClusterFacts, Drift, Expectations, Failure,
    MoveFailure, Node,
};
use holdfast_replication::dial::Dial;
use holdfast_state::metrics::Counter;
use holdfast_state::types::{MemberId, Timestamp};

impl Node {
    pub fn commits_nothing(&self) -> bool {
        self.leadership.commits_nothing()
    }

    pub async fn move_leader(&self, target: MemberId) -> Result<(), MoveFailure> {
        self.leadership.move_leader(target).await
    }

    /// Call this before the member stops. Other members then no longer prefer it as their leader.
    pub async fn hand_over(&self) {
        self.leadership.leave().await
    }

    pub async fn begin_transfer(&self, target: u64) -> Result<(), Failure> {
        self.leadership.begin_transfer(target).await
    }

    pub fn unix_ms(&self, at: Timestamp) -> Option<i64> {
        self.wall_clock.unix_ms(at)
    }

    pub fn examine_ping<B>(&self, request: &http::Request<B>, is_trusted: bool) {
        self.members.examine_ping(request, is_trusted)
    }

    pub fn check_candidate(&self, metadata: &MetadataMap) -> Result<(), Status> {
        self.members.check_candidate(metadata)
    }

    pub fn could_found_second_cluster(&self) -> bool {
        self.members.could_found_second_cluster()
    }

    pub async fn change_members(&self, change: Change) -> Result<Changed, ChangeFailure> {
        self.members.change_members(change).await
    }

    pub fn learner(&self) -> watch::Receiver<bool> {
        self.members.learner()
    }

    pub fn removed(&self) -> watch::Receiver<bool> {
        self.members.removed()
    }

    pub async fn wait_until_compared(&self) {
        self.divergence.wait_until_compared().await
    }

    pub async fn probe_peers(&self, dial: &Arc<dyn Dial>) {
        self.drift.probe_peers(dial).await
    }

    pub fn set_expectations(&self, expectations: Expectations) {
        self.drift.set_expectations(expectations)
    }

    pub fn set_foreign_certificate(&self, is_foreign: bool) {
        self.drift.set_foreign_certificate(is_foreign)
    }

    pub fn cluster_facts(&self) -> ClusterFacts {
        self.drift.cluster_facts()
    }

    pub fn drift(&self) -> Vec<Drift> {
        self.drift.drift()
    }

    pub fn certificates(&self) -> Vec<CertificateExpiry> {
        self.certificates.certificates()
    }

    pub fn has_refused_files(&self) -> bool {
        self.certificates.has_refused_files()
    }

    pub fn set_refused_files(&self, has_any: bool) {
        self.certificates.set_refused_files(has_any)
    }

    pub fn set_certificates(&self, certificates: Vec<CertificateExpiry>) {
        self.certificates.set_certificates(certificates)
    }

    pub fn set_welcomes_sessions(&self, welcomes: bool) {
        self.intake.set_welcomes_sessions(welcomes)
    }

    pub fn default_session_ttl_seconds(&self) -> i64 {
        self.intake.default_session_ttl_seconds()
    }

    pub fn set_default_session_ttl_seconds(&self, seconds: i64) {
        self.intake.set_default_session_ttl_seconds(seconds)
    }

    pub fn session_move_requests(&self) -> &Arc<Counter> {
        self.intake.session_move_requests()
    }

    pub fn session_capacity(&self) -> u64 {
        self.intake.session_capacity()
    }
}
