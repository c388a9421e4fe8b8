//! The services of `holdfast.v1` for operators: [`accounts`], [`usage`], [`monitor`] and [`upgrade`]. Also [`changes`], which
//! follows keys, elections and groups.

pub(crate) mod accounts;
pub(crate) mod changes;
pub mod monitor;
pub mod upgrade;
pub mod usage;

use tonic::Status;
use tonic::metadata::MetadataMap;

use holdfast_grpc::callers;
use holdfast_grpc::status::holdfast_status;
use holdfast_node::{Caller, Node};

/// Refuses other callers than administrators. Also waits until this member has the present state.
async fn administrator(node: &Node, metadata: &MetadataMap) -> Result<Caller, Status> {
    node.reader.read_barrier().await.map_err(holdfast_status)?;
    let caller = callers::caller(node, metadata).await.map_err(holdfast_status)?;
    caller.check_admin().map_err(holdfast_status)?;
    Ok(caller)
}
