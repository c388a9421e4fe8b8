//! Whose a connection is, and what it keeps open. The ledger and the pool of sessions are sums of this.

use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;

use super::Account;
use super::ledger::{Amounts, Limit};
use crate::payer::Payer;
use holdfast_base::sync::locked;

#[derive(Default)]
pub(super) struct Tenancy {
    pub payer: Payer,
    /// Zero without a connection, as for a session that a follower forwards.
    pub connection_bytes: usize,
    pub lasting_calls: usize,
    /// Of those calls and their watches.
    pub lasting_bytes: usize,
    pub lock_streams: usize,
    /// The streams that keep a lease alive.
    pub holding_calls: usize,
    /// The part of `lasting_bytes` that the pool of sessions may cover.
    pub session_call_bytes: usize,
    pub has_had_session: bool,
    /// The member has closed the connection, so its room counts as free.
    pub is_evicted: bool,
}

impl Tenancy {
    /// Its open sessions, with the connection.
    pub fn session_bytes(&self) -> usize {
        if self.session_call_bytes > 0 { self.eligible_bytes() } else { 0 }
    }

    /// What the pool of sessions may cover.
    pub fn eligible_bytes(&self) -> usize {
        if self.has_had_session { self.connection_bytes + self.session_call_bytes } else { 0 }
    }

    pub fn connections(&self) -> usize {
        usize::from(self.connection_bytes > 0)
    }

    pub fn amounts(&self) -> Amounts {
        let mut amounts = Amounts::ZERO;
        if self.lasting_calls > 0 && !self.is_evicted {
            amounts[Limit::LastingBytes] = self.connection_bytes + self.lasting_bytes;
            amounts[Limit::SessionBytes] = self.session_bytes().min(amounts[Limit::LastingBytes]);
            if self.holding_calls > 0 {
                amounts[Limit::HoldingBytes] = amounts[Limit::LastingBytes];
            }
            amounts[Limit::Connections] = self.connections();
            amounts[Limit::LockStreams] = self.lock_streams;
        }
        amounts
    }
}

impl Account {
    pub fn payer(&self) -> Payer {
        locked(&self.tenancy).payer.clone()
    }

    /// From now on, all that the connection occupies counts for `payer`.
    pub fn set_payer(&self, payer: Payer) {
        let mut tenancy = locked(&self.tenancy);
        let mut ledger = locked(&self.budget.ledger);
        ledger.replace(&tenancy.payer, tenancy.amounts(), Amounts::ZERO);
        ledger.replace(&payer, Amounts::ZERO, tenancy.amounts());
        tenancy.payer = payer;
    }

    /// Records what the connection is always charged. Zero: it has closed.
    pub fn set_connection_bytes(&self, bytes: usize) {
        self.change_tenancy(|tenancy| tenancy.connection_bytes = bytes);
        if self.budget.surplus_connections() > 0 {
            self.budget.lacks_descriptors.notify_one();
        }
    }

    /// Marks the connection as that of a holder.
    pub fn holding(self: &Arc<Account>) -> Holding {
        self.holdings.fetch_add(1, Relaxed);
        Holding(self.clone())
    }

    pub(super) fn change_tenancy(&self, change: impl FnOnce(&mut Tenancy)) {
        let mut tenancy = locked(&self.tenancy);
        let before = tenancy.amounts();
        self.budget.sessions.follow(&mut tenancy, change);
        let after = tenancy.amounts();
        if after != before {
            locked(&self.budget.ledger).replace(&tenancy.payer, before, after);
        }
    }
}

/// While this exists, its connection keeps a lock or a lease alive, and is among the last to be closed.
pub struct Holding(Arc<Account>);

impl Drop for Holding {
    fn drop(&mut self) {
        self.0.holdings.fetch_sub(1, Relaxed);
    }
}
