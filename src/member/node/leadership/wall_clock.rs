//! The leader notes how cluster time relates to the time of day, so that the history of locks can show that.

use std::sync::Arc;
use std::time::Duration;

use crate::node::Node;
use holdfast_state::clock::time_to_aligned_tick;
use holdfast_state::machine::{Command, NOTES_SINCE, Note};
use holdfast_state::types::Timestamp;

const INTERVAL: Duration = Duration::from_secs(1);
/// A smaller error is not worth an entry.
const TOLERANCE_MS: u64 = 1_000;

impl Node {
    /// Runs as long as the member.
    pub(in crate::node) async fn run_wall_clock_notes(self: Arc<Self>) {
        let mut role = self.watch_role();
        while role.wait_for(|role| role.leading.is_some()).await.is_ok() {
            self.note_wall_clock().await;
            // It shares this timer, so that an idle leader does not wake more often.
            self.end_old_passwords().await;
            tokio::time::sleep(time_to_aligned_tick(self.clock.as_ref(), INTERVAL)).await;
        }
    }

    /// Corrects the noted time of day, if this member leads and it is wrong.
    pub(in crate::node) async fn note_wall_clock(&self) {
        let Some(leading) = self.role().leading.filter(|_| self.supports(NOTES_SINCE)) else {
            return;
        };
        let (now, wall_ms) = (leading.now(self.clock.as_ref()), self.clock.wall_ms().cast_signed());
        let is_right =
            self.unix_ms(now).is_some_and(|noted| noted.abs_diff(wall_ms) <= TOLERANCE_MS);
        if is_right || !leading.is_running(self.clock.as_ref()) {
            return;
        }
        let offset_ms = wall_ms - now.since(Timestamp(0)).as_millis() as i64;
        let note = Note::Clock { since: leading.resumed_at(), offset_ms };
        if let Err(failure) = self.propose(None, Command::Note(note)).await {
            tracing::debug!(%failure, "the time of day is not noted yet");
        }
    }

    /// The time of day at the cluster time `at`, in milliseconds since the Unix epoch.
    pub fn unix_ms(&self, at: Timestamp) -> Option<i64> {
        self.machine().unix_ms(at)
    }
}
