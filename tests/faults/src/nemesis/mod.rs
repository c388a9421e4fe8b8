//! Injects one fault after another. Each is started, confirmed and healed, and then all members
//! must serve again.
//!
//! ```text
//! inject -> check availability -> confirm -> heal -> all serve -> pause -> inject ...
//! ```
//!
//! Every step is recorded as it happens. A fault that cannot be confirmed makes the run invalid.
//!
//! | fault | confirmed by |
//! | --- | --- |
//! | `kill`, `restart`, `restart-all`, `leader-survives`, `follower-survives` | refused connections |
//! | `upgrade` | refused connections, or on the way back as `member`; afterwards the process is the other program |
//! | `pause` | process state `T` |
//! | partitions, `lossy` | packets that nftables has dropped |
//! | `narrow` | frames that the relay has delayed |
//! | `lag` | the follower has not applied the large write at the end |
//! | `slow-net`, `distant` | a slow round trip between two members' namespaces |
//! | `slow-disk` | a slow sync |
//! | `low-disk` | the free space |
//! | `full-disk` | ENOSPC for another writer |
//! | `io-error` | the member has exited by itself |
//! | `power-cut`, `power-cut-all` | refused connections; at least one cut in the run lost an unsynced write |
//! | `member` | the new member lists itself as a voter with another id |
//! | `clock-jump` | `date` shows the offset under the member's clock settings |
//! | `corruption` | if checksummed files of the program under test were damaged, it refused to start at least once in the run |
//! | `snapshot` | the follower has another state directory afterwards |

mod clock;
mod leases;
mod membership;
mod network;
mod power;
mod process;
mod storage;
mod upgrade;

use std::time::Duration;

use holdfast_rules::agreement::{KvHash, hashes_diverge};
use holdfast_rules::tenures::DEFAULT_TTL;
use rand::rngs::StdRng;
use rand::seq::{IndexedRandom, SliceRandom};
use rand::{RngExt, SeedableRng};

pub use clock::{clocks_can_jump, dynamic_program, prepare as prepare_clocks};
pub use upgrade::mix_versions;

use crate::cell::{Fault, Setup, Workload};
use crate::disks::Disk;
use crate::members::Members;
use crate::net::Net;
use crate::record::{EventKind, EventLog, comparable, millis};
use crate::witness::Witnesses;

/// How long a fault lasts at least, in milliseconds.
const FAULT_DURATION_MS: std::ops::Range<u64> = 2500..4500;
/// The pause between two faults.
const PAUSE_MS: std::ops::Range<u64> = 500..1500;
/// A healthy majority must serve within this time. Two election timeouts plus a second are
/// promised; the rest allows for detecting broken connections and for a busy machine.
const AVAILABILITY_TIMEOUT: Duration = Duration::from_secs(10);
/// All members must serve within this time after the fault is healed.
const RECOVERY_TIMEOUT: Duration = Duration::from_secs(20);

/// The faults that `all` chooses from.
pub const ALL_FAULTS: &[Fault] = &[
    Fault::Kill,
    Fault::Pause,
    Fault::Restart,
    Fault::PartitionLeader,
    Fault::PartitionMinority,
    Fault::PartitionOneWay,
    Fault::PartitionRing,
    Fault::Lossy,
    Fault::SlowNet,
    Fault::SlowDisk,
    Fault::FullDisk,
    Fault::IoError,
    Fault::PowerCut,
    Fault::PowerCutAll,
    Fault::Member,
    Fault::Corruption,
    Fault::Snapshot,
    Fault::Upgrade,
];

pub struct Nemesis<'a> {
    pub members: &'a mut Members,
    pub net: &'a Net,
    pub disks: &'a [Disk],
    pub witnesses: Option<&'a Witnesses>,
    pub log: &'a EventLog,
    random: StdRng,
    setup: &'a Setup,
    rounds: usize,
    /// The faults that remain in the current cycle of `all`.
    remaining_faults: Vec<Fault>,
    /// The members that [`Nemesis::next_in_turn`] has not chosen in its current cycle.
    spared: Vec<usize>,
}

