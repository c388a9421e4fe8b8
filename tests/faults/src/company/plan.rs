//! Draws what happens in a run. An *episode* has up to two things at a time: a fault of the members, and an *incident*
//! among the users.
//!
//! Both come from shuffled decks, so a run of ten minutes meets most of them. The plan depends only on the seed and the
//! options, and on which faults the machine can cause.

use std::ops::Range;
use std::time::Duration;

use rand::rngs::StdRng;
use rand::seq::{IndexedRandom, SliceRandom};
use rand::{RngExt, SeedableRng};

use super::TEAMS;
use crate::cell::{Fault, Setup};
use crate::rotation::is_supported;

/// `Snapshot` and `ClockJump` are missing, because they need other settings or another program.
pub const FAULTS: &[Fault] = &[
    Fault::Kill,
    Fault::Pause,
    Fault::Restart,
    Fault::PartitionLeader,
    Fault::PartitionMinority,
    Fault::PartitionOneWay,
    Fault::PartitionRing,
    Fault::Lossy,
    Fault::SlowNet,
    Fault::Narrow,
    Fault::Distant,
    Fault::Lag,
    Fault::LeaderSurvives,
    Fault::FollowerSurvives,
    Fault::SlowDisk,
    Fault::LowDisk,
    Fault::FullDisk,
    Fault::IoError,
    Fault::PowerCut,
    Fault::PowerCutAll,
    Fault::Member,
    Fault::Corruption,
];

/// The neighbours of `tests/faults/neighbours` that need neither root, nor a given lock, lease or revision, nor much room.
pub const FLOODS: &[&str] = &[
    "pages",
    "pages-crowd",
    "sorted",
    "range-stream",
    "puts",
    "deletes",
    "scanning-txns",
    "watches",
    "grants",
    "lock",
    "etcd-campaign",
    "logins",
    "right-logins",
    "sessions",
    "new-sessions",
    "pings",
    "release",
    "json",
    "http-renew",
    "metrics",
    "connections",
];

/// Every holder must outlast an outage of this length.
const SHORT_MS: Range<u64> = 2_000..5_000;
/// This is too long for a holder that does not move to another member.
const LONG_MS: Range<u64> = 26_000..36_000;
const LONG_SHARE: f64 = 0.3;
/// Longer than any wait that the rules allow.
const LOW_DISK_MS: Range<u64> = 40_000..45_000;
/// How long each member is down in a rolling restart.
const ROLLING_MS: Range<u64> = 0..2_000;
/// How long after the start of its fault an incident strikes a caller.
const DELAY_MS: Range<u64> = 0..3_000;

/// In one seed of so many, the latest release founds the cluster.
const UPGRADE_EVERY: u64 = 3;

#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Episode {
    /// `Restart` and `Upgrade` strike all members in turn.
    pub fault: Option<Fault>,
    pub duration: Duration,
    pub incident: Incident,
    pub delay: Duration,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Incident {
    None,
    /// This neighbour floods a member, and the operator removes its keys and history after the fault.
    Flood(&'static str, usize),
    /// A neighbour fills the store before the fault, and the operator makes room after it.
    FullStore,
    /// All machines of the team are shut down in order, while its job runs.
    Shutdown(Target),
    /// The operator revokes the holder's lease.
    Revoke(Target),
    Kill(Target),
    Pause(Target),
}

/// A team, and one of its locks.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Target(&'static str, &'static str);

/// An endless series of episodes.
pub struct Plan {
    random: StdRng,
    members: usize,
    all_faults: Vec<Option<Fault>>,
    faults: Vec<Option<Fault>>,
    incidents: Vec<Incident>,
}

/// Whether the run with this seed begins with an upgrade.
pub fn draws_upgrade(seed: u64) -> bool {
    seed.is_multiple_of(UPGRADE_EVERY)
}

impl Target {
    pub fn team(self) -> &'static str {
        self.0
    }

    pub fn name(self) -> String {
        format!("{}/{}", self.0, self.1)
    }
}

impl Plan {
    pub fn new(setup: &Setup) -> Plan {
        let all_faults = match setup.fault {
            Fault::None => vec![None],
            Fault::All if setup.among.is_empty() => {
                FAULTS.iter().copied().filter(is_supported).map(Some).collect()
            }
            Fault::All => setup.among.iter().copied().map(Some).collect(),
            fault => vec![Some(fault)],
        };
        // It comes first, because the release has faults that the rules would find.
        let faults = Vec::from_iter(setup.released.as_ref().map(|_| Some(Fault::Upgrade)));
        let random = StdRng::seed_from_u64(setup.seed);
        Plan { random, members: setup.members, all_faults, faults, incidents: Vec::new() }
    }

    fn next_fault(&mut self) -> Option<Fault> {
        if self.faults.is_empty() {
            self.faults = self.all_faults.clone();
            self.faults.shuffle(&mut self.random);
        }
        self.faults.pop().expect("the deck is full")
    }

