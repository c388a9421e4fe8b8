//! The Journal service of `holdfast.v1`: recent jobs, their exit codes, and backups.

use std::sync::Arc;

use tokio::sync::Mutex;
use tonic::{Request, Response, Status};

use super::service::{cluster_ms, wire_past_place};
use crate::service::{authorize_read, check_auth_unchanged, checked_name, checked_parts};
use holdfast_grpc::callers;
use holdfast_grpc::status::holdfast_status;
use holdfast_messages::pb::holdfastpb as pb;
use holdfast_messages::pb::holdfastpb::journal_server::Journal;
use holdfast_node::Node;
use holdfast_state_machine::{Command, Note, Right};

const MAX_RECENT: usize = 50;
const MAX_LOSSES: usize = 200;

pub struct JournalService {
    pub node: Arc<Node>,
    /// A search may pass the whole history, so one runs at a time.
    pub searching: Mutex<()>,
}

#[tonic::async_trait]
impl Journal for JournalService {
    async fn recent(
        &self,
        request: Request<pb::RecentRequest>,
    ) -> Result<Response<pb::RecentResponse>, Status> {
        let (node, (metadata, request)) = (&self.node, checked_parts(&self.node, request)?);
        let caller = callers::up_to_date(node, &metadata).await.map_err(holdfast_status)?;
        let access = caller.access().map_err(holdfast_status)?;
        let read_at = node.reader.read_time().await.map_err(holdfast_status)?;
        let (_turn, began) = (self.searching.lock().await, node.clock().monotonic());
        let is_wanted = |name: &[u8]| {
            name.starts_with(&request.prefix) && access.queue(Right::Read, name).is_ok()
        };
        let found = match request.only_losses {
            true => node.replica.machine().recent_losses(MAX_LOSSES, is_wanted),
            false => node.recent_jobs(MAX_RECENT, is_wanted),
        };
        node.replica.give_way(began).await;
        check_auth_unchanged(node, &caller)?;
        let locks = found.into_iter().map(|(name, job)| pb::recent_response::Use {
            name: name.into(),
            holder: Some(wire_past_place(node, job)),
        });
        Ok(Response::new(pb::RecentResponse {
            locks: locks.collect(),
            now_ms: cluster_ms(read_at.max(node.cluster_time())),
            now_unix_ms: node.clock().wall_ms().cast_signed(),
        }))
    }

    async fn note_exit(
        &self,
        request: Request<pb::NoteExitRequest>,
    ) -> Result<Response<pb::NoteResponse>, Status> {
        let (metadata, pb::NoteExitRequest { name, token, code }) =
            checked_parts(&self.node, request)?;
        let name = checked_name(name)?;
        let caller = authorize_read(&self.node, &metadata, &name).await?;
        let note = Note::Exit { name, token, code: code.try_into().unwrap_or(u8::MAX) };
        self.node.logins.propose_for(caller, Command::Note(note)).await.map_err(holdfast_status)?;
        Ok(Response::new(pb::NoteResponse {}))
    }

    async fn note_backup(
        &self,
        request: Request<pb::NoteBackupRequest>,
    ) -> Result<Response<pb::NoteResponse>, Status> {
        let caller = callers::up_to_date(&self.node, request.metadata()).await;
        caller.and_then(|caller| caller.check_backups()).map_err(holdfast_status)?;
        self.node.clone().announce_backup().await.map_err(holdfast_status)?;
        Ok(Response::new(pb::NoteResponse {}))
    }
}
