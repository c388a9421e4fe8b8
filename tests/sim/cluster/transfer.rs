//! The leader's only follower needs a minute to receive the state. Nothing commits meanwhile, and the answers to
//! heartbeats are late or pause. The leader must stay, because an election would start the transfer again.

use std::cell::Cell;
use std::path::Path;
use std::rc::Rc;
use std::time::Duration;

use rand::RngExt;
use turmoil::Sim;

use super::{RECOVERY_TIMEOUT, Run};
use crate::faults::{CrashKind, Fault, TimedFault};
use crate::member::ClusterSetup;
use crate::workloads;

const TRANSFER_TIME: Duration = Duration::from_secs(60);
/// The follower misses at least this many bytes.
const STATE_BYTES: u64 = 1 << 20;

/// Three members, whose logs are far shorter than the state.
pub(super) fn vary(setup: &mut ClusterSetup) {
    (setup.members, setup.snapshot_count) = (3, 10);
    setup.sizes.entries_kept = 0;
    setup.sizes.log_segments_kept = 2;
}

impl Run {
    pub(super) fn run_transfer(&mut self, sim: &mut Sim<'_>) -> Result<(), String> {
        let record = self.cluster.record.clone();
        record.faults.borrow_mut().push((sim.elapsed(), Duration::MAX));
        let leader = self.find_leader(sim)?;
        let (behind, lost) = ((leader + 1) % 3, (leader + 2) % 3);
        let lasting = |fault| TimedFault { fault, duration: Duration::MAX };
        let kill = |member| lasting(Fault::Crash(vec![member], CrashKind::Kill));

        kill(behind).begin(sim, &self.cluster);
        let is_filled = Rc::new(Cell::new(false));
        let filled = is_filled.clone();
        self.spawn_client(sim, "filler", move |client| async move {
            workloads::fill(client, leader, STATE_BYTES).await;
            filled.set(true);
        });
        self.wait(sim, "filling the store", TRANSFER_TIME, || is_filled.get())?;
        let log_bytes = || self.cluster.disk(leader).size_of(Path::new("/data/log"));
        self.wait(sim, "purging the log", RECOVERY_TIMEOUT, || log_bytes() < STATE_BYTES)?;
        let terms = record.terms_seen.borrow().len();

        let bytes_per_second = STATE_BYTES / TRANSFER_TIME.as_secs();
        let faults = [
            lasting(Fault::NarrowLink { member: behind, bytes_per_second }),
            lasting(Fault::Distant(Duration::from_millis(self.rng.random_range(50..170)))),
            kill(lost),
        ];
        let began = sim.elapsed();
        kill(behind).end(sim, &self.cluster);
        for fault in &faults {
            fault.begin(sim, &self.cluster);
            self.advance(sim, Duration::from_secs(2))?;
        }
        self.advance(sim, TRANSFER_TIME / 4)?;
        let pause =
            TimedFault { fault: Fault::Hold(vec![behind]), duration: Duration::from_secs(2) };
        self.inject(sim, &pause)?;
        let has_served = Rc::new(Cell::new(false));
        let served = has_served.clone();
        self.spawn_client(sim, "writer", move |client| {
            workloads::write_until_steady(client, leader, "after".to_owned(), served)
        });
        self.wait(sim, "the state transfer", 2 * TRANSFER_TIME, || has_served.get())?;
        if sim.elapsed() < began + TRANSFER_TIME {
            return Err("the transfer was too short: the run proved nothing".to_owned());
        }
        if record.terms_seen.borrow().len() != terms {
            return Err("an election was held during the state transfer".to_owned());
        }
        faults.iter().for_each(|fault| fault.end(sim, &self.cluster));
        Ok(())
    }
}
