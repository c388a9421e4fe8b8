//! Injects one fault after another. Each is started, confirmed and healed, and then all members
//! must serve again.
//!
//! ```text
//! began -> took hold -> meanwhile -> healed -> serving -> quiet -> began ...
//! ```
//!
//! Every step is recorded as it happens. A fault that cannot be confirmed makes the run invalid.
//!
//! | fault | confirmed by |
//! | --- | --- |
//! | `kill`, `upgrade` | no process |
//! | `pause` | process state `T` |
//! | partitions, `lossy` | packets that nftables has dropped |
//! | `slow-net` | a slow round trip between two members' namespaces |
//! | `slow-disk` | a slow sync |
//! | `full-disk` | ENOSPC for another writer |
//! | `io-error` | the member has ended by itself |
//! | `power-cut`, `power-cut-all` | no process; of all cuts of a run at least one has lost a write that was not synced |
//! | `member` | the new member lists itself as a voter with another id |
//! | `clock-jump` | another process with the same clock |
//! | `corruption` | of all starts of a run on damaged files that are verified, at least one was refused |
//! | `snapshot` | the follower has another state directory afterwards |

mod clock;
mod membership;
mod network;
mod power;
mod process;
mod storage;
mod upgrade;

use std::time::Duration;

use holdfast_rules::agreement::{KvHash, hashes_diverge};
use rand::rngs::StdRng;
use rand::seq::{IndexedRandom, SliceRandom};
use rand::{Rng, SeedableRng};

pub use clock::{clocks_can_jump, dynamic_program, prepare as prepare_clocks};
pub use upgrade::mix;

use crate::cell::{Fault, Setup};
use crate::disks::Disk;
use crate::members::Members;
use crate::net::Net;
use crate::record::{Deeds, What, comparable, millis};
use crate::witness::Witnesses;

/// How long a fault lasts at least, in milliseconds.
const HOLD_MS: std::ops::Range<u64> = 2500..4500;
/// The pause between two faults.
const BETWEEN_MS: std::ops::Range<u64> = 500..1500;
/// A healthy majority must serve within this time. Two election timeouts plus a second are
/// promised; the rest allows for detecting broken connections and for a busy machine.
const MEANWHILE: Duration = Duration::from_secs(10);
/// All members must serve within this time after the fault is healed.
const RECOVERY: Duration = Duration::from_secs(20);

/// The faults that `all` chooses from.
const EACH: &[Fault] = &[
    Fault::Kill,
    Fault::Pause,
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
    pub deeds: &'a Deeds,
    random: StdRng,
    setup: &'a Setup,
    rounds: usize,
    /// The faults that remain in the current cycle of `all`.
    left: Vec<Fault>,
}

/// An active fault.
struct Injected {
    targets: Vec<usize>,
    how: String,
    /// At least `should` of these members must serve during the fault.
    well: Vec<usize>,
    should: usize,
    /// How to heal the fault.
    undo: Undo,
}

