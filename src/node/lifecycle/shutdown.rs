//! Stops a member: ends its tasks, and makes its state durable.

use super::bootstrap::Member;

impl Member {
    /// Ends the member's tasks, and makes the log and the batches of the state writer durable. The caller must have stopped serving clients
    /// and peers.
    pub async fn stop(mut self) {
        self.node.replica.stop();
        if self.writer.written().await.is_ok() && self.writer.has_defect() {
            // The next start may not be able to read the files, and only the applier can replace them.
            tokio::select! {
                _ = self.writer.flush() => {}
                _ = self.wants_restart() => {}
            }
        }
        if let Err(error) = self.raft.shutdown().await {
            tracing::warn!(%error, "raft did not shut down cleanly");
        }
        self.tasks.shutdown().await;
        if let Err(error) = self.writer.flush().await {
            tracing::error!(%error, "flushing the state failed; the next start replays the log");
        }
        if let Err(error) = self.log.close() {
            tracing::error!(%error, "closing the raft log failed");
        }
    }
}
