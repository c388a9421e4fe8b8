//! Statistics of locks and elections.
//!
//! The ledger counts holders and waiters by their ages, so that a query takes the same time for any number of locks.
//! It follows the changes of places, and is rebuilt from the machine when the state is replaced. In cluster version 0
//! it misses the places of recipes, about which nothing is stored.
//!
//! All members have the same holders and waiters. An event is counted and logged only by the process that proposed
//! its entry: once in the cluster, and not again when a start replays the log.

use std::collections::{BTreeMap, BTreeSet, btree_map};
use std::sync::Mutex;
use std::time::Duration;

use bytes::Bytes;

use super::losses::{AppliedEntry, LOSS_NAMES};
use crate::Node;
use holdfast_base::metrics::{Buckets, Counter, Histogram};
use holdfast_base::sync::locked;
use holdfast_base::types::Timestamp;
use holdfast_state_machine::{
    Command, CommandEntry, Machine, Origin, Outcome, PlaceChange, PlaceRole, Rejection,
    RequestKind, queue_name,
};

/// An upper bound on the calls of one process, which numbers them from a random start.
const MAX_CALLS_OF_PROCESS: u64 = 1 << 48;

/// The holders and waiters of some locks, at one moment.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct LockCounts {
    pub held: u64,
    pub waiters: u64,
    /// In cluster time. Zero without a holder.
    pub oldest_hold: Duration,
    /// In cluster time. Zero without a waiter.
    pub oldest_wait: Duration,
}

/// What has happened to the locks whose names begin with `prefix`, and with no longer one that is listed.
pub struct LockMeters {
    pub prefix: String,
    pub waits: Histogram,
    pub holds: Histogram,
    losses: [Counter; LOSS_NAMES.len()],
}

impl LockMeters {
    /// The number of losses for each cause.
    pub fn losses(&self) -> impl Iterator<Item = (&'static str, u64)> {
        LOSS_NAMES.into_iter().zip(self.losses.iter().map(Counter::get))
    }
}

pub(crate) struct LockLedger {
    /// The first call of this process.
    first_call: Origin,
    /// By descending length of the prefix. The last one is empty.
    meters: Vec<LockMeters>,
    refused_fences: Counter,
    /// For each of the `meters`.
    ages: Mutex<Vec<Ages>>,
}

#[derive(Clone, Default)]
struct Ages {
    holders: Times,
    waiters: Times,
    /// The keys of the standbys, and the times of all other waiters.
    standbys: BTreeSet<Bytes>,
    blocked: Times,
}

/// A multiset of times.
#[derive(Clone, Default)]
struct Times {
    counts: BTreeMap<Timestamp, u64>,
    total: u64,
}

impl Times {
    fn add(&mut self, at: Timestamp) {
        *self.counts.entry(at).or_default() += 1;
        self.total += 1;
    }

    fn remove(&mut self, at: Timestamp) {
        let btree_map::Entry::Occupied(mut count) = self.counts.entry(at) else { return };
        self.total -= 1;
        *count.get_mut() -= 1;
        if *count.get() == 0 {
            count.remove();
        }
    }

    fn oldest(&self, now: Timestamp) -> Duration {
        self.counts.first_key_value().map_or(Duration::ZERO, |(at, _)| now.since(*at))
    }
}

impl Ages {
    fn add(&mut self, machine: &Machine, key: &Bytes, (role, since): (PlaceRole, Timestamp)) {
        self.of(role).add(since);
        match role {
            PlaceRole::Waits if machine.kind_of(key) != RequestKind::Lock => {
                _ = self.standbys.insert(key.clone())
            }
            PlaceRole::Waits => self.blocked.add(since),
            PlaceRole::Holds => {}
        }
    }

    fn remove(&mut self, key: &Bytes, (role, since): (PlaceRole, Timestamp)) {
        self.of(role).remove(since);
        if role == PlaceRole::Waits && !self.standbys.remove(key) {
            self.blocked.remove(since);
        }
    }

    fn of(&mut self, role: PlaceRole) -> &mut Times {
        match role {
            PlaceRole::Holds => &mut self.holders,
            PlaceRole::Waits => &mut self.waiters,
        }
    }
}

impl LockLedger {
    /// `prefixes`: the beginnings of names whose locks are counted separately.
    pub fn new(first_call: Origin, prefixes: &[String], machine: &Machine) -> LockLedger {
        let mut prefixes = [prefixes, &[String::new()]].concat();
        prefixes.sort_by(|a, b| (b.len(), a).cmp(&(a.len(), b)));
        prefixes.dedup();
        let meters = prefixes.into_iter().map(|prefix| LockMeters {
            prefix,
            waits: Histogram::new(Buckets::LOCK),
            holds: Histogram::new(Buckets::LOCK),
            losses: Default::default(),
        });
        let (refused_fences, ages) = Default::default();
        let ledger = LockLedger { first_call, meters: meters.collect(), refused_fences, ages };
        ledger.rebuild(machine);
        ledger
    }

