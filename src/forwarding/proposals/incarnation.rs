//! The first leader of a cluster chooses its incarnation.
//!
//! If the state has no incarnation yet, the leader appends an entry that sets one before any other proposal.
//! That entry precedes every acknowledged write, so a member with any such write also has the incarnation.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use super::Router;
use holdfast_raft::replica::Failure;
use holdfast_raft::types::{OnRefused, Payload, ProposalResponder};
use holdfast_state_machine::{CommandEntry, Origin};

/// Ensures that a leader names the incarnation at most once in its term.
#[derive(Debug, Default)]
pub struct IncarnationProposal {
    /// Locked while the entry is passed to openraft, so that other entries follow it.
    append_lock: tokio::sync::Mutex<()>,
    /// The term in which this member appended the entry. Zero: none.
    term: Arc<AtomicU64>,
}

impl Router {
    /// Appends the entry that names the incarnation, if the state has none and this member has not appended
    /// one in `term`. This member must lead `term`.
    pub(crate) async fn name_incarnation(&self, term: u64) -> Result<(), Failure> {
        if self.replica.shared.incarnation.applied().is_some() {
            return Ok(());
        }
        let _guard = self.incarnation_proposal.append_lock.lock().await;
        let is_named = self.replica.shared.incarnation.applied().is_some()
            || self.incarnation_proposal.term.load(Ordering::Relaxed) == term;
        let Some(leading) = self.replica.role().leading.filter(|_| !is_named) else {
            return Ok(());
        };

        let call = self.next_call();
        let has_first_log =
            self.replica.shared.membership.borrow().log_id().is_none_or(|log_id| log_id.index == 0);
        let (unix_ms, random) = (self.replica.clock.wall_ms(), self.replica.entropy.random_u64());
        let (incarnation, command) =
            self.replica.machine().first_command(unix_ms, random, has_first_log);
        self.replica.shared.incarnation.record_logged(incarnation);
        let (at, member) =
            (leading.now(self.replica.clock.as_ref()), self.replica.identity.member_id);
        let entry = CommandEntry { at, origin: Origin { member, call }, command, principal: None };
        self.incarnation_proposal.term.store(term, Ordering::Relaxed);
        let named_in = self.incarnation_proposal.term.clone();
        let on_refused: OnRefused = Arc::new(move |_, _| named_in.store(0, Ordering::Relaxed));
        let responder = ProposalResponder::new(call, term, on_refused);
        let write =
            self.replica.raft.write(Payload(entry.encode())).with_leader(term).responder(responder);
        write.await.map_err(|_| Failure::Stopping)
    }
}
