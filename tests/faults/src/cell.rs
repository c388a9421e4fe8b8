//! A *cell* of the test matrix is one workload under one fault. [`Setup`] adds the parameters of
//! one run of it.

use std::fmt;
use std::str::FromStr;

use clap::ValueEnum;
use holdfast_harness::Release;
use serde::{Deserialize, Serialize};

/// The default cluster size.
pub const DEFAULT_MEMBERS: usize = 3;

/// A shorter run needs only one fault.
const LONG_SECONDS: u64 = 30;

/// The name suffix of a cell whose members run two versions.
const MIXED: &str = "+mixed";
/// The name suffix of a cell without TLS and logins.
const PLAIN: &str = "+plain";

/// What clients do.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize, ValueEnum)]
#[serde(rename_all = "kebab-case")]
pub enum Workload {
    /// Puts, swaps and reads of single keys.
    Register,
    /// Transfers between accounts, and reads of all accounts at once.
    Txn,
    /// All kinds of writes, and watches that move from member to member.
    Watch,
    /// Leases that are renewed, left to run out, and revoked.
    Lease,
    /// The Lock service and the recipe of Go's `concurrency` package.
    Lock,
    /// Candidates and observers.
    Election,
    /// Learners that are added, moved, and removed, and lists of the members.
    Member,
    /// Jobs under `holdfast lock` and `holdfast elect`, whose wrappers are also killed and stopped, with and without `holdfast reap`.
    Command,
    /// The Rust client in all modes, beside `etcdctl lock` and the clients of `lock` on the same names.
    Session,
    /// Shards in Python, Go and Rust, and locks that these share with HTTP callers and `etcdctl lock`.
    Libraries,
    /// All libraries and `holdfast lock` at their default settings, which must keep their locks when one member fails.
    Holders,
    /// The same behind nginx and HAProxy, with the settings that the manual prints.
    Proxied,
    /// All libraries and `holdfast lock --once` on the same ids, with work that fails and workers that are killed.
    Once,
    /// A whole deployment, whose teams also meet floods, a full store, shutdowns and an operator.
    Company,
}

/// What happens to the members.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize, ValueEnum)]
#[serde(rename_all = "kebab-case")]
pub enum Fault {
    None,
    /// SIGKILL to the leader, a follower, or all.
    Kill,
    /// SIGSTOP to the leader, a follower, or a majority.
    Pause,
    /// SIGTERM to one member after the other, as in a planned restart.
    Restart,
    /// SIGTERM to all members, which then start together.
    RestartAll,
    /// The leader is cut off from the others.
    PartitionLeader,
    /// One follower, or two of five members, is cut off from the others.
    PartitionMinority,
    /// All packets from the leader to its peers are dropped, or all in the other direction.
    PartitionOneWay,
    /// Each member reaches only two others; with three members, only one reaches both others.
    PartitionRing,
    /// A fifth of all packets between members is lost.
    Lossy,
    /// Packets of the leader, a follower, or all arrive late, some twice and some out of order.
    SlowNet,
    /// Each connection between members carries 1 Mbit/s, and a large write goes through a follower.
    Narrow,
    /// Round trips between members take 200 ms.
    Distant,
    /// A follower lags by more than a TTL, behind a narrow link.
    Lag,
    /// SIGKILL to a majority without the leader, for longer than a TTL.
    LeaderSurvives,
    /// SIGKILL to a majority with the leader, for longer than a TTL.
    FollowerSurvives,
    /// The disk of the leader or a follower makes few writes a second.
    SlowDisk,
    /// The disk of the leader or a follower has 200 MiB left.
    LowDisk,
    /// The disk of the leader or a follower has no space left.
    FullDisk,
    /// Every operation of the leader's or a follower's disk fails.
    IoError,
    /// The leader or a follower loses its power, and what it had not synced.
    PowerCut,
    /// All members lose power at once.
    PowerCutAll,
    /// The leader or a follower is removed, and a new member takes its place.
    Member,
    /// The wall clock of a member jumps by minutes, back and forth.
    ClockJump,
    /// A minority comes back with flipped bits in its files.
    Corruption,
    /// A member comes back so late that it must be sent a snapshot, while the history is compacted.
    Snapshot,
    /// The leader or a follower restarts with the binary under test. If it runs that already, a new member
    /// with the released one takes its place.
    Upgrade,
    /// The short ones of these faults one after another, in random order.
    All,
}

