//! The faults that the seed selects. A period without faults separates each from the next.

use std::io::ErrorKind;
use std::net::IpAddr;
use std::time::Duration;

use holdfast_base::vfs::{Operation, Survival};
use rand::RngExt;
use rand::rngs::StdRng;
use rand::seq::{IndexedRandom, SliceRandom};
use turmoil::Sim;

use crate::cluster::{Cluster, LATENCY, MIN_LATENCY};
use crate::{member, retransmission, throttle};

const MIN_DURATION: Duration = Duration::from_millis(100);
const MAX_DURATION: Duration = Duration::from_millis(5_000);
/// Too short for an election, but long enough to lose messages in flight.
const BRIEF_PARTITION: std::ops::Range<Duration> =
    Duration::from_millis(20)..Duration::from_millis(400);

/// The free space during a full-disk fault. At the low end a member is out of service; the high end is enough. The
/// minimum exceeds what a member writes between two checks of its disk.
const FREE_BYTES: std::ops::Range<u64> = (4 << 20)..(320 << 20);
/// With less, a member is out of service at once or after a few writes.
const FULL_BYTES: u64 = 129 << 20;
/// The bytes per second of a slow disk, and the duration of the fault.
const SLOW_DISK_RATE: std::ops::Range<u64> = (20 << 10)..(60 << 10);
const SLOW_DISK_DURATION: std::ops::Range<Duration> =
    Duration::from_secs(4)..Duration::from_secs(9);
/// The bytes per second of a narrow link.
const NARROW_LINK_RATE: std::ops::Range<u64> = (4 << 10)..(16 << 10);
/// The latency of a distant member. Both ways together exceed the time that openraft waits for a heartbeat's answer.
const DISTANT_LATENCY: std::ops::Range<Duration> =
    Duration::from_millis(140)..Duration::from_millis(170);
/// Longer than the leases of the clients.
const LONG_FAULT: std::ops::Range<Duration> = Duration::from_secs(6)..Duration::from_secs(9);
/// Longer than an answer may be old, but too short to break a connection.
const ANSWER_DELAY: std::ops::Range<Duration> =
    Duration::from_millis(2_000)..Duration::from_millis(2_800);
/// Longer than the 7 s after which a member gives up a call.
const REQUEST_DELAY: std::ops::Range<Duration> =
    Duration::from_millis(7_200)..Duration::from_secs(9);
/// Long enough for a session to move to another member, and often for its lease to expire.
const CLIENT_FAULT: std::ops::Range<Duration> = Duration::from_secs(2)..Duration::from_secs(6);
/// This one of every 20 seeds tests leases with [`Fault::Distant`].
pub const DISTANT_SEED: u64 = 7;
const JUMP_MS: i64 = 300_000;
const OPERATIONS: [Operation; 5] =
    [Operation::Write, Operation::Sync, Operation::Resize, Operation::Name, Operation::SyncDir];

/// How a process ends.
#[derive(Debug, Clone, Copy)]
pub enum CrashKind {
    /// Some or all unsynced data is lost.
    PowerCut(Survival),
    /// All written data survives.
    Kill,
    /// The disk stops in the middle of an operation, and then the power is cut.
    TornWrite { operations: u64, survival: Survival },
}

#[derive(Debug, Clone)]
pub enum Fault {
    /// These members crash and restart.
    Crash(Vec<usize>, CrashKind),
    /// These members are cut off from the others, and messages in flight are lost.
    Partition(Vec<usize>),
    /// The links between these pairs of members lose all messages.
    Cut(Vec<(usize, usize)>),
    /// A brief partition: connections break, but the leader stays.
    BriefPartition(usize),
    /// The member can send but not receive; `DropOutbound` is the reverse.
    DropInbound(usize),
    DropOutbound(usize),
    /// Messages between these members and the others are delayed until the fault ends.
    Hold(Vec<usize>),
    /// Raises the maximum network latency.
    Slow(Duration),
    /// Every message between members takes this long.
    Distant(Duration),
    /// The link to this follower is slower than the clients' writes, so it lags by more than a TTL.
    NarrowLink {
        member: usize,
        bytes_per_second: u64,
    },
    /// The requests of this follower arrive, but their answers are delayed until the fault ends.
    LateAnswers(usize),
    /// This member receives entries, but its own requests are delayed until the fault ends or their connection breaks.
    LateRequests(usize),
    /// The member's disk is slower than the clients' writes.
    SlowDisk {
        member: usize,
        bytes_per_second: u64,
    },
    /// Each sync of these members takes this much longer.
    SlowSyncs(Vec<usize>, Duration),
    /// The member's disk has only this many free bytes.
    FullDisk(usize, u64),
    /// An operation fails once `after` more of its kind have succeeded; then the power is cut.
    DiskError {
        member: usize,
        operation: Operation,
        after: u64,
        survival: Survival,
    },
    /// The member's wall clock jumps forward or backward.
    ClockJump {
        member: usize,
        by_ms: i64,
    },
    /// Messages between these clients and one member are delayed until the fault ends, so they arrive after those that
    /// the clients have sent to the next member.
    DelayClients {
        clients: Vec<IpAddr>,
        member: usize,
    },
    /// All messages between the member and the others, or these clients, are delayed until the fault ends.
    Freeze {
        clients: Vec<IpAddr>,
        member: usize,
    },
    /// The client is cut off from all members.
    IsolateClient(IpAddr),
    /// The client's process dies, and a new one starts when the fault ends.
    KillClient(IpAddr),
}

