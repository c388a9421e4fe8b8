//! Delegations for writes, their limits, and leases.

use std::sync::Arc;

use bytes::Bytes;
use tokio::time::Instant;

use crate::node::leases::renewal::RenewalResult;
use crate::node::proposals::propose::Turn;
use crate::node::{Applied, Cadence, Failure, LeaseInfo, Node, Renewal};
use holdfast_replication::budget::Budget;
use holdfast_replication::fair;
use holdfast_state::machine::{Command, Principal};
use holdfast_state::memory::store_size::StoreSize;
use holdfast_state::types::LeaseId;

impl Node {
    pub fn occupy_write_limit(&self) -> fair::Permit {
        self.write_limit.occupy_write_limit()
    }

    pub async fn propose(
        &self,
        principal: Option<Principal>,
        command: Command,
    ) -> Result<Applied, Failure> {
        self.proposer.propose(principal, command).await
    }

    pub async fn propose_untimed(
        &self,
        principal: Option<Principal>,
        command: Command,
    ) -> Result<Applied, Failure> {
        self.proposer.propose_untimed(principal, command).await
    }

    pub(crate) async fn propose_in_term(
        &self,
        term: u64,
        principal: Option<Principal>,
        command: Command,
        turn: Turn,
    ) -> Result<Applied, Failure> {
        self.proposer.propose_in_term(term, principal, command, turn).await
    }

    pub(crate) fn accepts_series(&self, commands: &[Command]) -> bool {
        self.proposer.accepts_series(commands)
    }

    pub(crate) async fn propose_series(
        &self,
        term: u64,
        principal: Option<Principal>,
        commands: Vec<Command>,
        turn: Turn,
    ) -> Result<Vec<Result<Applied, Failure>>, Failure> {
        self.proposer.propose_series(term, principal, commands, turn).await
    }

    pub fn store_size(&self) -> StoreSize {
        self.compactor.store_size()
    }

    pub fn store_limit_bytes(&self) -> Option<u64> {
        self.memory_guard.store_limit_bytes()
    }

    /// The size at which the store is expected to be full. It is less than its limit if the memory ends first.
    pub fn expected_limit_bytes(&self) -> Option<u64> {
        self.memory_guard.expected_limit_bytes()
    }

    pub fn client_budget(&self) -> &Arc<Budget> {
        self.memory_guard.client_budget()
    }

    pub async fn lease_info(&self, id: LeaseId, keys: bool) -> Result<Option<LeaseInfo>, Failure> {
        self.leases.lease_info(id, keys).await
    }

    pub async fn lease_list(&self) -> Result<Vec<LeaseId>, Failure> {
        self.leases.lease_list().await
    }

    pub fn lease_renew(&self, id: LeaseId) -> Renewal {
        self.leases.lease_renew(id)
    }

    pub fn lease_renew_by(&self, id: LeaseId, tick: Option<Instant>) -> Renewal {
        self.leases.lease_renew_by(id, tick)
    }

    pub fn renewal_tick(&self, cadence: &mut Cadence) -> Option<Instant> {
        self.leases.renewal_tick(cadence)
    }

    pub fn attach_tick(&self) -> Option<Instant> {
        self.leases.attach_tick()
    }

    pub(crate) async fn lease_renew_for(&self, id: LeaseId, key: &Bytes) -> RenewalResult {
        self.leases.lease_renew_for(id, key).await
    }
}