    /// Reads all holders and waiters from `machine`.
    pub fn rebuild(&self, machine: &Machine) {
        let mut ages = vec![Ages::default(); self.meters.len()];
        for (key, place) in machine.packed_places() {
            if let Some(role) = place.role() {
                ages[self.group(key)].add(machine, key, role);
            }
        }
        *locked(&self.ages) = ages;
    }

    /// The index of the prefix of a place.
    fn group(&self, key: &[u8]) -> usize {
        self.group_of_lock(queue_name(key).unwrap_or_default())
    }

    fn group_of_lock(&self, name: &[u8]) -> usize {
        let found = self.meters.iter().position(|it| name.starts_with(it.prefix.as_bytes()));
        found.expect("the last prefix is empty")
    }

    /// Follows an entry that `machine` has just applied.
    pub fn on_entry(&self, machine: &Machine, entry: &CommandEntry, outcome: &Outcome) {
        let is_own = entry.origin.member == self.first_call.member
            && entry.origin.call.wrapping_sub(self.first_call.call) < MAX_CALLS_OF_PROCESS;
        if is_own && let Err(Rejection::StaleFence { token }) = outcome.reply {
            self.refused_fences.increment();
            AppliedEntry::new(machine, entry, outcome).log_stale_write(token);
        }
        // A new cluster version registers places that exist already.
        let counts_events = is_own && !matches!(entry.command, Command::RaiseVersion(_));
        for change in machine.place_changes() {
            self.follow(change, machine, counts_events);
        }
        if counts_events {
            self.account_for(&AppliedEntry::new(machine, entry, outcome));
        }
    }

    /// Counts and logs what an entry of this process has taken from holders and jobs.
    fn account_for(&self, applied: &AppliedEntry<'_>) {
        let ended = applied.ended_holds();
        for hold in &ended {
            if let Some(loss) = hold.loss {
                self.meters[self.group_of_lock(hold.name)].losses[loss as usize].increment();
            }
        }
        applied.log_holds(&ended);
        applied.log_deleted_records();
    }

    /// Counts one change.
    fn follow(&self, change: &PlaceChange, machine: &Machine, counts_events: bool) {
        let now = machine.now();
        let [before, after] = [&change.0, &change.1].map(|row| row.as_ref()?.1.role());
        let Some(row) = change.0.as_ref().or(change.1.as_ref()).filter(|_| before != after) else {
            return;
        };
        let group = self.group(&row.0);
        let (ages, meters) = (&mut locked(&self.ages)[group], &self.meters[group]);
        before.inspect(|role| ages.remove(&row.0, *role));
        after.inspect(|role| ages.add(machine, &row.0, *role));
        match (before, after) {
            _ if !counts_events => {}
            (Some((PlaceRole::Holds, since)), None) => {
                meters.holds.observe(now.since(since));
            }
            (Some((PlaceRole::Waits, since)), Some((PlaceRole::Holds, _))) => {
                meters.waits.observe(now.since(since));
            }
            // A key that is attached to its lease again has an earlier grant.
            (None, Some((PlaceRole::Holds, _))) if change.0.is_none() => {
                meters.waits.observe(Duration::ZERO);
            }
            _ => {}
        }
    }

    /// The counts for each prefix, in the order of `meters`.
    fn counts(&self, now: Timestamp) -> Vec<LockCounts> {
        let counts = |ages: &Ages| LockCounts {
            held: ages.holders.total,
            waiters: ages.waiters.total,
            oldest_hold: ages.holders.oldest(now),
            oldest_wait: ages.waiters.oldest(now),
        };
        locked(&self.ages).iter().map(counts).collect()
    }
}

impl Node {
    /// The holders and waiters of all locks and elections, as of the newest entry applied here.
    pub fn lock_counts(&self) -> LockCounts {
        let all = self.locks.counts(self.cluster_time()).into_iter();
        all.fold(LockCounts::default(), |sum, counts| LockCounts {
            held: sum.held + counts.held,
            waiters: sum.waiters + counts.waiters,
            oldest_hold: sum.oldest_hold.max(counts.oldest_hold),
            oldest_wait: sum.oldest_wait.max(counts.oldest_wait),
        })
    }

    /// The statistics for each listed prefix, and for all other locks under the empty one.
    pub fn locks_by_prefix(&self) -> Vec<(&LockMeters, LockCounts)> {
        let ledger = &self.locks;
        ledger.meters.iter().zip(ledger.counts(self.cluster_time())).collect()
    }

    /// For each prefix, the longest wait of a client that is no standby.
    pub fn longest_blocked(&self) -> Vec<Duration> {
        let now = self.cluster_time();
        locked(&self.locks.ages).iter().map(|ages| ages.blocked.oldest(now)).collect()
    }

    /// The writes through this member that were refused because of a stale fencing token.
    pub fn refused_fences(&self) -> u64 {
        self.locks.refused_fences.get()
    }
}

