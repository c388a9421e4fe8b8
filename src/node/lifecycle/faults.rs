//! Why a running member must stop.

use openraft::async_runtime::watch::WatchReceiver;
use tokio::sync::watch;

use crate::membership::data_loss_check::{Participation, refused};
use crate::membership::earlier_copy::lost_entries_reason;
use holdfast_raft::fatal::fatal_text;
use holdfast_raft::log_store::LogFault;
use holdfast_raft::peer_service::RaftHandle;
use holdfast_sled_store::StorageFault;

/// The faults after which a member must stop.
pub struct Faults {
    pub(super) log: watch::Receiver<Option<LogFault>>,
    pub(super) state: watch::Receiver<Option<StorageFault>>,
    pub(super) divergence: watch::Receiver<Option<String>>,
    pub(super) participation: watch::Receiver<Participation>,
    pub(super) lost_acked_entries: watch::Receiver<bool>,
    pub(super) consistency: watch::Receiver<Option<String>>,
    pub(super) tasks: watch::Receiver<Option<String>>,
    pub(super) raft: RaftHandle,
}

impl Faults {
    /// Waits for a fault, and returns the reason why the member must stop.
    pub async fn wait(&mut self) -> String {
        let metrics = self.raft.metrics();
        let mut vote = self.raft.watch_vote_progress();
        // Wait on the vote, which changes rarely and whose channel closes when openraft's task ends. The metrics
        // have the error, but change with every entry.
        let raft = async {
            while vote.changed().await.is_ok() {}
            match &metrics.borrow_watched().running_state {
                Err(fatal) => format!("raft: {}", fatal_text(fatal)),
                Ok(()) => "raft has stopped".to_owned(),
            }
        };
        let raft_fault = tokio::select! {
            biased;
            fault = self.log.wait_for(Option::is_some) => return match fault {
                Ok(fault) => fault.as_ref().map_or(String::new(), log_fault_text),
                Err(_) => "the log has stopped".to_owned(),
            },
            fault = self.state.wait_for(Option::is_some) => return match fault {
                Ok(fault) => fault.as_ref().map_or(String::new(), ToString::to_string),
                Err(_) => "the state writer has stopped".to_owned(),
            },
            fault = self.divergence.wait_for(Option::is_some) => return match fault {
                Ok(fault) => fault.clone().unwrap_or_default(),
                Err(_) => "the member has stopped".to_owned(),
            },
            Ok(fault) = self.consistency.wait_for(Option::is_some) => {
                return fault.clone().unwrap_or_default();
            }
            Ok(fault) = self.tasks.wait_for(Option::is_some) => return fault.clone().unwrap_or_default(),
            reason = refused(&mut self.participation) => return reason,
            Ok(_) = self.lost_acked_entries.wait_for(|lost| *lost) => return lost_entries_reason(),
            reason = raft => reason,
        };
        self.disk_fault().unwrap_or(raft_fault)
    }

    /// The disk's error, if there is one. It is the cause of the error that raft reports, and may have
    /// arrived after the log and the state were polled.
    fn disk_fault(&self) -> Option<String> {
        let state_fault = || self.state.borrow().as_ref().map(ToString::to_string);
        self.log.borrow().as_ref().map(log_fault_text).or_else(state_fault)
    }
}

fn log_fault_text(fault: &LogFault) -> String {
    format!("log: {fault}")
}