enum Undo {
    Restart(Vec<usize>),
    Resume(Vec<usize>),
    Connect,
    /// Packets between these two, and maybe others, come on time.
    OnTime(usize, usize),
    /// The disk of this member is fast again.
    Fast(usize),
    /// There is space again, for this member.
    Free(usize),
    SetClock(usize),
    /// These have power again.
    Power(Vec<usize>),
    /// This member has a disk that works.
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
        deeds: &'a Deeds,
        setup: &'a Setup,
    ) -> Nemesis<'a> {
        let random = StdRng::seed_from_u64(setup.seed.wrapping_mul(31));
        Nemesis {
            members,
            net,
            disks,
            witnesses,
            deeds,
            random,
            setup,
            rounds: 0,
            left: Vec::new(),
        }
    }

    /// Runs one fault until all members serve again. Returns whether to run another.
    pub async fn round(&mut self) -> bool {
        let fault = match self.setup.fault {
            Fault::All => self.next_of_all(),
            fault => fault,
        };
        let everyone: Vec<usize> = (0..self.members.size()).collect();
        let Some(leader) = self.members.leader(&everyone, RECOVERY / 2).await else {
            let limit_ms = millis(RECOVERY / 2);
            self.deeds.note(What::NotServing { members: everyone, limit_ms });
            return false;
        };
        // Recorded first, because an injection may fail halfway.
        self.deeds.note(What::Begins { fault, leader });
        let injected = match self.inject(fault, leader).await {
            Ok(injected) => injected,
            Err(why) => {
                self.deeds.note(What::Impossible { why: format!("{fault:?}: {why}") });
                return self.mend().await;
            }
        };
        let Injected { targets, how, well, should, undo } = injected;
        self.deeds.note(What::Began { targets: targets.clone(), how });
        let hold = Duration::from_millis(self.random.random_range(HOLD_MS));
        let hold = tokio::time::sleep(hold);
        let meanwhile = async {
            if should > 0 {
                let serving = self.served(&well, should).await;
                let limit_ms = millis(MEANWHILE);
                self.deeds.note(What::Meanwhile { serving, should, limit_ms });
            }
        };
        tokio::join!(hold, meanwhile);
        self.confirm(fault, &targets, &undo).await;
        let after = match self.undo(undo).await {
            Ok((how, after)) => {
                self.deeds.note(What::Healed { how });
                after
            }
            Err(why) => {
                self.deeds.note(What::Impossible { why: format!("{fault:?}, undone: {why}") });
                return self.mend().await;
            }
        };
        let left = self.members.not_serving(&everyone, RECOVERY).await;
        let served = left.is_empty();
        if served {
            self.deeds.note(What::Serving);
            if let Some((member, before)) = after {
                self.confirm_snapshot(member, &before);
            }
            self.hashes().await;
        } else {
            self.deeds.note(What::NotServing { members: left, limit_ms: millis(RECOVERY) });
        }
        self.rounds += 1;
        let between = self.random.random_range(BETWEEN_MS);
        tokio::time::sleep(Duration::from_millis(between)).await;
        // A member keeps its log for half a minute after sending a snapshot, so a second one cannot
        // be forced reliably.
        served && self.setup.fault != Fault::Snapshot
    }

    /// Cleans up after a failed injection, which makes most runs invalid; only a long run
    /// continues. Returns whether it can.
    async fn mend(&mut self) -> bool {
        let everyone = self.others(&[]);
        if self.setup.retention.is_none() || self.net.heal().is_err() {
            return false;
        }
        for member in &everyone {
            if self.members.ended(*member).is_some() && self.members.start(*member).is_err() {
                return false;
            }
        }
        let left = self.members.not_serving(&everyone, RECOVERY).await;
        let served = left.is_empty();
        self.deeds.note(match served {
            true => What::Serving,
            false => What::NotServing { members: left, limit_ms: millis(RECOVERY) },
        });
        served
    }

    fn next_of_all(&mut self) -> Fault {
        if self.left.is_empty() {
            self.left = EACH.to_vec();
            self.left.retain(|fault| match fault {
                Fault::SlowDisk => crate::disks::can_be_slow(),
                Fault::SlowNet => crate::late::can_be_had(),
                Fault::Upgrade => self.setup.released.is_some(),
                _ => true,
            });
            self.left.shuffle(&mut self.random);
        }
        self.left.pop().expect("just filled")
    }

    async fn inject(&mut self, fault: Fault, leader: usize) -> Result<Injected, String> {
        match fault {
            Fault::None | Fault::All => {
                unreachable!("nothing is done under none, one of all at once")
            }
            Fault::Kill => Ok(self.kill(leader)),
            Fault::Pause => self.pause(leader),
            Fault::PartitionLeader
            | Fault::PartitionMinority
            | Fault::PartitionOneWay
            | Fault::PartitionRing
            | Fault::Lossy => self.disconnect(fault, leader),
            Fault::SlowNet => self.slow_net(leader),
            Fault::SlowDisk => self.slow_disk(leader),
            Fault::FullDisk => self.fill_disk(leader),
            Fault::IoError => self.break_disk(leader),
            Fault::PowerCut | Fault::PowerCutAll => self.cut_power(fault, leader),
            Fault::Member => self.replace(leader).await,
            Fault::ClockJump => self.jump(leader),
            Fault::Corruption => self.corrupt(leader).await,
            Fault::Snapshot => self.leave_behind(leader).await,
            Fault::Upgrade => Ok(self.change_program(leader)),
        }
    }

    /// How many of `well` answer a linearizable read. Returns once `should` do, or at the timeout.
    async fn served(&self, well: &[usize], should: usize) -> usize {
        let deadline = tokio::time::Instant::now() + MEANWHILE;
        loop {
            let mut serving = 0;
            for member in well {
                serving += usize::from(self.members.serves(*member).await);
            }
            if serving >= should || tokio::time::Instant::now() > deadline {
                return serving;
            }
            tokio::time::sleep(Duration::from_millis(50)).await;
        }
    }

    /// Records evidence that the fault is in effect.
    async fn confirm(&mut self, fault: Fault, targets: &[usize], undo: &Undo) {
        let shown = match undo {
            Undo::Restart(_) | Undo::Power(_) => self.confirm_killed(targets),
            Undo::Resume(_) => self.confirm_paused(targets),
            Undo::Connect => self.confirm_disconnected(),
            Undo::OnTime(from, to) => self.confirm_late(*from, *to),
            Undo::Fast(member) => self.confirm_slow(*member),
            Undo::Free(member) => self.confirm_full(*member),
            Undo::SetClock(member) => self.confirm_jumped(*member),
            Undo::Repair(member) => self.confirm_broken(*member),
            Undo::Replaced(member, old) => self.confirm_replaced(*member, *old).await,
            Undo::Restore(member, files, _) => Ok(self.confirm_corrupted(*member, files)),
            // Confirmed when the member is back.
            Undo::Snapshot(..) => return,
        };
        self.note_shown(shown.map_err(|why| format!("{fault:?}: {why}")));
    }

    fn note_shown(&self, shown: Result<String, String>) {
        match shown {
            Ok(by) => self.deeds.note(What::TookHold { by }),
            Err(why) => self.deeds.note(What::DidNotTakeHold { why }),
        }
    }

    /// Heals the fault. Returns a description and, for a snapshot, the member and its previous
    /// state.
    async fn undo(&mut self, undo: Undo) -> Result<(String, Option<(usize, String)>), String> {
        let how = match undo {
            Undo::Restart(members) => {
                for member in &members {
                    self.members.start(*member)?;
                }
                format!("started {members:?}")
            }
            Undo::Resume(members) => self.resume(&members)?,
            Undo::Connect => {
                self.net.heal()?;
                "everyone is connected".to_owned()
            }
            Undo::OnTime(..) => {
                self.net.heal()?;
                "packets come on time".to_owned()
            }
            Undo::Fast(member) => {
                self.disks[member].limit(0)?;
                format!("the disk of {member} is fast")
            }
            Undo::Free(member) => self.free_disk(member)?,
            Undo::SetClock(member) => self.set_clock_right(member)?,
            Undo::Power(members) => {
                let lost = self.restore_power(&members)?;
                self.deeds.note(What::PowerLost { members: members.len(), lost });
                format!("power for {members:?}")
            }
            Undo::Repair(member) => {
                self.members.kill(member);
                self.restore_power(&[member])?;
                format!("a disk that works for {member}")
            }
            Undo::Replaced(member, _) => format!("{member} is another member"),
            Undo::Restore(member, _, saved) => self.restore(member, &saved)?,
            Undo::Snapshot(member, before) => {
                self.members.start(member)?;
                return Ok((format!("started {member}"), Some((member, before))));
            }
        };
        Ok((how, None))
    }

    /// Records every member's hash of the store at one revision. Retries while a member does not
    /// answer or the compacted revisions differ.
    pub async fn hashes(&self) {
        let deadline = tokio::time::Instant::now() + RECOVERY;
        loop {
            let (revision, hashes) = self.ask_for_hashes().await;
            let late = tokio::time::Instant::now() > deadline;
            if comparable(&hashes) || hashes_diverge(hashes.iter().flatten().copied()) || late {
                return self.deeds.note(What::Hashes { revision, hashes });
            }
            tokio::time::sleep(Duration::from_millis(50)).await;
        }
    }

    async fn ask_for_hashes(&self) -> (i64, Vec<Option<KvHash>>) {
        let read = self.members.client(0).await;
        let mut read = read.kv_client();
        let Ok(Ok(answer)) = tokio::time::timeout(RECOVERY / 10, read.get("hash", None)).await
        else {
            return (0, vec![None; self.members.size()]);
        };
        let revision = answer.header().map_or(0, |h| h.revision());
        let mut hashes = Vec::new();
        for member in 0..self.members.size() {
            // After it has served a read it has this revision.
            let hash = async {
                if !self.members.serves(member).await {
                    return None;
                }
                let mut client = self.members.client(member).await.maintenance_client();
                let answer = client.hash_kv(revision).await.ok()?;
                Some((answer.hash(), answer.compact_version()))
            };
            hashes.push(tokio::time::timeout(RECOVERY / 5, hash).await.ok().flatten());
        }
        (revision, hashes)
    }

    fn others(&self, targets: &[usize]) -> Vec<usize> {
        (0..self.members.size()).filter(|m| !targets.contains(m)).collect()
    }

    fn a_follower(&mut self, leader: usize) -> usize {
        *self.others(&[leader]).choose(&mut self.random).expect("there are followers")
    }

    /// The leader in the first round, afterwards the leader or a follower at random.
    fn leader_or_follower(&mut self, leader: usize) -> usize {
        if self.rounds == 0 || self.random.random_bool(0.5) {
            leader
        } else {
            self.a_follower(leader)
        }
    }

    /// How many members may fail without loss of quorum.
    fn minority(&self) -> usize {
        (self.members.size() - 1) / 2
    }
}
