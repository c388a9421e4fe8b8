//! Statistics of locks and elections, and the log lines about holders that lose their locks.
//!
//! The ledger mirrors which keys hold and wait, so that a query takes the same time for any number of locks, and so
//! that a holder is still known when its key was deleted. It follows the effects of entries, and is rebuilt from the
//! machine when the state is replaced.
//!
//! All members have the same holders and waiters. An event is counted and logged only by the process that proposed
//! its entry: once in the cluster, and not again when a start replays the log.

use std::collections::{BTreeMap, btree_map};
use std::sync::Mutex;
use std::time::Duration;

use bytes::Bytes;

use crate::machine::{
    Command, CommandEntry, Effect, Machine, Origin, Outcome, PlaceRole, PlaceRow, Rejection,
    Release, ReleaseFrom, Reply, Table, names_lease, names_request, queue_name,
};
use crate::metrics::{Counter, Histogram, LOCK_BOUNDS_US};
use crate::node::{Node, locked};
use crate::types::Timestamp;
use crate::types::text::escaped;

/// An upper bound on the calls of one process, which numbers them from a random start.
const MAX_CALLS_OF_PROCESS: u64 = 1 << 48;
/// The losses of one entry that get a line of their own. One more line counts the others.
const MAX_LINES_PER_ENTRY: usize = 100;

/// Why a holder lost a lock that it had not released.
///
/// Many clients release by revoking their lease, and recipes by deleting their key. Neither is a loss.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Loss {
    Expired,
    Forced,
    ReleasedByOther,
    /// The key of a client of our own API was deleted as an ordinary key.
    Deleted,
    /// The key was put again without its lease.
    Detached,
}

/// The names of the variants of [`Loss`], in their order.
const LOSS_NAMES: [&str; 5] = ["expired", "forced", "released_by_other", "deleted", "detached"];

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

pub(in crate::node) struct LockLedger {
    /// The first call of this process.
    first_call: Origin,
    /// By descending length of the prefix. The last one is empty.
    meters: Vec<LockMeters>,
    refused_fences: Counter,
    places: Mutex<Places>,
}

struct Places {
    by_key: Table<Bytes, Place>,
    /// For each of the ledger's prefixes.
    ages: Vec<Ages>,
}

/// A key that holds or waits.
#[derive(Clone)]
struct Place {
    role: PlaceRole,
    /// When it got that role.
    since: Timestamp,
    /// The index of its prefix.
    group: usize,
    fence: i64,
    /// Only for holders.
    row: Option<PlaceRow>,
}

#[derive(Clone, Default)]
struct Ages {
    holders: Times,
    waiters: Times,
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

impl Places {
    fn times(&mut self, place: &Place) -> &mut Times {
        let ages = &mut self.ages[place.group];
        match place.role {
            PlaceRole::Holds => &mut ages.holders,
            PlaceRole::Waits => &mut ages.waiters,
        }
    }

    fn insert(&mut self, key: Bytes, place: Place) {
        self.times(&place).add(place.since);
        self.by_key.insert(key, place);
    }

