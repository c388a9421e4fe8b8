//! Appends proposals to the log of the leader. Proposals that arrive together become one entry.
//!
//! An entry costs one round of consensus, however many commands it has. Local proposals go through the
//! [`Outbox`], which a task drains whenever it runs: a lone proposal is appended immediately, and under load
//! everything queued since the last run is batched, with the [`super::arrivals`] of that
//! moment. Forwarded proposals arrive already batched, and are appended directly in stream order.

use std::mem::DropGuard;
use std::sync::{Arc, Mutex};

use bytes::Bytes;
use tokio::sync::Notify;

use super::Router;
use holdfast_base::sync::locked;
use holdfast_raft::replica::Failure;
use holdfast_raft::types::{OnRefused, Payload, ProposalResponder};
use holdfast_state_machine::CommandEntry;

/// The maximum number of commands, and of bytes, per entry. Only a single command may be larger. Beyond this,
/// the added replication latency outweighs the gain from batching.
const COMMANDS_PER_ENTRY: usize = 256;
const ENTRY_BYTES: usize = 128 << 10;

/// Local proposals waiting to be appended, already encoded and timestamped.
#[derive(Default)]
pub(crate) struct Outbox {
    waiting: Mutex<OutboxState>,
    filled: Notify,
}

#[derive(Default)]
struct OutboxState {
    calls: Vec<WaitingCall>,
    /// Set when the task that appends the calls has ended.
    is_closed: bool,
}

struct WaitingCall {
    id: u64,
    /// The only term in which the call may be appended.
    term: u64,
    payload: Bytes,
}

impl Router {
    /// A copy of the encoded entry `payload` with the present cluster time. `None` if this member does not lead `term`.
    pub(crate) fn stamp(&self, term: u64, payload: &[u8]) -> Option<Bytes> {
        let role = self.replica.role();
        let leading = role.leading.filter(|_| role.term == term)?;
        CommandEntry::stamp(payload, leading.now(self.replica.clock.as_ref()))
    }

    /// Queues the entry of call `id`, to be appended in `term` only. The call ends when its entry is applied. If
    /// openraft refuses the entry, it is sent again.
    pub fn append(&self, id: u64, term: u64, payload: Bytes) -> Result<(), Failure> {
        let mut waiting = locked(&self.outbox.waiting);
        if waiting.is_closed {
            return Err(Failure::Stopping);
        }
        waiting.calls.push(WaitingCall { id, term, payload });
        drop(waiting);
        self.outbox.filled.notify_one();
        Ok(())
    }

    /// Appends the calls in the outbox. Runs as long as the member.
    pub async fn run_append(self: Arc<Self>) {
        // Once this task has ended, the waiting calls and all later ones fail.
        let _closing = DropGuard::new(&self, |router| {
            let closed = OutboxState { calls: Vec::new(), is_closed: true };
            let before = std::mem::replace(&mut *locked(&router.outbox.waiting), closed);
            before.calls.iter().for_each(|call| router.calls.close(call.id));
        });
        loop {
            self.outbox.filled.notified().await;
            self.read_arrivals(|| locked(&self.outbox.waiting).calls.len()).await;
            let calls = std::mem::take(&mut locked(&self.outbox.waiting).calls);
            for calls in calls.chunk_by(|one, next| one.term == next.term) {
                let payloads = calls.iter().map(|call| (call.id, call.payload.clone())).collect();
                let appended = self.append_now(calls[0].term, payloads, &self.on_refused).await;
                if appended.is_err() {
                    calls.iter().for_each(|call| self.calls.close(call.id));
                }
            }
        }
    }

    /// Passes entries and the numbers of their calls to openraft, which appends them in this order and only in `term`.
    pub(crate) async fn append_now(
        &self,
        term: u64,
        entries: Vec<(u64, Bytes)>,
        on_refused: &OnRefused,
    ) -> Result<(), Failure> {
        self.name_incarnation(term).await?;
        let mut rest = entries.as_slice();
        while !rest.is_empty() {
            let (group, remaining) = rest.split_at(group_length(rest));
            rest = remaining;
            let calls: Vec<u64> = group.iter().map(|(call, _)| *call).collect();
            let payloads: Vec<Bytes> = group.iter().map(|(_, payload)| payload.clone()).collect();
            let on_refused = match calls[..] {
                [_] => on_refused.clone(),
                _ => {
                    let (on_refused, calls) = (on_refused.clone(), calls.clone());
                    Arc::new(move |_, term| calls.iter().for_each(|call| on_refused(*call, term)))
                }
            };
            let responder = ProposalResponder::new(calls[0], term, on_refused);
            let payload = Payload(CommandEntry::group(&payloads));
            let write = self.replica.raft.write(payload).with_leader(term).responder(responder);
            write.await.map_err(|_| Failure::Stopping)?;
        }
        Ok(())
    }
}

/// How many of `entries` form the next entry of the log. At least one.
fn group_length(entries: &[(u64, Bytes)]) -> usize {
    let (mut bytes, mut commands) = (0, 0);
    let fits = |(_, payload): &&(u64, Bytes)| {
        bytes += payload.len();
        commands += CommandEntry::count(payload);
        bytes <= ENTRY_BYTES && commands <= COMMANDS_PER_ENTRY
    };
    entries.iter().take_while(fits).count().max(1)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_entry_has_few_commands_or_one_large_one() {
        let entries = |sizes: &[usize]| -> Vec<(u64, Bytes)> {
            sizes.iter().map(|size| (0, vec![0; *size].into())).collect()
        };
        assert_eq!(group_length(&entries(&[9; 300])), COMMANDS_PER_ENTRY);
        assert_eq!(group_length(&entries(&[2 * ENTRY_BYTES, 9])), 1);
        assert_eq!(group_length(&entries(&[9, 9, ENTRY_BYTES])), 2);
    }
}
