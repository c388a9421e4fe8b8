//! What a client asks for when it enters a queue: the four kinds of call, and how they differ.

use bytes::Bytes;
use tokio::sync::oneshot;
use tokio::time::Instant;

use holdfast_base::types::LeaseId;
use holdfast_fairness::budget::CallMemory;
use holdfast_node::Caller;
use holdfast_state_machine::{ClusterVersion, Enqueue, Join, JoinKind, OWNED_LEASES_SINCE};

/// The request of a client to enter a queue.
#[derive(Debug)]
pub struct Request {
    /// The client, whose permissions apply. An undo runs with the server's own permissions.
    pub caller: Caller,
    pub name: Bytes,
    /// [`LeaseId::NONE`] lets the server create one.
    pub lease: LeaseId,
    /// The client's address; empty if unknown.
    pub client: String,
    /// When the call must give up, so that the caller receives the response in time.
    pub until: Option<Instant>,
    pub kind: Kind,
    /// Kept until the call is undone, so that cancelled calls count against the client budget, too.
    pub memory: CallMemory,
}

/// The RPC that the client has called.
///
/// With `keep_place`, a place on the client's own lease stays however the call ends.
#[derive(Debug)]
pub enum Kind {
    EtcdLock(EtcdCall),
    EtcdCampaign {
        call: EtcdCall,
        value: Bytes,
    },
    /// `hold` identifies one hold of a reentrant lock. It is empty if the client does not count holds.
    Acquire {
        terms: Terms,
        hold: String,
    },
    Campaign {
        terms: Terms,
        value: Bytes,
        keep_place: bool,
    },
}

/// What etcd's calls have apart from their messages.
#[derive(Debug, Default)]
pub struct EtcdCall {
    /// Empty if the caller names none.
    pub owner: String,
}

/// What all calls of `holdfast.v1` have, and etcd's do not.
#[derive(Debug)]
pub struct Terms {
    pub owner: String,
    /// The TTL of a lease that the server creates.
    pub ttl_seconds: i64,
    pub if_taken: IfTaken,
}

/// What a call does if the lock is not free.
#[derive(Debug)]
pub enum IfTaken {
    GiveUp,
    Wait,
    /// Waits, and sends its token first.
    Report(oneshot::Sender<i64>),
}

impl Kind {
    /// `None` for etcd's calls.
    pub(super) fn terms(&self) -> Option<&Terms> {
        match self {
            Kind::EtcdLock(_) | Kind::EtcdCampaign { .. } => None,
            Kind::Acquire { terms, .. } | Kind::Campaign { terms, .. } => Some(terms),
        }
    }

    /// Sets what the call does if the lock is not free, and returns the previous choice. etcd's calls always wait.
    pub(crate) fn replace_if_taken(&mut self, if_taken: IfTaken) -> IfTaken {
        match self {
            Kind::EtcdLock(_) | Kind::EtcdCampaign { .. } => IfTaken::Wait,
            Kind::Acquire { terms, .. } | Kind::Campaign { terms, .. } => {
                std::mem::replace(&mut terms.if_taken, if_taken)
            }
        }
    }

    pub(super) fn is_etcd(&self) -> bool {
        self.terms().is_none()
    }

    pub(super) fn hold(&self) -> &str {
        if let Kind::Acquire { hold, .. } = self { hold } else { "" }
    }

    pub(super) fn keeps_place(&self) -> bool {
        matches!(self, Kind::Campaign { keep_place: true, .. })
    }
}

impl Request {
    /// The command that joins the queue with `lease`, which the server has created if the request names none.
    pub(super) fn join(&self, lease: LeaseId, version: ClusterVersion) -> JoinKind {
        // A campaign gives its value to an existing key, too.
        let (value, rewrite) = match &self.kind {
            Kind::EtcdCampaign { value, .. } | Kind::Campaign { value, .. } => {
                (value.clone(), true)
            }
            Kind::EtcdLock(_) | Kind::Acquire { .. } => (Bytes::new(), false),
        };
        let enqueue = Enqueue { name: self.name.clone(), lease, value, rewrite };
        let client = self.client.clone();
        match &self.kind {
            Kind::EtcdLock(call) | Kind::EtcdCampaign { call, .. } => {
                // An earlier version would take the caller for one of our own API, and report the delete of its key as a loss.
                let session = self.lease.is_none() && version.number >= OWNED_LEASES_SINCE;
                if call.owner.is_empty() && !session {
                    return JoinKind::EnqueueFrom { enqueue, client };
                }
                let owner = call.owner.clone();
                JoinKind::Join(Join { enqueue, owner, client, session, only_if_free: false })
            }
            Kind::Acquire { terms, .. } | Kind::Campaign { terms, .. } => JoinKind::Join(Join {
                enqueue,
                owner: terms.owner.clone(),
                client,
                session: self.lease.is_none(),
                only_if_free: matches!(terms.if_taken, IfTaken::GiveUp),
            }),
        }
    }
}