#[cfg(test)]
mod tests {
    use std::ops::Bound;

    use super::*;
    use holdfast_base::random::Random;
    use holdfast_base::types::{LeaseId, MemberId};
    use holdfast_state_machine::testing::{
        Member, delete, grant, one, put, put_on, random_command, sessions,
    };
    use holdfast_state_machine::{ClusterVersion, Join};

    const FIRST_CALL: Origin = Origin { member: MemberId(1), call: u64::MAX - 1 };

    struct Followed {
        member: Member,
        ledger: LockLedger,
    }

    impl Followed {
        fn new() -> Followed {
            let member = Member::new();
            let ledger = LockLedger::new(FIRST_CALL, &["a".to_owned()], &member.machine);
            Followed { member, ledger }
        }

        fn apply_from(&mut self, origin: Origin, command: Command) {
            let at = self.member.machine.now().plus(Duration::from_millis(100));
            let entry = CommandEntry { at, origin, command, principal: None };
            let outcome = self.member.apply_entry(&entry);
            self.ledger.on_entry(&self.member.machine, &entry, &outcome);
        }

        fn apply(&mut self, command: Command) {
            self.apply_from(Origin { call: 5, ..FIRST_CALL }, command);
        }

        fn hold(&mut self, name: &'static str, owner: &str) {
            let (name, lease) = (name.into(), LeaseId(7));
            let enqueue = Join::new(name, lease);
            let (owner, client) = (owner.to_owned(), String::new());
            self.apply(Command::Join(Join { owner: Some(owner), client: Some(client), ..enqueue }));
        }

        fn losses(&self) -> Vec<(&'static str, u64)> {
            let all = self.ledger.meters.iter().flat_map(LockMeters::losses);
            all.filter(|(_, count)| *count > 0).collect()
        }
    }

    /// The holders and waiters by the rules of the queues, without the recipes of cluster version 0.
    fn counted_in_queues(machine: &Machine) -> (u64, u64) {
        let names = machine.queue_sizes(Bound::Unbounded).map(|(name, _)| name);
        let places = names.flat_map(|name| machine.queue(name, usize::MAX).0);
        let (held, waiting): (Vec<_>, Vec<_>) = places
            .filter(|place| place.attached && place.info.is_some())
            .partition(|place| place.holds);
        (held.len() as u64, waiting.len() as u64)
    }

    #[test]
    fn after_any_entries_the_ledger_has_the_places_of_the_queues_as_after_a_restart() {
        let mut most = (0, 0);
        for seed in 0..20 {
            let (mut random, mut followed) = (Random::new(seed), Followed::new());
            for step in 0..600 {
                followed.apply(match step {
                    200 => Command::RaiseVersion(ClusterVersion::SUPPORTED),
                    201.. if random.one_in(2) => {
                        sessions::random_command(&mut random, &followed.member.machine, step)
                    }
                    _ => random_command(&mut random),
                });
                if step % 10 == 0 {
                    followed.member.restart();
                }
                let machine = &followed.member.machine;
                let read = LockLedger::new(FIRST_CALL, &["a".to_owned()], machine);
                let [kept, read] = [&followed.ledger, &read].map(|it| it.counts(machine.now()));
                assert_eq!(kept, read, "{seed} {step}");
                let sums = (kept[0].held + kept[1].held, kept[0].waiters + kept[1].waiters);
                assert_eq!(sums, counted_in_queues(machine), "{seed} {step}");
                most = (most.0.max(sums.0), most.1.max(sums.1));
            }
        }
        assert!(most.0 > 0 && most.1 > 0, "the entries make holders and waiters");
    }

    #[test]
    fn a_write_to_the_key_of_a_holder_is_a_loss_unless_recipes_release_that_way() {
        let mut followed = Followed::new();
        followed.apply(Command::RaiseVersion(ClusterVersion::SUPPORTED));
        followed.apply(grant(7, 60));
        followed.apply(Command::put(put_on("recipe/7", "", 7)));
        followed.apply(Command::delete(delete(one("recipe/7"))));
        assert_eq!(followed.losses(), []);
        for name in ["x", "y", "z"] {
            followed.hold(name, "alice");
        }
        followed.apply(Command::delete(delete(one("x/7"))));
        followed.apply(Command::put(put("y/7", "")));
        followed.apply(Command::revoke(LeaseId(7)));
        assert_eq!(followed.losses(), [("deleted", 1), ("detached", 1)]);
    }

    #[test]
    fn losses_by_entries_of_other_members_and_earlier_processes_are_not_counted() {
        let mut followed = Followed::new();
        followed.apply(grant(7, 60));
        let others =
            [Origin { member: MemberId(2), ..FIRST_CALL }, Origin { call: 1 << 60, ..FIRST_CALL }];
        for origin in others {
            followed.hold("x", "alice");
            followed.apply_from(origin, Command::delete(delete(one("x/7"))));
        }
        assert_eq!(followed.losses(), []);
    }
}
