//! The Election service: leader election for applications. Raft's own elections are in `raft/`.
//!
//! An election is a lock whose keys have values. The candidates stand in one queue, the first of them *leads*, and its value is what
//! it proclaims, such as its address. So a campaign waits on the Raft leader just as a Lock does, with the code in `lock/`.
//!
//! | call | does |
//! | --- | --- |
//! | Campaign | joins the queue, and returns when its key is the first |
//! | Proclaim | changes the value, if the key is still the first |
//! | Resign | leaves the queue |
//! | Leader, Observe | read the first key, and follow its changes: [`leader`], [`observer`] |
//!
//! [`etcd_service`] has etcd's form of these calls, and [`service`] that of `holdfast.v1`, which adds owners and limited waits.
//!
//! A [`group`] is a queue whose entries all hold, and share out work.

mod etcd_service;
pub mod group;
mod leader;
mod observer;
mod service;

/// Serves both forms. Clones share their observers and groups.
#[derive(Clone)]
pub struct ElectionServices {
    queues: holdfast_lock::QueueServices,
    observed: std::sync::Arc<observer::Observed>,
    pub groups: std::sync::Arc<group::Groups>,
}

impl ElectionServices {
    pub fn new(queues: holdfast_lock::QueueServices) -> ElectionServices {
        ElectionServices { queues, observed: Default::default(), groups: Default::default() }
    }
}