/// A workload under a fault: `lock:partition-leader`; with a cluster size: `lock:kill@5`; with some
/// members of the released version: `lock:kill+mixed` or `lock:kill@5+mixed`; without TLS and logins:
/// `lock:kill+plain` or `lock:kill+mixed+plain`.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Cell {
    pub workload: Workload,
    pub fault: Fault,
    /// `None`: the size from the command line.
    pub members: Option<usize>,
    /// Whether some members, chosen by the seed, run the released binary.
    pub mixed: bool,
    /// Whether the cluster has neither TLS nor users, instead of the settings of `holdfast init`.
    pub plain: bool,
}

impl FromStr for Cell {
    type Err = String;

    fn from_str(text: &str) -> Result<Cell, String> {
        let (text, plain) = text.strip_suffix(PLAIN).map_or((text, false), |text| (text, true));
        let (text, mixed) = match text.strip_suffix(MIXED) {
            Some(text) => (text, true),
            None => (text, false),
        };
        let (workload, fault) =
            text.split_once(':').ok_or("a cell is WORKLOAD:FAULT[@MEMBERS][+mixed][+plain]")?;
        let (fault, members) = match fault.split_once('@') {
            None => (fault, None),
            Some((fault, members)) => (
                fault,
                Some(members.parse().map_err(|_| format!("{members} is not a number of members"))?),
            ),
        };
        let workload = Workload::from_str(workload, false)?;
        Ok(Cell { workload, fault: Fault::from_str(fault, false)?, members, mixed, plain })
    }
}

impl fmt::Display for Cell {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let (workload, fault) = self.names();
        write!(f, "{workload}:{fault}")?;
        self.members.map_or(Ok(()), |members| write!(f, "@{members}"))?;
        f.write_str(if self.mixed { MIXED } else { "" })?;
        f.write_str(if self.plain { PLAIN } else { "" })
    }
}

impl Cell {
    /// The command-line names of the workload and the fault.
    pub fn names(self) -> (String, String) {
        let name = |value: Option<clap::builder::PossibleValue>| {
            value.expect("each value has a name").get_name().to_owned()
        };
        (name(self.workload.to_possible_value()), name(self.fault.to_possible_value()))
    }

    /// Whether members of a release take part, at the start or later.
    pub fn needs_release(self) -> bool {
        self.mixed || self.fault == Fault::Upgrade
    }

    /// The cell's name, without characters that are awkward in a path.
    pub fn file_name(&self) -> String {
        self.to_string().replace([':', '@', '+'], "-")
    }
}

impl Fault {
    /// The faults that last longer than a TTL. They are not part of `all`.
    pub const AGAINST_LEASES: [Fault; 5] =
        [Fault::Narrow, Fault::Distant, Fault::Lag, Fault::LeaderSurvives, Fault::FollowerSurvives];

    /// The faults that only `company` meets by itself. They are part of neither `all` nor the rotation.
    pub const OF_COMPANY: [Fault; 2] = [Fault::LowDisk, Fault::RestartAll];

    /// Whether this kills, freezes or restarts its targets.
    pub fn stops_members(self) -> bool {
        matches!(
            self,
            Fault::Kill | Fault::Pause | Fault::Restart | Fault::Upgrade | Fault::PowerCut
        )
    }

