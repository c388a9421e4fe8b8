//! Keeps a member running after a defect of its storage engine.
//!
//! All members give their engines nearly the same data, so a defect can hit them all at once. But each has its whole
//! state in memory.

use std::sync::Arc;

use tokio::sync::watch;

use holdfast_raft::applier::Applier;
use holdfast_raft::peer_service::RaftHandle;
use holdfast_raft::replica::meters::Meters;
use holdfast_sled_store::StorageFault;

/// Has a new state written after each of `defects`. Runs as long as the member.
pub(super) async fn cure_engine_defects(
    mut defects: watch::Receiver<Option<StorageFault>>,
    raft: RaftHandle,
    meters: Arc<Meters>,
) {
    while defects.wait_for(Option::is_some).await.is_ok() {
        meters.engine_defects.increment();
        let queued = raft.with_state_machine(|it: &mut Applier| Box::pin(it.rewrite_state()));
        // Otherwise the member stops. Its faults contain the reason.
        let Ok(Ok(())) = queued.await else { return };
    }
}