/// An active fault.
struct ActiveFault {
    targets: Vec<usize>,
    description: String,
    /// At least `required` of these members must serve during the fault.
    healthy: Vec<usize>,
    required: usize,
    least_duration: Duration,
    /// How to heal the fault.
    undo: Undo,
}

impl ActiveFault {
    /// A fault during which all of `healthy` must serve.
    fn new(
        targets: Vec<usize>,
        description: String,
        healthy: Vec<usize>,
        undo: Undo,
    ) -> ActiveFault {
        ActiveFault {
            targets,
            description,
            required: healthy.len(),
            healthy,
            least_duration: Duration::ZERO,
            undo,
        }
    }
}

enum Undo {
    Restart(Vec<usize>),
    Resume(Vec<usize>),
    Connect,
    /// Stops delaying packets. The link between these two members is among the delayed ones.
    RemoveDelay(usize, usize),
    Leases(leases::LeaseFault),
    /// Removes the write limit of this member's disk.
    Unthrottle(usize),
    /// Frees the space on this member's disk.
    FreeSpace(usize),
    SetClock(usize),
    /// Restores the power of these members.
    Power(Vec<usize>),
    /// Remounts this member's failed disk.
    Repair(usize),
    /// Nothing to undo: this member, which had this id, was replaced.
    Replaced(usize, u64),
    /// A member, its damaged files, and the copy to restore from if it refused to start.
    Restore(usize, Vec<String>, std::path::PathBuf),
    /// A member that needs a snapshot when it returns, and the name of its current state.
    Snapshot(usize, String),
}