/// A fault and its duration.
pub struct TimedFault {
    pub fault: Fault,
    pub duration: Duration,
}

impl TimedFault {
    pub fn draw(rng: &mut StdRng, cluster: &Cluster) -> TimedFault {
        let mut duration = rng.random_range(MIN_DURATION..MAX_DURATION);
        let members = cluster.members();
        let minority = (members - 1) / 2;
        let target = match cluster.record.leader.get() {
            Some(leader) if rng.random_ratio(1, 2) => leader,
            _ => rng.random_range(0..members),
        };
        let mut targets: Vec<usize> = (0..members).collect();
        targets.shuffle(rng);
        targets.retain(|member| *member != target);
        targets.truncate(minority - 1);
        targets.push(target);
        let all = (0..members).collect();
        let seed = rng.random();
        let survival = match rng.random_range(0..3) {
            0 => Survival::Nothing,
            _ => Survival::Some(seed),
        };
        if cluster.record.extra_is_voter.get() && rng.random_ratio(1, 6) {
            let kind = if rng.random() { CrashKind::Kill } else { CrashKind::PowerCut(survival) };
            return TimedFault {
                fault: Fault::Crash(vec![cluster.extra.number()], kind),
                duration,
            };
        }
        let fault = match rng.random_range(0..20) {
            0 => Fault::Crash(vec![target], CrashKind::Kill),
            1 => Fault::Crash(targets, CrashKind::PowerCut(survival)),
            torn @ (2 | 3) => {
                let operations = rng.random_range(0..12);
                let members = if torn == 2 { vec![target] } else { all };
                Fault::Crash(members, CrashKind::TornWrite { operations, survival })
            }
            4 => Fault::Crash((0..members).collect(), CrashKind::PowerCut(survival)),
            5 => Fault::Crash((0..members).collect(), CrashKind::Kill),
            6 | 7 => Fault::Partition(targets),
            8 => Fault::DropInbound(target),
            9 => Fault::DropOutbound(target),
            10 => Fault::Hold(targets),
            11..14 => {
                duration = rng.random_range(BRIEF_PARTITION);
                Fault::BriefPartition(target)
            }
            14 => {
                Fault::Slow(rng.random_range(Duration::from_millis(20)..Duration::from_millis(400)))
            }
            15 => Fault::FullDisk(target, rng.random_range(FREE_BYTES)),
            16 | 17 => {
                let operation = *OPERATIONS.choose(rng).expect("not empty");
                Fault::DiskError {
                    member: target,
                    operation,
                    after: rng.random_range(0..12),
                    survival,
                }
            }
            18 => {
                duration = rng.random_range(SLOW_DISK_DURATION);
                // Choose a follower, because a leader can commit without its own disk.
                let leader = cluster.record.leader.get();
                let member = (0..members).rfind(|member| Some(*member) != leader).unwrap_or(target);
                Fault::SlowDisk { member, bytes_per_second: rng.random_range(SLOW_DISK_RATE) }
            }
            _ => Fault::ClockJump { member: target, by_ms: rng.random_range(-JUMP_MS..JUMP_MS) },
        };
        TimedFault { fault, duration }
    }

    /// One of five faults, chosen by `kind`, that put leases at risk although their clients are healthy.
    pub fn against_leases(
        kind: u64,
        rng: &mut StdRng,
        members: usize,
        leader: usize,
    ) -> TimedFault {
        let member = (leader + rng.random_range(1..members)) % members;
        let majority_without = |survivor: usize, first: usize| {
            let others = (first..first + members).map(|n| n % members).filter(|n| *n != survivor);
            Fault::Crash(others.take(members / 2 + 1).collect(), CrashKind::Kill)
        };
        let (fault, duration) = match kind % 4 {
            _ if kind % 20 == DISTANT_SEED => {
                (Fault::Distant(rng.random_range(DISTANT_LATENCY)), LONG_FAULT)
            }
            0 => (
                Fault::NarrowLink { member, bytes_per_second: rng.random_range(NARROW_LINK_RATE) },
                LONG_FAULT,
            ),
            1 => (Fault::LateAnswers(member), ANSWER_DELAY),
            2 => (majority_without(leader, member), LONG_FAULT),
            _ => (majority_without(member, leader), LONG_FAULT),
        };
        TimedFault { fault, duration: rng.random_range(duration) }
    }

