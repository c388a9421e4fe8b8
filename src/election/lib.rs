//! The Election services.

pub mod etcd_service;
mod leader;
pub mod service;