impl<'a> Nemesis<'a> {
    pub fn new(
        members: &'a mut Members,
        net: &'a Net,
        disks: &'a [Disk],
        witnesses: Option<&'a Witnesses>,
        log: &'a EventLog,
        setup: &'a Setup,
    ) -> Nemesis<'a> {
        let random = StdRng::seed_from_u64(setup.seed.wrapping_mul(31));
        Nemesis {
            members,
            net,
            disks,
            witnesses,
            log,
            random,
            setup,
            rounds: 0,
            remaining_faults: Vec::new(),
            spared: Vec::new(),
        }
    }

    /// Runs one fault until all members serve again. Returns whether to run another.
    pub async fn round(&mut self) -> bool {
        let fault = match self.setup.fault {
            Fault::All => self.next_of_all(),
            fault => fault,
        };
        let duration = match fault {
            // A holder would outlast a shorter fault without moving to another member.
            Fault::Kill | Fault::Pause if self.setup.workload.keeps_locks() => DEFAULT_TTL,
            _ => Duration::from_millis(self.random.random_range(FAULT_DURATION_MS)),
        };
        self.strike(fault, duration).await
    }

    /// As [`Nemesis::round`], with this fault for at least `duration`.
    pub async fn strike(&mut self, fault: Fault, duration: Duration) -> bool {
        let all_members: Vec<usize> = (0..self.members.size()).collect();
        let Some(leader) = self.members.leader(&all_members, RECOVERY_TIMEOUT / 2).await else {
            let limit_ms = millis(RECOVERY_TIMEOUT / 2);
            self.log.record(EventKind::NotServing { members: all_members, limit_ms });
            return false;
        };
        // Recorded first, because an injection may fail halfway.
        self.log.record(EventKind::Injecting { fault, leader });
        let injected = match self.inject(fault, leader).await {
            Ok(injected) => injected,
            Err(reason) => {
                self.log
                    .record(EventKind::InjectionFailed { reason: format!("{fault:?}: {reason}") });
                return self.recover().await;
            }
        };
        let ActiveFault { targets, description, healthy, required, least_duration, undo } =
            injected;
        self.log.record(EventKind::Injected { targets: targets.clone(), description });
        let hold = tokio::time::sleep(duration.max(least_duration));
        let availability = async {
            if required > 0 {
                let serving = self.count_serving(&healthy, required).await;
                let limit_ms = millis(AVAILABILITY_TIMEOUT);
                self.log.record(EventKind::Availability { serving, required, limit_ms });
            }
        };
        tokio::join!(hold, availability);
        self.confirm(fault, &targets, &undo).await;
        let expected_snapshot = match self.undo(undo).await {
            Ok((description, expected_snapshot)) => {
                self.log.record(EventKind::Healed { description });
                expected_snapshot
            }
            Err(reason) => {
                self.log.record(EventKind::InjectionFailed {
                    reason: format!("{fault:?}, undone: {reason}"),
                });
                return self.recover().await;
            }
        };
        let unavailable = self.members.not_serving(&all_members, RECOVERY_TIMEOUT).await;
        let all_serving = unavailable.is_empty();
        if all_serving {
            self.log.record(EventKind::Serving);
            if let Err(reason) = self.members.confirm_programs() {
                self.log.record(EventKind::Unconfirmed { reason });
            }
            if let Some((member, before)) = expected_snapshot {
                self.confirm_snapshot(member, &before);
            }
            self.record_hashes().await;
        } else {
            self.log.record(EventKind::NotServing {
                members: unavailable,
                limit_ms: millis(RECOVERY_TIMEOUT),
            });
        }
        self.rounds += 1;
        let pause_ms = self.random.random_range(PAUSE_MS);
        tokio::time::sleep(Duration::from_millis(pause_ms)).await;
        // A member keeps its log for half a minute after sending a snapshot, so a second one cannot
        // be forced reliably.
        all_serving && self.setup.fault != Fault::Snapshot
    }

    /// Cleans up after a failed injection, and returns whether the run can continue. Only a run of
    /// `company` does; the failure makes any other run invalid.
    async fn recover(&mut self) -> bool {
        let all_members = self.others(&[]);
        if self.setup.workload != Workload::Company || self.net.heal().is_err() {
            return false;
        }
        for member in &all_members {
            if self.members.exit_status(*member).is_some() && self.members.start(*member).is_err() {
                return false;
            }
        }
        let unavailable = self.members.not_serving(&all_members, RECOVERY_TIMEOUT).await;
        let all_serving = unavailable.is_empty();
        self.log.record(match all_serving {
            true => EventKind::Serving,
            false => {
                EventKind::NotServing { members: unavailable, limit_ms: millis(RECOVERY_TIMEOUT) }
            }
        });
        all_serving
    }

    fn next_of_all(&mut self) -> Fault {
        if self.remaining_faults.is_empty() {
            self.remaining_faults = ALL_FAULTS.to_vec();
            self.remaining_faults.retain(|fault| match fault {
                _ if !self.setup.among.is_empty() => self.setup.among.contains(fault),
                Fault::SlowDisk => crate::disks::can_throttle(),
                Fault::SlowNet => crate::packet_delay::is_supported(),
                Fault::Upgrade => self.setup.released.is_some(),
                _ => true,
            });
            self.remaining_faults.shuffle(&mut self.random);
        }
        self.remaining_faults.pop().expect("just filled")
    }

    async fn inject(&mut self, fault: Fault, leader: usize) -> Result<ActiveFault, String> {
        match fault {
            Fault::None | Fault::All => {
                unreachable!("`none` and `all` are not single faults")
            }
            Fault::Kill => Ok(self.kill(leader)),
            Fault::Pause => self.pause(leader),
            Fault::Restart => Ok(self.stop(leader).await),
            Fault::RestartAll => Ok(self.stop_all().await),
            Fault::PartitionLeader
            | Fault::PartitionMinority
            | Fault::PartitionOneWay
            | Fault::PartitionRing
            | Fault::Lossy => self.disconnect(fault, leader),
            Fault::SlowNet => self.slow_net(leader),
            Fault::Narrow
            | Fault::Distant
            | Fault::Lag
            | Fault::LeaderSurvives
            | Fault::FollowerSurvives => self.endanger_leases(fault, leader).await,
            Fault::SlowDisk => self.slow_disk(leader),
            Fault::LowDisk => self.lower_disk(leader),
            Fault::FullDisk => self.fill_disk(leader),
            Fault::IoError => self.break_disk(leader),
            Fault::PowerCut | Fault::PowerCutAll => self.cut_power(fault, leader),
            Fault::Member => self.replace_member(leader).await,
            Fault::ClockJump => self.jump_clock(leader),
            Fault::Corruption => self.corrupt(leader).await,
            Fault::Snapshot => self.force_snapshot(leader).await,
            Fault::Upgrade if self.setup.workload == Workload::Company => {
                Ok(self.upgrade_next(leader).await)
            }
            Fault::Upgrade => self.change_program(leader).await,
        }
    }

    /// How many of `healthy` answer a linearizable read. Returns once `required` do, or at the timeout.
    async fn count_serving(&self, healthy: &[usize], required: usize) -> usize {
        let deadline = tokio::time::Instant::now() + AVAILABILITY_TIMEOUT;
        loop {
            let mut serving = 0;
            for member in healthy {
                serving += usize::from(self.members.serves(*member).await);
            }
            if serving >= required || tokio::time::Instant::now() > deadline {
                return serving;
            }
            tokio::time::sleep(Duration::from_millis(50)).await;
        }
    }

    /// Records evidence that the fault is in effect.
    async fn confirm(&mut self, fault: Fault, targets: &[usize], undo: &Undo) {
        let evidence = match undo {
            Undo::Restart(_) | Undo::Power(_) => self.confirm_killed(targets),
            Undo::Resume(_) => self.confirm_paused(targets),
            Undo::Connect => self.confirm_disconnected(),
            Undo::RemoveDelay(from, to) => self.confirm_delayed(*from, *to),
            Undo::Leases(active) => self.confirm_endangered(active).await,
            Undo::Unthrottle(member) => self.confirm_slow(*member),
            Undo::FreeSpace(member) if fault == Fault::LowDisk => self.confirm_low(*member),
            Undo::FreeSpace(member) => self.confirm_full(*member),
            Undo::SetClock(member) => self.confirm_clock_jump(*member),
            Undo::Repair(member) => self.confirm_broken(*member),
            Undo::Replaced(member, old) => self.confirm_replaced(*member, *old).await,
            Undo::Restore(member, files, _) => Ok(self.confirm_corrupted(*member, files)),
            // Confirmed when the member is back.
            Undo::Snapshot(..) => return,
        };
        self.record_confirmation(evidence.map_err(|reason| format!("{fault:?}: {reason}")));
    }

    fn record_confirmation(&self, evidence: Result<String, String>) {
        match evidence {
            Ok(by) => self.log.record(EventKind::Confirmed { by }),
            Err(reason) => self.log.record(EventKind::Unconfirmed { reason }),
        }
    }

    /// Heals the fault. Returns a description and, for a snapshot, the member and its previous
    /// state.
    async fn undo(&mut self, undo: Undo) -> Result<(String, Option<(usize, String)>), String> {
        let description = match undo {
            Undo::Restart(members) => {
                for member in &members {
                    self.members.start(*member)?;
                }
                format!("started {members:?}")
            }
            Undo::Resume(members) => self.resume(&members)?,
            Undo::Connect => {
                self.net.heal()?;
                "all links restored".to_owned()
            }
            Undo::RemoveDelay(..) => {
                self.net.heal()?;
                "packet delay removed".to_owned()
            }
            Undo::Leases(active) => self.heal_endangered(active).await?,
            Undo::Unthrottle(member) => {
                self.disks[member].throttle(0)?;
                format!("the disk of {member} is fast")
            }
            Undo::FreeSpace(member) => self.free_disk(member)?,
            Undo::SetClock(member) => self.reset_clock(member)?,
            Undo::Power(members) => {
                let lost = self.restore_power(&members)?;
                self.log.record(EventKind::PowerLost { members: members.len(), lost });
                format!("restored power for {members:?}")
            }
            Undo::Repair(member) => {
                self.members.kill(member);
                self.restore_power(&[member])?;
                format!("repaired the disk of {member}")
            }
            Undo::Replaced(member, _) => format!("{member} was replaced"),
            Undo::Restore(member, _, saved) => self.restore(member, &saved)?,
            Undo::Snapshot(member, before) => {
                self.members.start(member)?;
                return Ok((format!("started {member}"), Some((member, before))));
            }
        };
        Ok((description, None))
    }

    /// Records every member's hash of the store at one revision. Retries while a member does not
    /// answer or the compacted revisions differ.
    pub async fn record_hashes(&self) {
        let deadline = tokio::time::Instant::now() + RECOVERY_TIMEOUT;
        loop {
            let (revision, hashes) = self.read_hashes().await;
            let timed_out = tokio::time::Instant::now() > deadline;
            if comparable(&hashes) || hashes_diverge(hashes.iter().flatten().copied()) || timed_out
            {
                return self.log.record(EventKind::Hashes { revision, hashes });
            }
            tokio::time::sleep(Duration::from_millis(50)).await;
        }
    }

    async fn read_hashes(&self) -> (i64, Vec<Option<KvHash>>) {
        let read = self.members.client(0).await;
        let mut read = read.kv_client();
        let Ok(Ok(response)) =
            tokio::time::timeout(RECOVERY_TIMEOUT / 10, read.get("hash", None)).await
        else {
            return (0, vec![None; self.members.size()]);
        };
        let revision = response.header().map_or(0, |h| h.revision());
        // All at once, because the workload `watch` compacts in less time than five connections in a row can take.
        let hashes = (0..self.members.size()).map(|member| async move {
            let hash = self.read_hash(member, revision);
            tokio::time::timeout(RECOVERY_TIMEOUT / 5, hash).await.ok().flatten()
        });
        (revision, futures::future::join_all(hashes).await)
    }

    async fn read_hash(&self, member: usize, revision: i64) -> Option<KvHash> {
        // A member that has served a linearizable read has applied this revision.
        if !self.members.serves(member).await {
            return None;
        }
        let mut client = self.members.client(member).await.maintenance_client();
        let response = client.hash_kv(revision).await.ok()?;
        Some((response.hash(), response.compact_version()))
    }

    fn others(&self, targets: &[usize]) -> Vec<usize> {
        (0..self.members.size()).filter(|m| !targets.contains(m)).collect()
    }

    fn random_follower(&mut self, leader: usize) -> usize {
        *self.others(&[leader]).choose(&mut self.random).expect("there are followers")
    }

    /// The leader in the first round, afterwards the leader or a follower at random. Under `holders`, each in turn.
    fn leader_or_follower(&mut self, leader: usize) -> usize {
        if self.setup.workload.keeps_locks() {
            self.next_in_turn(leader)
        } else if self.rounds == 0 || self.random.random_bool(0.5) {
            leader
        } else {
            self.random_follower(leader)
        }
    }

    /// Each member once in a cycle, and by turns the leader and a follower where that is possible.
    fn next_in_turn(&mut self, leader: usize) -> usize {
        if self.spared.is_empty() {
            self.spared = self.others(&[]);
        }
        let wants_leader = self.rounds.is_multiple_of(2);
        let preferred = self.spared.iter().position(|member| (*member == leader) == wants_leader);
        self.spared.remove(preferred.unwrap_or(0))
    }

    /// How many members may fail without loss of quorum.
    fn minority(&self) -> usize {
        (self.members.size() - 1) / 2
    }
}
