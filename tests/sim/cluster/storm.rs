//! A fleet of sessions lives through an outage without a quorum, and each of its connections costs the members time.
//! It must cause no reconnect storm, keep the locks whose TTL outlasts the outage, and return without help.
//!
//! ```text
//! all hold or wait -> two of three members are killed -> they restart -> each session holds its lock once more
//! ```

use std::rc::Rc;
use std::time::Duration;

use turmoil::Sim;

use super::{RECOVERY_TIMEOUT, Run, STARTUP_TIMEOUT};
use crate::faults::{CrashKind, Fault, TimedFault};
use crate::handshakes::Usage;
use crate::workloads::Fleet;

pub(super) const MEMBERS: usize = 3;
const SESSIONS: usize = 200;
const LOCKS: usize = SESSIONS / 2;
/// The time before the outage. Renewals with the long TTL are then almost due, so their holders have the least time.
const CALM: Duration = Duration::from_secs(12);
const OUTAGE: Duration = Duration::from_secs(15);
/// Half of the sessions have this TTL, which outlasts the outage.
const LONG_TTL: Duration = Duration::from_secs(60);
/// The others lose their locks.
const SHORT_TTL: Duration = Duration::from_secs(10);
/// A handshake takes 0.5 ms of a core. So the queues are as long as with 1,200 sessions on members with half a core.
const HANDSHAKE_TIME: Duration = Duration::from_millis(6);
/// For each session, from the start of the outage until all have returned.
const MAX_CONNECTIONS: usize = 8;
/// From the end of the outage, all sessions must return within this time.
const RETURN_LIMIT: Duration = Duration::from_secs(120);

impl Run {
    pub(super) fn run_storm(&mut self, sim: &mut Sim<'_>, seed: u64) -> Result<(), String> {
        let record = self.cluster.record.clone();
        // The short deadlines of the other rules assume a few clients, which do not back off.
        record.faults.borrow_mut().push((sim.elapsed(), Duration::MAX));
        let fleet = Rc::<Fleet>::default();
        self.start_fleet(sim, &fleet, [LONG_TTL, SHORT_TTL].repeat(LOCKS / 2))?;
        self.advance(sim, CALM)?;

        // With odd seeds the leader survives.
        let survivor = (self.find_leader(sim)? + usize::from(seed.is_multiple_of(2))) % MEMBERS;
        let killed: Vec<usize> = (0..MEMBERS).filter(|member| *member != survivor).collect();
        fleet.handshakes.begin_charging(HANDSHAKE_TIME);
        fleet.handshakes.refuse_at(&killed);
        let fault = Fault::Crash(killed, CrashKind::Kill);
        self.inject(sim, &TimedFault { fault, duration: OUTAGE })?;
        fleet.handshakes.refuse_at(&[]);
        record.log_at(sim.elapsed(), &describe(&fleet.handshakes.usage()));
        check_outage(&fleet)?;

        fleet.is_healed.set(true);
        let healed_at = sim.elapsed();
        self.wait(sim, "the return of all", RETURN_LIMIT, || fleet.returned.get() == SESSIONS)
            .map_err(|error| format!("{error}, with {} of {SESSIONS}", fleet.returned.get()))?;
        let (took, usage) = (sim.elapsed() - healed_at, fleet.handshakes.usage());
        record.log_at(sim.elapsed(), &format!("all returned after {took:?}: {}", describe(&usage)));
        check_return(&fleet, &usage)?;
        self.wait(sim, "closing the sessions", RECOVERY_TIMEOUT, || fleet.is_closed.get())
    }

    /// Starts a pair of sessions for each of `ttls`. Returns when all are attached and all locks are held.
    pub(super) fn start_fleet(
        &mut self,
        sim: &mut Sim<'_>,
        fleet: &Rc<Fleet>,
        ttls: Vec<Duration>,
    ) -> Result<(), String> {
        let (locks, running) = (ttls.len(), fleet.clone());
        self.spawn_client(sim, "fleet", move |client| running.run(client.record, MEMBERS, ttls));
        self.wait(sim, "starting the fleet", STARTUP_TIMEOUT, || {
            fleet.grants.get() == locks && fleet.attached() == 2 * locks
        })
    }
}

/// Checks at the end of the outage that it has displaced all sessions, and has cost all locks with the short TTL.
fn check_outage(fleet: &Fleet) -> Result<(), String> {
    let (attached, lost) = (fleet.attached(), count_losses(fleet, SHORT_TTL));
    if attached > 0 || lost < LOCKS / 2 {
        return Err(format!("{attached} are attached and {lost} lost: the run proved nothing"));
    }
    Ok(())
}

fn check_return(fleet: &Fleet, usage: &Usage) -> Result<(), String> {
    let lost = count_losses(fleet, LONG_TTL);
    if lost > 0 {
        return Err(format!("{lost} locks with a TTL of {LONG_TTL:?} were lost"));
    }
    if usage.connections.values().any(|count| *count > MAX_CONNECTIONS) {
        return Err(format!(
            "a reconnect storm: {}; {MAX_CONNECTIONS} are allowed",
            describe(usage)
        ));
    }
    // The sessions of the killed members arrive at the survivor together.
    if usage.longest_wait < HANDSHAKE_TIME * (SESSIONS / 2) as u32 {
        return Err(format!("{}: the run proved nothing", describe(usage)));
    }
    Ok(())
}

fn count_losses(fleet: &Fleet, ttl: Duration) -> usize {
    fleet.losses.borrow().iter().filter(|it| **it == ttl).count()
}

fn describe(Usage { connections, longest_wait }: &Usage) -> String {
    let all: usize = connections.values().sum();
    let most = connections.values().max().unwrap_or(&0);
    format!("{all} connections waited up to {longest_wait:?}, and one session opened {most}")
}
