//! The leader notes how cluster time relates to the time of day, so that the history of locks can show that.

use std::sync::Arc;
use std::time::Duration;

use crate::Node;
use holdfast_base::types::Timestamp;
use holdfast_state_machine::{Command, Note};

const INTERVAL: Duration = Duration::from_secs(1);
/// A smaller error is not worth an entry.
const TOLERANCE_MS: u64 = 1_000;

impl Node {
    /// Runs as long as the member.
    pub(crate) async fn run_wall_clock_notes(self: Arc<Self>) {
        self.upgrade.at_floor().await;
        let mut role = self.replica.watch_role();
        while role.wait_for(|role| role.leading.is_some()).await.is_ok() {
            self.note_wall_clock().await;
            // It shares this timer, so that an idle leader does not wake more often.
            self.logins.end_old_passwords().await;
            tokio::time::sleep(self.replica.time_to_tick(INTERVAL)).await;
        }
    }

    /// Corrects the noted time of day, if this member leads and it is wrong.
    async fn note_wall_clock(&self) {
        let Some(leading) = self.replica.role().leading else { return };
        let (now, wall_ms) =
            (leading.now(self.replica.clock.as_ref()), self.replica.clock.wall_ms().cast_signed());
        let is_right =
            self.unix_ms(now).is_some_and(|noted| noted.abs_diff(wall_ms) <= TOLERANCE_MS);
        if is_right || !leading.is_running(self.replica.clock.as_ref()) {
            return;
        }
        let offset_ms = wall_ms - now.since(Timestamp(0)).as_millis() as i64;
        let note = Note::Clock { since: leading.resumed_at(), offset_ms };
        if let Err(failure) = self.proposer.propose(None, Command::Note(note)).await {
            tracing::debug!(%failure, "the wall-clock time is not recorded yet");
        }
    }

    /// The time of day at the cluster time `at`, in milliseconds since the Unix epoch.
    pub fn unix_ms(&self, at: Timestamp) -> Option<i64> {
        self.replica.machine().unix_ms(at)
    }
}
