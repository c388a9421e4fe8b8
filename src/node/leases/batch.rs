//! Commits a batch of renewals through the leader.
//!
//! Other commands are answered where they were received, when that member has applied them. A member that lags by more
//! than a TTL could then keep no lease alive. So the leader proposes the renewals of a follower, and returns the outcome.
//! If that answer is lost, the follower asks again: a second renewal only extends the leases.

use std::time::Duration;

use serde::{Deserialize, Serialize};
use serde_bytes::ByteBuf;
use tonic::Status;

use super::Leases;
use holdfast_base::mutant;
use holdfast_base::types::{LeaseId, MemberId};
use holdfast_raft::frame;
use holdfast_raft::replica::Failure;
use holdfast_raft::replica::role::Role;
use holdfast_state_machine::{Command, Reply};

/// The pause before a leader is asked again.
const RETRY_PAUSE: Duration = Duration::from_millis(20);

#[derive(Serialize, Deserialize)]
pub(crate) struct RenewalBatch {
    pub ids: Vec<LeaseId>,
    /// The keys whose revisions are to be returned.
    pub keys: Vec<ByteBuf>,
}

/// The outcome of a [`RenewalBatch`], in its order.
#[derive(Serialize, Deserialize)]
pub(crate) struct RenewedBatch {
    /// `None` for a lease that does not exist.
    pub ttl_seconds: Vec<Option<i64>>,
    /// The mod revisions after the renewal. `None` for a key that does not exist.
    pub key_revisions: Vec<Option<i64>>,
    /// The index of the renewal's entry, or of a later one that is committed.
    pub index: u64,
}

impl Leases {
    /// Renews `batch` through the present leader, or the next one. Has no timeout.
    pub(super) async fn renew_batch(&self, batch: &RenewalBatch) -> Result<RenewedBatch, Failure> {
        if mutant::is("renewal-unproposed") {
            return Ok(self.renewed(batch, vec![Some(1); batch.ids.len()]));
        }
        loop {
            let role = self.replica.role();
            let attempt = async {
                let Some(leader) = role.leader else { return std::future::pending().await };
                if mutant::is("renewal-awaits-follower") {
                    return self.propose_renewals(batch).await;
                }
                if leader == self.replica.identity.member_id {
                    return self.propose_renewals(batch).await;
                }
                loop {
                    match self.request_renewals(leader, role.term, batch).await {
                        Ok(renewed) => return Ok(renewed),
                        Err(status) => {
                            tracing::debug!(%status, "the leader did not renew leases; retrying")
                        }
                    }
                    tokio::time::sleep(RETRY_PAUSE).await;
                }
            };
            tokio::select! {
                biased;
                result = attempt => return result,
                () = self.replica.other_leader_than(role) => {}
            }
        }
    }

    async fn request_renewals(
        &self,
        leader: MemberId,
        term: u64,
        batch: &RenewalBatch,
    ) -> Result<RenewedBatch, Status> {
        let peer = self
            .replica
            .links_to(leader)
            .ok_or_else(|| Status::unavailable("the leader is not a member"))?;
        let answer = peer.forward().renew(frame::encode(&(term, batch))?).await?;
        let renewed: RenewedBatch = frame::decode(answer.get_ref())?;
        if renewed.ttl_seconds.len() != batch.ids.len()
            || renewed.key_revisions.len() != batch.keys.len()
        {
            return Err(Status::internal("the leader's response does not match the renewals"));
        }
        Ok(renewed)
    }

    /// Answers a follower's request. It is valid in one term only, so that a delayed one does not extend leases.
    pub(crate) async fn renew_for_follower(
        &self,
        term: u64,
        batch: RenewalBatch,
    ) -> Result<RenewedBatch, Failure> {
        if !self.replica.wait_until_leading(term).await {
            return Err(Failure::NoLeader);
        }
        let leading =
            Role { term, leader: Some(self.replica.identity.member_id), ..Role::default() };
        tokio::select! {
            biased;
            renewed = self.replica.with_timeout(self.propose_renewals(&batch)) => renewed,
            () = self.replica.other_leader_than(leading) => Err(Failure::NoLeader),
        }
    }

    /// Proposes the renewals, and waits until they are applied here.
    async fn propose_renewals(&self, batch: &RenewalBatch) -> Result<RenewedBatch, Failure> {
        let mut ids = batch.ids.clone();
        // No lease has the id zero, so its answer is that it does not exist.
        {
            let machine = self.replica.machine();
            let is_ended = machine.ended_by_restore();
            ids.iter_mut().filter(|id| is_ended(**id)).for_each(|id| *id = LeaseId::NONE);
        }
        let command = Command::LeaseRenew { ids };
        match self.proposer.propose_untimed(None, command).await?.reply {
            Reply::LeaseRenewed(ttl_seconds) => Ok(self.renewed(batch, ttl_seconds)),
            other => unreachable!("a renewal was answered with {other:?}"),
        }
    }

    fn renewed(&self, batch: &RenewalBatch, ttl_seconds: Vec<Option<i64>>) -> RenewedBatch {
        let key_revisions = batch.keys.iter().map(|key| self.key_revision(key)).collect();
        RenewedBatch { ttl_seconds, key_revisions, index: self.replica.applied_index() }
    }

    /// The mod revision of `key` in the state applied here.
    pub(super) fn key_revision(&self, key: &[u8]) -> Option<i64> {
        self.replica.view().get(key).map(|record| record.mod_revision().main)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use holdfast_base::golden;
    use holdfast_raft::frame::golden_line;

    #[test]
    fn renewals_between_members_are_the_golden_ones() {
        let batch =
            RenewalBatch { ids: vec![LeaseId(7), LeaseId(300)], keys: vec![ByteBuf::from("m/7")] };
        let renewed = RenewedBatch {
            ttl_seconds: vec![Some(60), None],
            key_revisions: vec![Some(9)],
            index: 300,
        };
        let request = (3_u64, batch);
        let written = vec![golden_line("renew", &request), golden_line("renewed", &renewed)];
        golden::compare("peer_renewals.txt", &written);
        frame::fuzz_decode(&[request]);
        frame::fuzz_decode(&[renewed]);
    }
}
