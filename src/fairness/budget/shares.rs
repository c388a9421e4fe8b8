//! Decides whether a user may begin further lasting work, by the rule in [`super::ledger`].
//!
//! Only new work is refused. A renewal, a release and a holder that returns never come here.

use std::fmt;
use std::sync::Arc;

use super::eviction::FAR_LARGER;
use super::ledger::{Amounts, Limit, Occupancy};
use super::{Account, Budget, Exhausted, Level};
use crate::payer::Payer;
use holdfast_base::mutant;
use holdfast_base::sync::locked;

/// Twice the sessions for which a cluster is sized, so that memory is the usual limit.
pub const MAX_LOCK_STREAMS: usize = 100_000;
/// A kept place has a task but no connection, so nothing else bounds the memory of these.
const MAX_POLLS: usize = 10_000;

/// The cause and the cure of a refusal.
impl fmt::Display for Limit {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("this user has its share of the member's ")?;
        match self {
            Limit::LastingBytes | Limit::HoldingBytes => write!(
                f,
                "memory for clients; have fewer calls and watches open, or give the member more memory"
            ),
            Limit::SessionBytes => write!(
                f,
                "memory for sessions; close unused sessions, or give the member more memory"
            ),
            Limit::Connections => write!(
                f,
                "file descriptors; close unused connections, or raise its limit (ulimit -n, LimitNOFILE)"
            ),
            Limit::LockStreams => write!(f, "{MAX_LOCK_STREAMS} streams; close unused ones"),
            Limit::Polls => write!(
                f,
                "{MAX_POLLS} waiting requests and retained queue entries; repeat a poll with the same request_id"
            ),
        }?;
        f.write_str("; `holdfast usage` shows what each user has")
    }
}

impl Limit {
    /// The amount that uses up the capacity of this limit.
    fn filled_by(self) -> Limit {
        if self == Limit::HoldingBytes { Limit::LastingBytes } else { self }
    }
}

impl Budget {
    /// How many requests over HTTP wait or keep a place.
    pub fn polls(&self) -> usize {
        locked(&self.ledger).total[Limit::Polls]
    }

    /// Counts such a request for `payer`.
    pub fn begin_poll(self: &Arc<Budget>, payer: Payer) -> PollPermit {
        locked(&self.ledger).replace(&payer, Amounts::ZERO, Amounts::one(Limit::Polls));
        PollPermit { budget: self.clone(), payer }
    }

    /// Whether it can matter for any limit of a call who the caller is.
    pub(super) fn is_crowded(&self) -> bool {
        let total = locked(&self.ledger).total;
        let limits =
            [Limit::LastingBytes, Limit::SessionBytes, Limit::Connections, Limit::LockStreams];
        limits.into_iter().any(|limit| self.occupancy(total, limit).is_crowded())
    }

    /// The new work is in the ledger already.
    pub(super) fn check_share(&self, payer: &Payer, limit: Limit) -> Result<(), Exhausted> {
        let ledger = locked(&self.ledger);
        let mut occupancy = self.occupancy(ledger.total, limit);
        if !occupancy.is_crowded() {
            return Ok(());
        }
        let mut own = ledger.of(payer);
        if mutant::is("users-share-one-limit") {
            own = ledger.total;
        }
        let largest = ledger.largest(|it| self.counted(it, limit.filled_by()));
        drop(ledger);
        let own_amount = self.counted(own, limit);
        if limit == Limit::HoldingBytes {
            // A user's own watchers and waiters must not keep it from a free lock.
            let other_bytes = self.counted(own, Limit::LastingBytes).saturating_sub(own_amount);
            occupancy.used = occupancy.used.saturating_sub(other_bytes);
        }
        if largest > FAR_LARGER * self.counted(own, limit.filled_by()) {
            occupancy = occupancy.without_excess_of(largest);
        }
        if occupancy.allows(own_amount, payer.is_administrator())
            || self.displace_for(payer, own, limit)
        {
            return Ok(());
        }
        tracing::warn!(user = %payer, reason = %limit, "refused new work of a user");
        Err(self.refuse(Exhausted::OverShare(limit)))
    }

    fn occupancy(&self, total: Amounts, limit: Limit) -> Occupancy {
        let capacity = match limit {
            Limit::LastingBytes | Limit::HoldingBytes => self.half_bytes(),
            Limit::SessionBytes => self.sessions.limit_bytes(),
            Limit::Connections => self.sessions.max_connections(),
            Limit::LockStreams => MAX_LOCK_STREAMS,
            Limit::Polls => MAX_POLLS,
        };
        Occupancy { capacity, used: self.counted(total, limit.filled_by()) }
    }

    /// What the pool of sessions covers does not count against the charges.
    fn counted(&self, amounts: Amounts, limit: Limit) -> usize {
        match limit {
            Limit::LastingBytes => amounts[limit] - self.covered_of(amounts[Limit::SessionBytes]),
            _ => amounts[limit],
        }
    }
}

impl Account {
    /// Whether memory is short because of what a far larger user keeps open. This connection is not refused for that.
    pub(super) fn is_crowded_by_another(&self) -> bool {
        let budget = &self.budget;
        let tenancy = locked(&self.tenancy);
        let passing_bytes =
            self.charged_bytes().saturating_sub(tenancy.amounts()[Limit::LastingBytes]);
        let ledger = locked(&budget.ledger);
        let own_bytes = ledger.of(&tenancy.payer)[Limit::LastingBytes] + passing_bytes;
        budget.counted(ledger.total, Limit::LastingBytes) > budget.bytes_at(Level::Half)
            && ledger.largest(|it| it[Limit::LastingBytes]) > FAR_LARGER * own_bytes
    }
}

/// Counts as one of [`Limit::Polls`] until it is dropped.
pub struct PollPermit {
    budget: Arc<Budget>,
    payer: Payer,
}

impl PollPermit {
    /// Decides whether the request may create a place.
    ///
    /// # Errors
    ///
    /// If its user has its share of such requests.
    pub fn check_share(&self) -> Result<(), Exhausted> {
        self.budget.check_share(&self.payer, Limit::Polls)
    }
}

impl Drop for PollPermit {
    fn drop(&mut self) {
        locked(&self.budget.ledger).replace(&self.payer, Amounts::one(Limit::Polls), Amounts::ZERO);
    }
}
