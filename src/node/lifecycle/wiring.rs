//! Builds the parts of a [`Node`] from the bottom up. No part is handed the node, so they cannot form a cycle.

use std::sync::Arc;

use crate::auth::Logins;
use crate::compaction::Compactor;
use crate::compaction::auto::AutoCompactor;
use crate::disk::DiskGuard;
use crate::divergence::Divergence;
use crate::drift::DriftCheck;
use crate::leadership::Leadership;
use crate::leadership::reluctance::Reluctance;
use crate::leadership::wall_clock::WallClock;
use crate::leases::Leases;
use crate::membership::Members;
use crate::membership::contacts::{Contacts, Pinger};
use crate::membership::false_founder::Founding;
use crate::memory::MemoryGuard;
use crate::metrics::certificates::Certificates;
use crate::metrics::last_backup::LastBackup;
use crate::observer::Recipients;
use crate::propose::Proposer;
use crate::session_intake::SessionIntake;
use crate::upgrade::Upgrade;
use crate::{Node, Settings};
use holdfast_forwarding::proposals::Router;
use holdfast_forwarding::proposals::write_limit::WriteLimit;
use holdfast_forwarding::read_index::Reader;
use holdfast_raft::confirmations::Confirmations;
use holdfast_raft::consistency::ConsistencyCheck;
use holdfast_raft::failover::FastFailover;
use holdfast_raft::replica::Replica;

/// What the parts share with Raft, or what was read at the start.
pub(super) struct PartInputs {
    pub first_call: u64,
    pub confirmations: Arc<Confirmations>,
    pub consistency: Arc<ConsistencyCheck>,
    pub failover: Arc<FastFailover>,
    pub founding: Arc<Founding>,
    pub last_backup: Arc<LastBackup>,
}

impl Node {
    /// Starts no task.
    pub(super) fn wire(
        settings: &Settings,
        replica: Replica,
        recipients: Recipients,
        inputs: PartInputs,
    ) -> Node {
        let PartInputs { first_call, confirmations, consistency, failover, founding, last_backup } =
            inputs;
        let Recipients { calls, auth, memory, lessor, .. } = recipients;
        let replica = Arc::new(replica);
        let contacts = Arc::new(Contacts::default());
        let reluctance = Arc::new(Reluctance::new(settings));

        let reader = Arc::new(Reader::new(replica.clone(), confirmations.clone(), consistency));
        let write_limit = Arc::new(WriteLimit::new(replica.clone(), auth.applied.clone()));
        let router = Arc::new(Router::new(
            replica.clone(),
            reader.clone(),
            write_limit.clone(),
            auth.applied.clone(),
            failover.clone(),
            calls,
            first_call,
        ));
        let compactor = Arc::new(Compactor::new(replica.clone(), router.clone(), memory.clone()));
        let memory_guard = Arc::new(MemoryGuard::new(
            replica.clone(),
            reader.clone(),
            router.clone(),
            compactor.clone(),
            contacts.clone(),
            memory,
        ));
        let proposer = Arc::new(Proposer::new(
            replica.clone(),
            router.clone(),
            write_limit.clone(),
            memory_guard.clone(),
        ));

        let auto_compactor = Arc::new(AutoCompactor::new(replica.clone(), proposer.clone()));
        let logins =
            Arc::new(Logins::new(replica.clone(), reader.clone(), proposer.clone(), auth.clone()));
        let leases =
            Arc::new(Leases::new(replica.clone(), reader.clone(), proposer.clone(), lessor));
        let pinger = Arc::new(Pinger::new(
            replica.clone(),
            router.clone(),
            contacts.clone(),
            reluctance.clone(),
            founding.clone(),
        ));
        let wall_clock = Arc::new(WallClock::new(replica.clone(), proposer.clone()));
        let leadership = Arc::new(Leadership::new(
            replica.clone(),
            pinger.clone(),
            contacts.clone(),
            confirmations,
            reluctance,
            failover,
        ));
        let members = Arc::new(Members::new(
            replica.clone(),
            reader.clone(),
            proposer.clone(),
            pinger.clone(),
            leadership.clone(),
            settings.change_rules,
            founding,
        ));
        let upgrade = Arc::new(Upgrade::new(
            replica.clone(),
            proposer.clone(),
            reader.clone(),
            settings.holds_version,
        ));
        let divergence = Arc::new(Divergence::new(
            replica.clone(),
            proposer.clone(),
            leadership.clone(),
            contacts.clone(),
            recipients.divergence,
        ));
        let disk_guard = Arc::new(DiskGuard::new(replica.clone(), leadership.clone()));
        Node {
            drift: DriftCheck::new(replica.clone(), contacts, auth),
            intake: SessionIntake::new(replica.clone(), memory_guard.client_budget().clone()),
            certificates: Certificates::default(),
            last_backup,
            hub: recipients.hub,
            waiters: recipients.waiters,
            sessions: recipients.sessions,
            lock_lister: recipients.lock_lister,
            locks: recipients.locks,
            replica,
            reader,
            write_limit,
            router,
            compactor,
            memory_guard,
            proposer,
            auto_compactor,
            logins,
            leases,
            pinger,
            wall_clock,
            leadership,
            members,
            upgrade,
            divergence,
            disk_guard,
        }
    }
}
