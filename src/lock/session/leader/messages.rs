//! What the client of a session and the leader say to each other, after the checks of the API.

use super::loss::Loss;
pub use super::obstacles::{Blocking, Obstacle};
use crate::inspect::locks::NotGranted;
use holdfast_base::types::LeaseId;
use holdfast_raft::replica::Failure;
use holdfast_state_machine::{AnyPlace, Enter, HeldPlace, Relax};

/// The first message of a stream.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Begin {
    Open {
        owner: String,
        ttl_seconds: i64,
    },
    /// `granted`: the requests whose grants the client has, in ascending order.
    Attach {
        lease: LeaseId,
        epoch: u64,
        granted: Vec<u64>,
    },
    /// As Attach, for a stream that has `epoch` already and whose leader has changed. It renews nothing.
    Resume {
        lease: LeaseId,
        epoch: u64,
        granted: Vec<u64>,
    },
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub enum FromClient {
    Ping(u64),
    Order(Order),
    /// An Enter whose Queued and Granted are to name its obstacle.
    ExplainedEnter(Enter),
    Explain(u64),
    /// The Leave of a hold whose job has ended with `code`. Close is to follow.
    Exit {
        id: u64,
        code: u8,
    },
    /// An order that the API has refused.
    Invalid {
        id: u64,
        kind: OrderKind,
        text: String,
    },
    Close,
    /// The client has closed its side of the stream, or its connection.
    Gone,
}

/// A command about one request.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Order {
    Enter(Enter),
    Leave { id: u64 },
    Relax(Relax),
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum OrderKind {
    Enter,
    Leave,
    Relax,
}

impl Order {
    pub fn id(&self) -> u64 {
        match self {
            Order::Enter(Enter { id, .. })
            | Order::Leave { id }
            | Order::Relax(Relax { id, .. }) => *id,
        }
    }

    pub fn kind(&self) -> OrderKind {
        match self {
            Order::Enter(_) => OrderKind::Enter,
            Order::Leave { .. } => OrderKind::Leave,
            Order::Relax(_) => OrderKind::Relax,
        }
    }

    /// The size of its names, values and label.
    pub fn size_bytes(&self) -> usize {
        match self {
            Order::Enter(enter) => {
                let wants = enter.wants.iter().map(|it| it.name.len() + it.value.len());
                enter.annotation.label.len() + wants.sum::<usize>()
            }
            Order::Leave { .. } => 0,
            Order::Relax(relax) => relax.name.len(),
        }
    }
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub enum ToClient {
    Attached {
        lease: LeaseId,
        epoch: u64,
        ttl_seconds: i64,
        granted: Vec<u64>,
    },
    Renewed {
        ping: u64,
    },
    Queued {
        id: u64,
        token: i64,
        obstacle: Option<Box<Obstacle>>,
    },
    Granted {
        id: u64,
        token: i64,
        revision: i64,
        places: Vec<HeldPlace>,
        obstacle: Option<Box<Obstacle>>,
    },
    Explained {
        id: u64,
        obstacle: Box<Obstacle>,
    },
    Blocking {
        id: u64,
        blocking: Box<Blocking>,
    },
    Busy {
        id: u64,
        name: bytes::Bytes,
        queue: Box<NotGranted>,
    },
    Refused {
        id: u64,
        kind: OrderKind,
        failure: Failure,
    },
    Invalid {
        id: u64,
        kind: OrderKind,
        text: String,
    },
    Relaxed(Relax),
    Asked {
        id: u64,
        by: String,
        reason: String,
    },
    Lost {
        id: u64,
        loss: Loss,
    },
    Left {
        id: u64,
    },
    Closed {
        has_noted_exit: bool,
    },
}

impl ToClient {
    /// About the memory that it keeps.
    pub fn size_bytes(&self) -> usize {
        let variable = match self {
            ToClient::Attached { granted, .. } => size_of_val(&granted[..]),
            ToClient::Queued { obstacle, .. } => obstacle.as_deref().map_or(0, obstacle_bytes),
            ToClient::Granted { places, obstacle, .. } => {
                let key_bytes: usize = places.iter().map(|it| 2 * it.key.len()).sum();
                key_bytes + obstacle.as_deref().map_or(0, obstacle_bytes)
            }
            ToClient::Explained { obstacle, .. } => obstacle_bytes(obstacle),
            ToClient::Blocking { blocking, .. } => {
                place_bytes(&blocking.blockage.name, Some(&blocking.blockage.waiter))
            }
            ToClient::Busy { name, queue, .. } => {
                2 * name.len() + queue.holder.as_ref().map_or(0, |it| it.record.value().len())
            }
            ToClient::Relaxed(relax) => relax.name.len(),
            _ => 0,
        };
        2 * size_of::<ToClient>() + variable
    }
}

fn obstacle_bytes(obstacle: &Obstacle) -> usize {
    place_bytes(&obstacle.name, obstacle.holder.as_ref())
}

fn place_bytes(name: &[u8], place: Option<&AnyPlace>) -> usize {
    /// The place itself, with its owner and label.
    const FIXED_BYTES: usize = 1 << 10;
    let value_bytes = match place {
        Some(AnyPlace::Present(key, _)) => key.record.value().len(),
        Some(AnyPlace::Past(_)) | None => 0,
    };
    FIXED_BYTES + 2 * name.len() + value_bytes
}