    fn remove(&mut self, key: &[u8]) -> Option<Place> {
        let (_, place) = self.by_key.remove(key)?;
        self.times(&place).remove(place.since);
        Some(place)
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
            waits: Histogram::new(LOCK_BOUNDS_US),
            holds: Histogram::new(LOCK_BOUNDS_US),
            losses: Default::default(),
        });
        let places = Mutex::new(Places { by_key: Table::default(), ages: Vec::new() });
        let refused_fences = Counter::default();
        let ledger = LockLedger { first_call, meters: meters.collect(), refused_fences, places };
        ledger.rebuild(machine);
        ledger
    }

    /// Reads all holders and waiters from `machine`.
    pub fn rebuild(&self, machine: &Machine) {
        let ages = vec![Ages::default(); self.meters.len()];
        let mut places = Places { by_key: Table::default(), ages };
        for key in machine.place_keys() {
            if let Some(place) = self.read(machine, key) {
                places.insert(key.clone(), place);
            }
        }
        *locked(&self.places) = places;
    }

    /// Follows an entry that `machine` has just applied.
    pub fn on_entry(&self, machine: &Machine, entry: &CommandEntry, outcome: &Outcome) {
        let is_own = entry.origin.member == self.first_call.member
            && entry.origin.call.wrapping_sub(self.first_call.call) < MAX_CALLS_OF_PROCESS;
        if is_own && matches!(outcome.reply, Err(Rejection::StaleFence { .. })) {
            self.refused_fences.increment();
        }
        if matches!(entry.command, Command::RaiseVersion(_)) {
            // Which keys are places depends on the version.
            return self.rebuild(machine);
        }
        let created = outcome.events.iter().filter(|event| event.prev.is_none());
        let joined = created.map(|event| &event.record);
        let joined = joined.filter(|record| {
            names_lease(record.key(), record.lease()) || names_request(record.key(), record.lease())
        });
        let changed = outcome.effects.iter().filter_map(|effect| match effect {
            Effect::QueueLeft { key, .. }
            | Effect::QueueHead { key, .. }
            | Effect::PlaceChanged { key } => Some(&key[..]),
            Effect::LeaseHeld { .. }
            | Effect::LeaseEnded { .. }
            | Effect::Released { .. }
            | Effect::RequestChanged { .. } => None,
        });
        let (mut losses, mut previous) = (0, None);
        for key in changed.chain(joined.map(|record| record.key())) {
            // Most locks are granted by the entry that joins their queue.
            if previous.replace(key) == Some(key) {
                continue;
            }
            let Some(holder) = self.update(machine, key, is_own).filter(|_| is_own) else {
                continue;
            };
            let meters = &self.meters[holder.group];
            meters.holds.observe(machine.now().since(holder.since));
            let name = queue_name(key).unwrap_or_default();
            let is_queued = || machine.queue_ahead(name, holder.fence).is_some();
            let Some(loss) = loss(entry, outcome, &holder, is_queued) else { continue };
            meters.losses[loss as usize].increment();
            // The call that releases another client's lock logs that itself, with its caller.
            if !matches!(loss, Loss::Forced | Loss::ReleasedByOther) {
                losses += 1;
                if losses <= MAX_LINES_PER_ENTRY {
                    log_loss(machine, name, &holder, loss);
                }
            }
        }
        if losses > MAX_LINES_PER_ENTRY {
            let (holders, at_revision) = (losses - MAX_LINES_PER_ENTRY, outcome.revision);
            tracing::warn!(holders, at_revision, "more holders lost their locks at once");
        }
    }

    /// Copies the state of `key` from `machine`. Returns its previous state if it has ceased to hold its lock.
    fn update(&self, machine: &Machine, key: &[u8], counts_grant: bool) -> Option<Place> {
        let mut places = locked(&self.places);
        let before = places.remove(key);
        let Some(mut place) = self.read(machine, key) else {
            return before.filter(|before| before.role == PlaceRole::Holds);
        };
        match before {
            Some(before) if before.role == place.role => place.since = before.since,
            // A key that is attached to its lease again has an earlier grant.
            _ if counts_grant && place.role == PlaceRole::Holds && place.since == machine.now() => {
                let waited = before.map_or(Duration::ZERO, |it| place.since.since(it.since));
                self.meters[place.group].waits.observe(waited);
            }
            _ => {}
        }
        let shared_key = machine.place_row(key).map(|row| row.0.clone());
        places.insert(shared_key.unwrap_or_else(|| Bytes::copy_from_slice(key)), place);
        None
    }

    fn read(&self, machine: &Machine, key: &[u8]) -> Option<Place> {
        let (role, fence) = machine.place_role(key)?;
        let name = queue_name(key)?;
        let group = self.meters.iter().position(|it| name.starts_with(it.prefix.as_bytes()))?;
        // In cluster version 0, nothing is stored about the keys of recipes.
        let row = machine.place_row(key);
        let since = row.and_then(|row| match role {
            PlaceRole::Holds => row.1.granted_at,
            PlaceRole::Waits => Some(row.1.joined_at),
        });
        let row = row.filter(|_| role == PlaceRole::Holds).cloned();
        Some(Place { role, since: since.unwrap_or(machine.now()), group, fence, row })
    }

    /// The counts for each prefix, in the order of `meters`.
    fn counts(&self, now: Timestamp) -> Vec<LockCounts> {
        let counts = |ages: &Ages| LockCounts {
            held: ages.holders.total,
            waiters: ages.waiters.total,
            oldest_hold: ages.holders.oldest(now),
            oldest_wait: ages.waiters.oldest(now),
        };
        locked(&self.places).ages.iter().map(counts).collect()
    }
}

/// Why `entry` has taken the lock from `holder`. `None` if that was a release.
fn loss(
    entry: &CommandEntry,
    outcome: &Outcome,
    holder: &Place,
    is_queued: impl Fn() -> bool,
) -> Option<Loss> {
    match &entry.command {
        Command::LeaseExpire { .. } => Some(Loss::Expired),
        Command::Release(Release { forced: Some(_), .. })
        | Command::ReleaseFrom(ReleaseFrom { release: Release { forced: Some(_), .. }, .. }) => {
            Some(Loss::Forced)
        }
        _ if outcome.reply == Ok(Reply::ReleasedByOther) => Some(Loss::ReleasedByOther),
        Command::Put(_)
        | Command::DeleteRange(_)
        | Command::Txn(_)
        | Command::Fenced(_)
        | Command::FencedShared { .. }
        | Command::WriteFrom(_) => match is_queued() {
            true => Some(Loss::Detached),
            false => holder.row.as_ref().filter(|row| row.1.uses_own_api()).map(|_| Loss::Deleted),
        },
        _ => None,
    }
}

