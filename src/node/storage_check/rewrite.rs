//! Keeps a member running after a defect of its storage engine, or damage to its files.
//!
//! All members give their engines nearly the same data, so a defect can hit them all at once. But each has its whole
//! state in memory. That may be the only good copy, so a member that cannot store it keeps serving from its log, and tries again.

use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use tokio::sync::watch;
use tokio::time::{sleep, timeout};

use super::StorageCheck;
use holdfast_base::blocking::blocking;
use holdfast_base::sync::until_true;
use holdfast_raft::applier::Applier;
use holdfast_raft::replica::disk_space::FULL_BYTES;
use holdfast_sled_store::StorageFault;

/// How often a rewrite that waits for free space looks again.
const SPACE_INTERVAL: Duration = Duration::from_millis(500);
/// The pause after a failed rewrite doubles between these bounds, because each failed engine keeps its files open.
const FIRST_PAUSE: Duration = Duration::from_secs(5);
const LAST_PAUSE: Duration = Duration::from_secs(3_600);

impl StorageCheck {
    /// Has a new state written after each of `defects`, in `dir`. A member that stops makes one last attempt, even without the
    /// space.
    pub(crate) async fn cure_engine_defects(
        self: Arc<Self>,
        mut defects: watch::Receiver<Option<StorageFault>>,
        dir: PathBuf,
    ) {
        let replica = &self.replica;
        let (mut stopping, mut pause) = (replica.stopping(), FIRST_PAUSE);
        while defects.wait_for(Option::is_some).await.is_ok() {
            while replica.writer.has_defect()
                && !*stopping.borrow()
                && self.lacks_space_in(&dir).await
            {
                sleep(SPACE_INTERVAL).await;
            }
            self.lacks_space.store(false, Ordering::Relaxed);
            let is_last_attempt = *stopping.borrow();
            replica.meters().engine_defects.increment();
            let queued =
                replica.raft.with_state_machine(|it: &mut Applier| Box::pin(it.rewrite_state()));
            // Otherwise the member stops. Its faults contain the reason.
            let Ok(Ok(())) = queued.await else { return };
            let Ok(()) = replica.writer.written().await else { return };
            if !replica.writer.has_defect() {
                pause = FIRST_PAUSE;
            } else if is_last_attempt {
                return;
            } else {
                _ = timeout(pause, until_true(&mut stopping)).await;
                pause = LAST_PAUSE.min(2 * pause);
            }
        }
    }

    /// Whether a second copy of the state would fill the disk, which would stop the log, and so the member. The disk monitor
    /// cannot tell, because it also counts a separate volume of the log.
    async fn lacks_space_in(&self, dir: &Path) -> bool {
        let (replica, vfs, dir) = (&self.replica, self.identity.vfs.clone(), dir.to_owned());
        // Sparse files can be much larger than a new copy.
        let state_bytes = replica.writer.size_bytes().min(2 * replica.shared.space.used_bytes());
        let needed_bytes = state_bytes + FULL_BYTES;
        // If this fails, so does the rewrite, which reports the cause.
        let free = blocking(replica.is_simulated, move || vfs.free_bytes(&dir)).await;
        let Some(free_bytes) = free.ok().filter(|free| *free < needed_bytes) else { return false };
        if !self.lacks_space.swap(true, Ordering::Relaxed) {
            tracing::error!(
                needed_bytes,
                free_bytes,
                "the disk lacks the space for a new state: free up space, and do not restart this member until then"
            );
        }
        true
    }
}
