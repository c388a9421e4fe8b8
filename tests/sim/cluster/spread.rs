//! Three members crash, one after another. A minute later, each session of a fleet must be back at the member that its
//! client prefers, and no return may have cost a lock.

use std::rc::Rc;
use std::time::Duration;

use rand::RngExt;
use turmoil::Sim;

use super::storm::MEMBERS;
use super::{RECOVERY_TIMEOUT, Run};
use crate::faults::{CrashKind, Fault, TimedFault};
use crate::workloads::Fleet;

const LOCKS: usize = 30;
/// The default of a cluster from `holdfast init`.
const TTL: Duration = Duration::from_secs(30);
const CRASHES: usize = 3;
const DOWNTIME: Duration = Duration::from_secs(2);
const BETWEEN_CRASHES: Duration = Duration::from_secs(4);
const RETURN_LIMIT: Duration = Duration::from_secs(60);

impl Run {
    pub(super) fn run_spread(&mut self, sim: &mut Sim<'_>) -> Result<(), String> {
        let record = self.cluster.record.clone();
        // The short deadlines of the other rules assume a few clients, which do not back off.
        record.faults.borrow_mut().push((sim.elapsed(), Duration::MAX));
        let fleet = Rc::<Fleet>::default();
        fleet.has_own_orders.set(true);
        self.start_fleet(sim, &fleet, vec![TTL; LOCKS])?;
        let preferred = fleet.endpoints();
        let displaced = || preferred.iter().zip(fleet.endpoints()).filter(|(a, b)| *a != b).count();
        let count_at = |at| preferred.iter().filter(|it| *it == at).count();
        if preferred.iter().any(|at| count_at(at) > 2 * LOCKS * 3 / 5) {
            return Err(format!("most clients prefer the same member: {preferred:?}"));
        }
        for _ in 0..CRASHES {
            self.advance(sim, BETWEEN_CRASHES)?;
            let killed = vec![self.rng.random_range(0..MEMBERS)];
            fleet.handshakes.refuse_at(&killed);
            let fault = Fault::Crash(killed, CrashKind::Kill);
            self.inject(sim, &TimedFault { fault, duration: DOWNTIME })?;
            fleet.handshakes.refuse_at(&[]);
        }
        if displaced() == 0 {
            return Err("no session was displaced: the run proved nothing".to_owned());
        }
        self.wait(sim, "the return of all sessions", RETURN_LIMIT, || displaced() == 0)
            .map_err(|error| format!("{error}, with {} elsewhere", displaced()))?;
        let lost = fleet.losses.borrow().len();
        if lost > 0 {
            return Err(format!("{lost} locks were lost"));
        }
        fleet.is_healed.set(true);
        self.wait(sim, "closing the sessions", RECOVERY_TIMEOUT, || fleet.is_closed.get())
    }
}
