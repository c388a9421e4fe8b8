//! Several members stand for election at once, on disks whose syncs take longer than the election timeout. A candidate
//! must wait for its voters, or each election ends the previous one.

use std::cell::Cell;
use std::rc::Rc;
use std::time::Duration;

use rand::RngExt;
use turmoil::Sim;

use super::Run;
use crate::faults::{Fault, TimedFault};
use crate::workloads;

const SYNC_TIME: Duration = Duration::from_millis(1_500);
/// Covers an election without a winner, one that succeeds, and the first writes.
const SERVICE_LIMIT: Duration = Duration::from_secs(25);
const ROUNDS: usize = 3;

impl Run {
    pub(super) fn run_split_vote(&mut self, sim: &mut Sim<'_>) -> Result<(), String> {
        let record = self.cluster.record.clone();
        record.faults.borrow_mut().push((Duration::ZERO, Duration::MAX));
        let members = self.cluster.members();
        let fault = Fault::SlowSyncs((0..members).collect(), SYNC_TIME);
        let slow = TimedFault { fault, duration: Duration::MAX };
        slow.begin(sim, &self.cluster);
        for round in 0..ROUNDS {
            // All timers expire meanwhile, and then the requests for pre-votes arrive together.
            for member in 0..members {
                self.cluster.links_across(&[member]).into_iter().for_each(|(a, b)| sim.hold(a, b));
            }
            let silence = Duration::from_millis(self.rng.random_range(1_500..2_500));
            self.advance(sim, silence)?;
            for member in 0..members {
                let links = self.cluster.links_across(&[member]);
                links.into_iter().for_each(|(a, b)| sim.release(a, b));
            }
            let (connected_at, has_served) = (sim.elapsed(), Rc::new(Cell::new(false)));
            let served = has_served.clone();
            self.spawn_client(sim, &format!("writer{round}"), move |client| {
                workloads::write_until_steady(client, 0, "after".to_owned(), served)
            });
            let limit = SERVICE_LIMIT + workloads::STEADY_TIME;
            self.wait(sim, "service after a split vote", limit, || has_served.get())?;
            let took = sim.elapsed() - connected_at - workloads::STEADY_TIME;
            record.log_at(sim.elapsed(), &format!("the cluster served after {took:?}"));
        }
        slow.end(sim, &self.cluster);
        Ok(())
    }
}