    /// A fault of the processes that have sessions. Only the first one dies.
    pub fn against_sessions(rng: &mut StdRng, members: usize, clients: &[IpAddr]) -> TimedFault {
        let fault = match rng.random_range(0..5) {
            0 => Fault::KillClient(clients[0]),
            1 | 2 => Fault::IsolateClient(*clients.choose(rng).expect("not empty")),
            _ => Fault::DelayClients {
                clients: clients.to_vec(),
                member: rng.random_range(0..members),
            },
        };
        TimedFault { fault, duration: rng.random_range(CLIENT_FAULT) }
    }

    /// A fault that leaves the proposals of one member without an outcome, for longer than its calls wait.
    pub fn against_proposals(rng: &mut StdRng, member: usize) -> TimedFault {
        let fault = Fault::LateRequests(member);
        TimedFault { fault, duration: rng.random_range(REQUEST_DELAY) }
    }

    /// Whether the fault shows its effect, just before its end. The simulator and its disk apply all others to every
    /// packet or operation.
    pub fn has_struck(&self, sim: &mut Sim<'_>, cluster: &Cluster) -> bool {
        match &self.fault {
            Fault::Crash(members, CrashKind::Kill | CrashKind::PowerCut(_)) => {
                // The workload may start the extra member again at any time.
                let mut founders = members.iter().filter(|it| **it < cluster.members());
                founders.all(|it| !sim.is_host_running(member::address(*it)))
            }
            Fault::KillClient(client) => !sim.is_host_running(*client),
            Fault::NarrowLink { .. } | Fault::LateAnswers(_) | Fault::LateRequests(_) => {
                throttle::has_paused()
            }
            _ => true,
        }
    }

    /// Whether a majority is down for the whole duration.
    pub fn is_outage(&self, members: usize) -> bool {
        matches!(&self.fault, Fault::Crash(down, CrashKind::Kill | CrashKind::PowerCut(_)) if down.len() > members / 2)
    }

    /// Whether packets between running members are lost.
    pub fn loses_peer_packets(&self) -> bool {
        matches!(
            self.fault,
            Fault::Partition(_)
                | Fault::Cut(_)
                | Fault::BriefPartition(_)
                | Fault::DropInbound(_)
                | Fault::DropOutbound(_)
        )
    }

    pub fn begin(&self, sim: &mut Sim<'_>, cluster: &Cluster) {
        match &self.fault {
            Fault::Crash(members, CrashKind::TornWrite { operations, .. }) => {
                members
                    .iter()
                    .for_each(|member| cluster.disk(*member).cut_power_after(*operations));
            }
            Fault::Crash(members, kind) => cluster.crash(sim, members, *kind),
            Fault::Partition(members) => {
                for (a, b) in cluster.links_across(members) {
                    sim.partition(a, b);
                }
            }
            Fault::Cut(links) => {
                for (a, b) in links {
                    sim.partition(member::address(*a), member::address(*b));
                }
            }
            Fault::SlowSyncs(members, added) => {
                members.iter().for_each(|member| cluster.disk(*member).delay_syncs(*added));
            }
            Fault::BriefPartition(member) => {
                for (a, b) in cluster.links_across(&[*member]) {
                    sim.partition(a, b);
                }
            }
            Fault::DropInbound(member) => {
                for (a, b) in cluster.links_across(&[*member]) {
                    sim.partition_oneway(b, a);
                }
            }
            Fault::DropOutbound(member) => {
                for (a, b) in cluster.links_across(&[*member]) {
                    sim.partition_oneway(a, b);
                }
            }
            Fault::Hold(members) => {
                for (a, b) in cluster.links_across(members) {
                    sim.hold(a, b);
                }
            }
            Fault::Slow(up_to) => set_latency(sim, cluster, MIN_LATENCY, *up_to),
            Fault::Distant(latency) => set_latency(sim, cluster, *latency, *latency),
            Fault::NarrowLink { member, bytes_per_second } => {
                throttle::limit_requests_to(Some((member::address(*member), *bytes_per_second)));
            }
            Fault::LateAnswers(member) => {
                throttle::delay_answers_to(member::address(*member), sim.elapsed() + self.duration);
            }
            Fault::LateRequests(member) => {
                throttle::delay_requests_of(
                    member::address(*member),
                    sim.elapsed() + self.duration,
                );
            }
            Fault::SlowDisk { member, bytes_per_second } => {
                cluster.disk(*member).limit_rate(Some(*bytes_per_second));
            }
            Fault::FullDisk(member, free_bytes) => {
                if *free_bytes < FULL_BYTES {
                    cluster.record.full_disks.borrow_mut().push((*member, sim.elapsed()));
                }
                cluster.disk(*member).set_free_bytes(*free_bytes)
            }
            Fault::DiskError { member, operation, after, .. } => {
                cluster.fail_disk(*member, |disk| disk.fail(*operation, *after, ErrorKind::Other));
            }
            Fault::ClockJump { member, by_ms } => cluster.jump_clock(*member, *by_ms),
            Fault::DelayClients { clients, member } => {
                clients.iter().for_each(|client| sim.hold(*client, member::address(*member)));
            }
            Fault::Freeze { clients, member } => {
                links_of(cluster, clients, *member).for_each(|(a, b)| sim.hold(a, b));
            }
            Fault::IsolateClient(client) => {
                (0..cluster.members()).for_each(|it| sim.partition(*client, member::address(it)));
            }
            Fault::KillClient(client) => sim.crash(*client),
        }
    }