    /// Whether this is a disk fault, for which each member needs its own disk.
    pub fn needs_disks(self) -> bool {
        matches!(
            self,
            Fault::SlowDisk
                | Fault::LowDisk
                | Fault::FullDisk
                | Fault::IoError
                | Fault::PowerCut
                | Fault::PowerCutAll
                | Fault::All
        )
    }
}

impl Workload {
    /// Whether its holders must outlast the failure of any one member.
    pub fn keeps_locks(self) -> bool {
        matches!(self, Workload::Holders | Workload::Proxied)
    }

    /// The minimum of successful operations in a valid run. Lease
    /// clients mostly wait, most transfers fail their comparison, each job starts several processes, and sessions
    /// hold their locks for a while.
    pub fn least_acknowledged(self) -> usize {
        match self {
            Workload::Lease | Workload::Txn => 1_000,
            Workload::Command | Workload::Company => 15,
            Workload::Libraries | Workload::Holders | Workload::Proxied | Workload::Once => 5,
            Workload::Session => 150,
            _ => 1_500,
        }
    }
}

/// The parameters of a run, and the binaries that it tested.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub struct Setup {
    pub workload: Workload,
    pub fault: Fault,
    /// The faults that `all` chooses from. If it is empty, they are all short ones.
    #[serde(default)]
    pub among: Vec<Fault>,
    /// Whether `lock` and `election` have fewer clients and locks.
    #[serde(default)]
    pub light: bool,
    /// Whether `company` ends with rounds of floods, which show leaks.
    #[serde(default)]
    pub floods: bool,
    pub seconds: u64,
    pub members: usize,
    pub seed: u64,
    pub least_acknowledged: usize,
    /// The members' deliberate defect.
    pub mutant: Option<String>,
    /// The maximum number of client calls per second.
    #[serde(default)]
    pub rate: Option<u32>,
    pub binary: String,
    pub version: String,
    /// In a mixed-version cluster, the released binary that some members run instead of `binary`.
    #[serde(default)]
    pub released: Option<String>,
    #[serde(default)]
    pub plain: bool,
}

impl Setup {
    /// The release of a mixed-version cluster.
    pub fn release(&self) -> Option<Release> {
        self.released.as_ref().map(|_| Release::latest())
    }

    /// Whether members of a release run throughout. `company` upgrades them all before any other fault.
    pub fn stays_mixed(&self) -> bool {
        self.released.is_some() && self.workload != Workload::Company
    }

    /// The number of faults in a valid run, which lasts longer than `seconds` if they need that.
    pub fn least_faults(&self) -> usize {
        match self.fault {
            Fault::None => 0,
            Fault::Snapshot => 1,
            Fault::All if !self.among.is_empty() => self.among.len(),
            _ if self.seconds < LONG_SECONDS => 1,
            // One for each member.
            fault if fault.stops_members() && self.workload.keeps_locks() => self.members,
            _ => 2,
        }
    }

    /// Whether each member needs its own disk.
    pub fn needs_disks(&self) -> bool {
        match self.among.is_empty() {
            true => self.fault.needs_disks(),
            false => self.among.iter().any(|fault| fault.needs_disks()),
        }
    }

    pub fn is_etcd(&self) -> bool {
        self.version.starts_with("etcd")
    }

    pub fn cell(&self) -> Cell {
        let members = (self.members != DEFAULT_MEMBERS).then_some(self.members);
        let mixed = self.released.is_some() && self.fault != Fault::Upgrade;
        Cell { workload: self.workload, fault: self.fault, members, mixed, plain: self.plain }
    }

    /// A short run of three members, for the tests of what depends on a setup.
    #[cfg(test)]
    pub fn example(workload: Workload, fault: Fault) -> Setup {
        Setup {
            workload,
            fault,
            among: Vec::new(),
            light: false,
            floods: false,
            seconds: 10,
            members: DEFAULT_MEMBERS,
            seed: 7,
            least_acknowledged: 250,
            mutant: None,
            rate: None,
            binary: String::new(),
            version: String::new(),
            released: None,
            plain: false,
        }
    }
}