    /// Takes the first incident of the deck that can accompany `fault`. If none can, a further deck is added.
    fn next_incident(&mut self, fault: Option<Fault>) -> Incident {
        loop {
            let is_fitting = |it: &Incident| fault.is_none_or(|fault| fits(*it, fault));
            if let Some(index) = self.incidents.iter().position(is_fitting) {
                return self.incidents.remove(index);
            }
            let mut deck = [
                Incident::None,
                self.flood(),
                self.flood(),
                Incident::FullStore,
                Incident::Shutdown(self.target(&["job"])),
                Incident::Shutdown(self.target(&["job"])),
                Incident::Revoke(self.target(&["leader", "job"])),
                Incident::Kill(self.target(&["leader", "job"])),
                Incident::Pause(self.target(&["leader", "job"])),
            ];
            deck.shuffle(&mut self.random);
            self.incidents.extend(deck);
        }
    }

    fn flood(&mut self) -> Incident {
        let neighbour = FLOODS.choose(&mut self.random).expect("there are floods");
        Incident::Flood(neighbour, self.random.random_range(0..self.members))
    }

    fn target(&mut self, locks: &[&'static str]) -> Target {
        let team = TEAMS.choose(&mut self.random).expect("there are teams");
        Target(team, locks.choose(&mut self.random).expect("there are locks"))
    }

    fn duration(&mut self, fault: Option<Fault>) -> Duration {
        let range = match fault {
            Some(Fault::Restart | Fault::Upgrade) => ROLLING_MS,
            Some(Fault::LowDisk) => LOW_DISK_MS,
            Some(Fault::LeaderSurvives | Fault::FollowerSurvives) => LONG_MS,
            Some(
                Fault::Kill
                | Fault::Pause
                | Fault::PartitionLeader
                | Fault::PartitionMinority
                | Fault::PartitionOneWay
                | Fault::PartitionRing
                | Fault::FullDisk,
            ) if self.random.random_bool(LONG_SHARE) => LONG_MS,
            _ => SHORT_MS,
        };
        Duration::from_millis(self.random.random_range(range))
    }
}

impl Iterator for Plan {
    type Item = Episode;

    fn next(&mut self) -> Option<Episode> {
        let fault = self.next_fault();
        let (duration, incident) = (self.duration(fault), self.next_incident(fault));
        let delay = Duration::from_millis(self.random.random_range(DELAY_MS));
        Some(Episode { fault, duration, incident, delay })
    }
}

fn fits(incident: Incident, fault: Fault) -> bool {
    match incident {
        Incident::None => true,
        // On narrow links a flood is overload, for which nothing is promised. The other two have a short lease of their own.
        Incident::Flood(..) => !matches!(fault, Fault::Narrow | Fault::Lag | Fault::Distant),
        // The store stays full only for a short time, and no fault may need room in it.
        Incident::FullStore => matches!(
            fault,
            Fault::Restart | Fault::IoError | Fault::PowerCut | Fault::PowerCutAll | Fault::Lossy
        ),
        // These would test the members of the release.
        _ => fault != Fault::Upgrade,
    }
}

#[cfg(test)]
mod tests {
    use std::collections::HashSet;
    use std::mem::discriminant;

    use super::*;
    use crate::cell::Workload;

    fn plan(seed: u64, released: Option<&str>) -> Plan {
        let released = released.map(str::to_owned);
        Plan::new(&Setup { seed, released, ..Setup::example(Workload::Company, Fault::All) })
    }

    #[test]
    fn the_seed_alone_decides_the_episodes() {
        let episodes = |seed| Vec::from_iter(plan(seed, None).take(30));
        assert_eq!(episodes(1), episodes(1));
        assert_ne!(episodes(1), episodes(2));
    }

    #[test]
    fn one_pass_through_the_deck_has_every_fault_and_every_kind_of_incident() {
        let faults = Vec::from_iter(FAULTS.iter().copied().filter(is_supported));
        for seed in 0..100 {
            let episodes = Vec::from_iter(plan(seed, None).take(faults.len()));
            assert!(faults.iter().all(|it| episodes.iter().any(|e| e.fault == Some(*it))));
            let kinds = HashSet::<_>::from_iter(episodes.iter().map(|e| discriminant(&e.incident)));
            assert_eq!(kinds.len(), 7, "seed {seed}: {episodes:?}");
        }
    }

    #[test]
    fn an_incident_that_fits_no_fault_does_not_hold_up_the_others() {
        let episodes = Plan::new(&Setup::example(Workload::Company, Fault::SlowNet)).take(40);
        assert_eq!(episodes.filter(|it| matches!(it.incident, Incident::Shutdown(_))).count(), 10);
    }

    #[test]
    fn the_members_of_a_release_are_upgraded_first_and_only_once() {
        for seed in 0..20 {
            let episodes = plan(seed, Some("released")).take(60).enumerate();
            let upgrades = episodes.filter(|(_, it)| it.fault == Some(Fault::Upgrade));
            assert_eq!(Vec::from_iter(upgrades.map(|(number, _)| number)), [0]);
        }
    }

    #[test]
    fn each_flood_is_a_neighbour_without_privileges() {
        let neighbours = crate::overload::table::read().unwrap();
        for flood in FLOODS.iter().chain(&crate::company::floods::NEIGHBOURS) {
            assert!(neighbours.iter().any(|it| it.name == *flood && it.user == "noisy"), "{flood}");
        }
    }
}