    pub fn end(&self, sim: &mut Sim<'_>, cluster: &Cluster) {
        match &self.fault {
            Fault::Crash(members, kind) => {
                if let CrashKind::TornWrite { .. } = kind {
                    cluster.crash(sim, members, *kind);
                }
                for member in members {
                    sim.bounce(member::address(*member));
                }
            }
            Fault::Partition(members) => repair(sim, cluster, members),
            Fault::Cut(links) => {
                for (a, b) in links {
                    sim.repair(member::address(*a), member::address(*b));
                }
            }
            Fault::SlowSyncs(members, _) => {
                members.iter().for_each(|member| cluster.disk(*member).delay_syncs(Duration::ZERO));
            }
            Fault::BriefPartition(member)
            | Fault::DropInbound(member)
            | Fault::DropOutbound(member) => {
                repair(sim, cluster, &[*member]);
            }
            Fault::Hold(members) => {
                for (a, b) in cluster.links_across(members) {
                    sim.release(a, b);
                }
            }
            Fault::Slow(_) | Fault::Distant(_) => set_latency(sim, cluster, MIN_LATENCY, LATENCY),
            Fault::SlowDisk { member, .. } => cluster.disk(*member).limit_rate(None),
            Fault::FullDisk(member, _) => cluster.disk(*member).set_capacity(u64::MAX),
            Fault::DiskError { member, survival, .. } => {
                cluster.crash(sim, &[*member], CrashKind::PowerCut(*survival));
                sim.bounce(member::address(*member));
            }
            Fault::NarrowLink { .. } => throttle::limit_requests_to(None),
            Fault::DelayClients { clients, member } => {
                clients.iter().for_each(|client| sim.release(*client, member::address(*member)));
            }
            Fault::Freeze { clients, member } => {
                links_of(cluster, clients, *member).for_each(|(a, b)| sim.release(a, b));
            }
            Fault::IsolateClient(client) => {
                (0..cluster.members()).for_each(|it| sim.repair(*client, member::address(it)));
                retransmission::note_repair(*client);
            }
            Fault::KillClient(client) => sim.bounce(*client),
            // The delay ends by itself, and the clock keeps its offset.
            Fault::LateAnswers(_) | Fault::LateRequests(_) | Fault::ClockJump { .. } => {}
        }
    }
}

/// The links of `member` to the other members and to `clients`.
fn links_of(
    cluster: &Cluster,
    clients: &[IpAddr],
    member: usize,
) -> impl Iterator<Item = (IpAddr, IpAddr)> {
    let to_clients = clients.iter().map(move |client| (member::address(member), *client));
    cluster.links_across(&[member]).into_iter().chain(to_clients)
}

fn repair(sim: &Sim<'_>, cluster: &Cluster, members: &[usize]) {
    for (a, b) in cluster.links_across(members) {
        sim.repair(a, b);
        sim.repair_oneway(a, b);
        sim.repair_oneway(b, a);
    }
}

fn set_latency(sim: &Sim<'_>, cluster: &Cluster, least: Duration, up_to: Duration) {
    let all: Vec<IpAddr> = (0..=cluster.members()).map(member::address).collect();
    for a in &all {
        for b in all.iter().filter(|b| *b > a) {
            sim.set_link_latency(*a, *b, least);
            sim.set_link_max_message_latency(*a, *b, up_to);
        }
    }
}
