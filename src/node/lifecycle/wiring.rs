//! Builds the parts of a [`Node`] from the bottom up. No part is handed the node, so they cannot form a cycle.

use std::sync::Arc;

use crate::auth::Logins;
use crate::compaction::Compactor;
use crate::disk::DiskGuard;
use crate::divergence::Divergence;
use crate::drift::DriftCheck;
use crate::leadership::Leadership;
use crate::leadership::reluctance::Reluctance;
use crate::leases::Leases;
use crate::membership::Members;
use crate::membership::contacts::{Contacts, Pinger};
use crate::membership::false_founder::Founding;
use crate::memory::MemoryGuard;
use crate::metrics::last_backup::LastBackup;
use crate::observer::Recipients;
use crate::propose::Proposer;
use crate::session_intake::SessionIntake;
use crate::storage_check::{IdentityFiles, StorageCheck};
use crate::upgrade::Upgrade;
use crate::{Node, Settings};
use holdfast_forwarding::proposals::Router;
use holdfast_forwarding::proposals::write_limit::WriteLimit;
use holdfast_forwarding::read_index::Reader;
use holdfast_raft::confirmations::Confirmations;
use holdfast_raft::consistency::ConsistencyCheck;
use holdfast_raft::failover::FastFailover;
use holdfast_raft::log_store::LogStore;
use holdfast_raft::replica::Replica;

/// What the parts share with Raft, or what was read at the start.
pub(super) struct PartInputs {
    pub first_call: u64,
    pub confirmations: Arc<Confirmations>,
    pub consistency: Arc<ConsistencyCheck>,
    pub failover: Arc<FastFailover>,
    pub founding: Arc<Founding>,
    pub last_backup: Arc<LastBackup>,
    pub log: LogStore,
    pub identity_files: IdentityFiles,
}

impl Node {
    /// Starts no task.
    pub(super) fn wire(
        settings: &Settings,
        replica: Replica,
        recipients: Recipients,
        inputs: PartInputs,
    ) -> Node {
        let PartInputs {
            first_call,
            confirmations,
            consistency,
            failover,
            founding,
            last_backup,
            log,
            identity_files,
        } = inputs;
        let Recipients { calls, auth, memory, lessor, .. } = recipients;
        let replica = Arc::new(replica);
        let contacts = Arc::new(Contacts::default());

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
        let compactor = Arc::new(Compactor {
            replica: replica.clone(),
            router: router.clone(),
            memory: memory.clone(),
        });
        let memory_guard = Arc::new(MemoryGuard {
            replica: replica.clone(),
            reader: reader.clone(),
            router: router.clone(),
            compactor: compactor.clone(),
            contacts: contacts.clone(),
            client_budget: memory.new_client_budget(),
            memory,
            pressure: Default::default(),
        });
        let proposer = Arc::new(Proposer {
            replica: replica.clone(),
            router: router.clone(),
            write_limit: write_limit.clone(),
            memory_guard: memory_guard.clone(),
            is_pause_over: false.into(),
            guards: Arc::default(),
        });
        let logins = Arc::new(Logins {
            replica: replica.clone(),
            reader: reader.clone(),
            proposer: proposer.clone(),
            state: auth.clone(),
        });
        let leases = Arc::new(Leases {
            replica: replica.clone(),
            reader: reader.clone(),
            proposer: proposer.clone(),
            renewals: Default::default(),
            lessor,
            scan_turn: Default::default(),
        });
        let pinger = Arc::new(Pinger {
            replica: replica.clone(),
            router: router.clone(),
            contacts: contacts.clone(),
            reluctance: Reluctance::new(settings),
            founding: founding.clone(),
        });
        let leadership = Arc::new(Leadership::new(pinger.clone(), confirmations, failover));
        let members = Arc::new(Members {
            replica: replica.clone(),
            reader: reader.clone(),
            proposer: proposer.clone(),
            contacts: contacts.clone(),
            pinger: pinger.clone(),
            leadership: leadership.clone(),
            rules: settings.change_rules,
            founding,
            refused_promotions: Default::default(),
        });
        let upgrade = Arc::new(Upgrade {
            replica: replica.clone(),
            proposer: proposer.clone(),
            reader: reader.clone(),
            holds_version: settings.holds_version,
        });
        let divergence = Arc::new(Divergence {
            replica: replica.clone(),
            proposer: proposer.clone(),
            leadership: leadership.clone(),
            contacts: contacts.clone(),
            state: recipients.divergence,
        });
        let disk_guard = Arc::new(DiskGuard::new(replica.clone(), leadership.clone()));
        Node {
            drift: DriftCheck::new(replica.clone(), contacts, auth),
            intake: SessionIntake::new(replica.clone(), memory_guard.client_budget().clone()),
            storage: Arc::new(StorageCheck::new(replica.clone(), log, identity_files)),
            certificates: Default::default(),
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
            logins,
            leases,
            pinger,
            leadership,
            members,
            upgrade,
            divergence,
            disk_guard,
        }
    }
}