fn log_loss(machine: &Machine, name: &[u8], holder: &Place, loss: Loss) {
    let (_, length) = machine.queue(name, 0);
    let names = holder.row.as_ref().map(|row| row.1.names.clone()).unwrap_or_default();
    tracing::warn!(
        lock = escaped(name),
        cause = LOSS_NAMES[loss as usize],
        owner = escaped(names.owner.as_bytes()),
        client = names.client,
        // The log hides fields that are called tokens.
        fence = holder.fence,
        held_ms = machine.now().since(holder.since).as_millis() as u64,
        waiters = length.saturating_sub(usize::from(loss == Loss::Detached)),
        "a holder lost its lock"
    );
}

impl Node {
    /// The holders and waiters of all locks and elections, as of the newest entry applied here.
    pub fn lock_counts(&self) -> LockCounts {
        let all = self.health.locks.counts(self.cluster_time()).into_iter();
        all.fold(LockCounts::default(), |sum, counts| LockCounts {
            held: sum.held + counts.held,
            waiters: sum.waiters + counts.waiters,
            oldest_hold: sum.oldest_hold.max(counts.oldest_hold),
            oldest_wait: sum.oldest_wait.max(counts.oldest_wait),
        })
    }

    /// The statistics for each listed prefix, and for all other locks under the empty one.
    pub fn locks_by_prefix(&self) -> Vec<(&LockMeters, LockCounts)> {
        let ledger = &self.health.locks;
        ledger.meters.iter().zip(ledger.counts(self.cluster_time())).collect()
    }

    /// The writes through this member that were refused because of a stale fencing token.
    pub fn refused_fences(&self) -> u64 {
        self.health.locks.refused_fences.get()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::machine::tests::{Member, Random, delete, grant, one, put, put_on, random_command};
    use crate::machine::{ClusterVersion, Enqueue, Join};
    use crate::types::{LeaseId, MemberId};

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
            let enqueue = Enqueue { name, lease, value: Bytes::new(), rewrite: false };
            let (owner, client) = (owner.to_owned(), String::new());
            self.apply(Command::Join(Join {
                enqueue,
                owner,
                client,
                session: false,
                only_if_free: false,
            }));
        }

        fn losses(&self) -> Vec<(&'static str, u64)> {
            let all = self.ledger.meters.iter().flat_map(LockMeters::losses);
            all.filter(|(_, count)| *count > 0).collect()
        }
    }

    #[test]
    fn after_any_entries_the_ledger_equals_one_that_is_read_from_the_machine() {
        let mut most = (0, 0);
        for seed in 0..20 {
            let (mut random, mut followed) = (Random::new(seed), Followed::new());
            for step in 0..600 {
                followed.apply(match step {
                    200 => Command::RaiseVersion(ClusterVersion::SUPPORTED),
                    _ => random_command(&mut random),
                });
                let machine = &followed.member.machine;
                let read = LockLedger::new(FIRST_CALL, &["a".to_owned()], machine);
                let [kept, read] = [&followed.ledger, &read].map(|it| it.counts(machine.now()));
                for (kept, read) in kept.into_iter().zip(read) {
                    assert_eq!(
                        (kept.held, kept.waiters),
                        (read.held, read.waiters),
                        "{seed} {step}"
                    );
                    // Cluster version 0 does not store the times of recipes.
                    assert!(step < 200 || kept == read, "{seed} {step}: {kept:?} {read:?}");
                    most = (most.0.max(kept.held), most.1.max(kept.waiters));
                }
            }
        }
        assert!(most.0 > 0 && most.1 > 0, "the entries make holders and waiters");
    }

    #[test]
    fn a_write_to_the_key_of_a_holder_is_a_loss_unless_recipes_release_that_way() {
        let mut followed = Followed::new();
        followed.apply(Command::RaiseVersion(ClusterVersion::SUPPORTED));
        followed.apply(grant(7, 60));
        followed.apply(Command::Put(put_on("recipe/7", "", 7)));
        followed.apply(Command::DeleteRange(delete(one("recipe/7"))));
        assert_eq!(followed.losses(), []);
        for name in ["x", "y", "z"] {
            followed.hold(name, "alice");
        }
        followed.apply(Command::DeleteRange(delete(one("x/7"))));
        followed.apply(Command::Put(put("y/7", "")));
        followed.apply(Command::LeaseRevoke { id: LeaseId(7) });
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
            followed.apply_from(origin, Command::DeleteRange(delete(one("x/7"))));
        }
        assert_eq!(followed.losses(), []);
    }
}
