//! etcd's Lock service.

pub mod call;
pub mod leader;
pub mod peer_service;
pub mod request;
pub mod rules;
pub mod server_leases;
pub mod service;
pub(crate) mod shared_claims;
