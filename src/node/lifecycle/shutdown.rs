//! Stops a member: repairs the damage that it has found, ends its tasks, and makes its state durable.
//!
//! A stop always ends. It waits for a slow disk, but not for one that hangs: the data survive an end at any moment.

use std::time::Duration;

use super::bootstrap::Member;
use holdfast_base::blocking::blocking;

/// A disk hangs if one operation is this much later than its size allows.
const MAX_OVERDUE: Duration = Duration::from_secs(30);
const OVERDUE_INTERVAL: Duration = Duration::from_secs(1);

impl Member {
    /// Repairs what a check has found. The member must still serve its peers, because the log gives up only committed entries.
    pub async fn repair_before_stop(&self) {
        self.node.replica.stop();
        tokio::select! {
            biased;
            () = self.node.storage.repair_before_stop() => {}
            () = self.until_disk_hangs() => {}
        }
    }

    /// Ends the member's tasks, and makes the log and the batches of the state writer durable. The caller must have stopped serving clients
    /// and peers.
    pub async fn stop(mut self) {
        self.node.replica.stop();
        let hung = self.until_disk_hangs();
        tokio::select! {
            biased;
            () = self.finish() => return,
            () = hung => tracing::error!("the disk hangs; stopping without it, so the next start replays the log"),
        }
        // A thread may still write. So the directory stays locked until the process ends, and nothing waits for that thread.
        std::mem::forget(self);
    }

    async fn finish(&mut self) {
        // If the engine has a defect, or this flush meets one, only the applier can replace its files. It ends with raft.
        tokio::select! {
            biased;
            _ = self.writer.flush() => {}
            _ = self.wants_restart() => {}
        }
        if let Err(error) = self.raft.shutdown().await {
            tracing::warn!(%error, "raft did not shut down cleanly");
        }
        self.tasks.shutdown().await;
        match self.writer.flush().await {
            Ok(_) => {}
            Err(error) if self.writer.is_rewriting() => tracing::error!(
                %error,
                "the state could not be repaired; if this member does not start again, replace it"
            ),
            Err(error) => {
                tracing::error!(%error, "flushing the state failed; the next start replays the log");
            }
        }
        let log = self.log.clone();
        if let Err(error) = blocking(self.node.replica.is_simulated, move || log.close()).await {
            tracing::error!(%error, "closing the raft log failed");
        }
    }

    fn until_disk_hangs(&self) -> impl Future<Output = ()> + use<> {
        let (log, writer, is_simulated) =
            (self.log.work(), self.writer.clone(), self.node.replica.is_simulated);
        async move {
            let state = writer.work();
            // Operations are timed by the real clock, on which a simulation must not depend.
            while is_simulated
                || log.overdue(state.bytes()).max(state.overdue(log.bytes())) < MAX_OVERDUE
            {
                tokio::time::sleep(OVERDUE_INTERVAL).await;
            }
        }
    }
}
