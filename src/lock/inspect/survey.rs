//! Counts the locks under a prefix, and finds those whose waiters have waited longest.
//!
//! No index is kept for this, so taking a lock costs nothing extra. A survey visits every queue under the prefix, in
//! short steps between which entries are applied. It sees each lock that exists for the whole time exactly once.

use std::collections::BinaryHeap;
use std::ops::Bound;

use bytes::Bytes;

use holdfast_node::Node;
use holdfast_state_machine::{MAX_EXAMINED_WAITERS, Machine, QueueKey, QueueSize};

const QUEUES_PER_STEP: usize = 512;
/// A search looks up each queue entry, and the web UI repeats it. These limits are stated in the proto.
const MAX_SEARCHED_ENTRIES: usize = 100_000;
const MAX_SEARCHED_PER_LOCK: usize = 1_000;
const MAX_SEARCHED_NAME_BYTES: usize = 4 << 10;

/// The position of a lock in a survey's order: a rank, then the name. The rank is the token of the first waiter, which
/// orders waiters by their arrival. Locks without a waiter, and all in the order of names, have [`i64::MAX`].
pub type SurveyPosition = (i64, Bytes);

#[derive(Default)]
pub struct SurveyQuery {
    pub prefix: Bytes,
    pub by_wait: bool,
    /// Standbys do not count as first waiters, and only the locks with a first waiter count.
    pub only_blocked: bool,
    /// The page begins after this position.
    pub after: Option<SurveyPosition>,
    pub max_locks: usize,
    /// Unless it is empty, only the locks with this text in their name or a client's count.
    pub search: Bytes,
    /// Only the locks after the one with this name count.
    pub search_after: Option<Bytes>,
}

/// A text to find in the names of locks and of their clients.
struct Search {
    lowercase: String,
}

impl Search {
    /// `None` for an empty `text`.
    fn new(text: &[u8]) -> Option<Search> {
        (!text.is_empty()).then(|| Search { lowercase: lowercase(text) })
    }

    fn is_in(&self, text: &[u8]) -> bool {
        lowercase(&text[..text.len().min(MAX_SEARCHED_NAME_BYTES)]).contains(&self.lowercase)
    }

    /// The first matching entry of the queue `name`, and the number of entries before it.
    fn entry_in(&self, machine: &Machine, name: &[u8]) -> Option<(QueueKey, usize)> {
        let (entries, _) = machine.queue(name, MAX_SEARCHED_PER_LOCK);
        entries.into_iter().zip(0..).find(|(entry, _)| {
            entry.info.as_ref().is_some_and(|info| {
                self.is_in(info.owner.as_bytes())
                    || self.is_in(info.annotation.label.as_bytes())
                    || info.registration.as_ref().is_some_and(|it| self.is_in(it.user.as_bytes()))
                    // Any number would otherwise match some ports.
                    || info.client.starts_with(&self.lowercase)
            })
        })
    }
}

fn lowercase(text: &[u8]) -> String {
    String::from_utf8_lossy(text).to_lowercase()
}

#[derive(Debug, Default, PartialEq, Eq)]
pub struct Survey {
    /// In order.
    pub page: Vec<SurveyPosition>,
    pub has_more: bool,
    pub locks: usize,
    pub contended: usize,
    /// The places that have their turn.
    pub holders: usize,
    pub waiters: usize,
    /// The last lock that a search has examined, if it has reached its limit.
    pub searched_until: Option<Bytes>,
}

/// Surveys the locks in this member's state whose names `is_visible` accepts.
pub async fn survey(node: &Node, query: SurveyQuery, is_visible: impl Fn(&[u8]) -> bool) -> Survey {
    let mut scan = Scan::new(query);
    while scan.step(&node.replica.machine(), &is_visible) {
        tokio::task::yield_now().await;
    }
    scan.finish()
}

/// The first entry of the queue `name` that matches `search`, and the number of entries before it.
pub fn first_match(node: &Node, name: &[u8], search: &[u8]) -> Option<(QueueKey, usize)> {
    Search::new(search)?.entry_in(&node.replica.machine(), name)
}

/// The first waiter of the queue `name`, and the number of places before it.
pub fn first_waiter(node: &Node, name: &[u8], only_blocked: bool) -> Option<(QueueKey, usize)> {
    let machine = node.replica.machine();
    let (_, size) = machine.queue_sizes(Bound::Included(name)).next()?;
    let (token, ahead) = find_waiter(&machine, name, size?, only_blocked)?;
    Some((machine.place_at(name, token)?, ahead))
}

fn find_waiter(
    machine: &Machine,
    name: &[u8],
    size: QueueSize,
    only_blocked: bool,
) -> Option<(i64, usize)> {
    match only_blocked {
        true => machine.first_blocked(name, size),
        false => Some((size.first_waiter?, size.turns)),
    }
}

struct Scan {
    query: SurveyQuery,
    search: Option<Search>,
    /// The last queue that was visited.
    last: Option<Bytes>,
    /// The first positions so far: at most one more than the page has.
    best: BinaryHeap<SurveyPosition>,
    survey: Survey,
    /// How many more queue entries a search may examine.
    entries_left: usize,
}

impl Scan {
    fn new(query: SurveyQuery) -> Scan {
        let last = query.search_after.clone().filter(|name| *name >= query.prefix);
        let search = Search::new(&query.search);
        let (best, survey) = Default::default();
        Scan { query, search, last, best, survey, entries_left: MAX_SEARCHED_ENTRIES }
    }

    /// Visits some more queues. Returns whether others may follow.
    fn step(&mut self, machine: &Machine, is_visible: &impl Fn(&[u8]) -> bool) -> bool {
        let Scan { query, search, last, best, survey, entries_left } = self;
        let start = last.as_deref().map_or(Bound::Included(&query.prefix[..]), Bound::Excluded);
        let (mut visited, mut searched) = (None, 0);
        for (name, size) in machine.queue_sizes(start).take(QUEUES_PER_STEP) {
            if !name.starts_with(&query.prefix) {
                return false;
            }
            if searched >= QUEUES_PER_STEP || survey.searched_until.is_some() {
                break;
            }
            visited = Some(name);
            let Some(size) = size.filter(|_| is_visible(name)) else { continue };
            let first_waiter = find_waiter(machine, name, size, query.only_blocked);
            if query.only_blocked {
                let end = first_waiter.map_or(size.length, |(_, ahead)| ahead);
                searched += (end - size.turns).min(MAX_EXAMINED_WAITERS);
                if first_waiter.is_none() {
                    continue;
                }
            }
            if let Some(search) = search {
                let entries = size.length.min(MAX_SEARCHED_PER_LOCK);
                searched += entries;
                *entries_left = entries_left.saturating_sub(entries);
                if *entries_left == 0 {
                    survey.searched_until = Some(Bytes::copy_from_slice(name));
                }
                if !search.is_in(name) && search.entry_in(machine, name).is_none() {
                    continue;
                }
            }
            survey.locks += 1;
            survey.contended += usize::from(size.first_waiter.is_some());
            survey.holders += size.turns;
            survey.waiters += size.length - size.turns;
            let rank = first_waiter.filter(|_| query.by_wait).map_or(i64::MAX, |(token, _)| token);
            // Names ascend, so with an equal rank this lock is behind those that were found before.
            let is_full = best.len() > query.max_locks;
            if is_full && best.peek().is_some_and(|(worst, _)| *worst <= rank)
                || query.after.as_ref().is_some_and(|after| (rank, name) <= (after.0, &after.1[..]))
            {
                continue;
            }
            if is_full {
                best.pop();
            }
            best.push((rank, Bytes::copy_from_slice(name)));
        }
        *last = visited.map(Bytes::copy_from_slice);
        last.is_some()
    }

    fn finish(self) -> Survey {
        let mut page = self.best.into_sorted_vec();
        let has_more = page.len() > self.query.max_locks;
        page.truncate(self.query.max_locks);
        Survey { page, has_more, ..self.survey }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use holdfast_base::random::Random;
    use holdfast_state_machine::testing::{Member, grant, put_on};
    use holdfast_state_machine::{ClusterVersion, Command};

    #[test]
    fn a_search_ends_at_its_limit_and_the_next_one_continues_there() {
        let mut member = Member::new();
        member.ok(Command::RaiseVersion(ClusterVersion::SUPPORTED));
        member.ok(grant(1, 60));
        for number in 0..1_500 {
            member.ok(Command::put(put_on(&format!("Job-{number:04}/1"), "", 1)));
        }
        let (mut after, mut counts) = (Some(Bytes::new()), Vec::new());
        while after.is_some() {
            let (prefix, search) = ("Job".into(), "OB-".into());
            let query = SurveyQuery { prefix, search, search_after: after, ..Default::default() };
            let mut scan = Scan { entries_left: 600, ..Scan::new(query) };
            while scan.step(&member.machine, &|_| true) {}
            let survey = scan.finish();
            counts.push(survey.locks);
            after = survey.searched_until;
        }
        assert_eq!(counts, [600, 600, 300]);
    }

    #[test]
    fn the_pages_of_a_survey_have_each_visible_lock_once_and_in_order() {
        let (mut random, mut member) = (Random::new(1), Member::new());
        member.ok(Command::RaiseVersion(ClusterVersion::SUPPORTED));
        for lease in 1..=3 {
            member.ok(grant(lease, 60));
        }
        for _ in 0..4_000 {
            let (prefix, lease) = (random.pick(&["a", "b", "b", "c"]), 1 + random.below(3) as i64);
            let key = format!("{prefix}{}/{lease}", random.below(1_500));
            member.ok(Command::put(put_on(&key, "", lease)));
        }
        let machine = &member.machine;
        let is_visible = |name: &[u8]| !name.ends_with(b"7");
        let (mut names, _) = machine.queue_names(b"b", None, usize::MAX, usize::MAX);
        names.retain(|name| is_visible(name));
        assert!(names.len() > QUEUES_PER_STEP);
        let waiters: usize = names.iter().map(|name| machine.queue(name, 0).1 - 1).sum();
        let first_waiter =
            |name: &Bytes| machine.queue(name, 2).0.get(1).map(|it| it.record.create_revision());
        let contended = names.iter().filter_map(first_waiter).count();
        for by_wait in [true, false] {
            let rank = |name| first_waiter(name).filter(|_| by_wait).unwrap_or(i64::MAX);
            let mut expected: Vec<_> = names.iter().map(|it| (rank(it), it.clone())).collect();
            expected.sort();
            let mut found = Vec::new();
            loop {
                let (prefix, after) = ("b".into(), found.last().cloned());
                let mut scan = Scan::new(SurveyQuery {
                    prefix,
                    by_wait,
                    after,
                    max_locks: 150,
                    ..Default::default()
                });
                while scan.step(machine, &is_visible) {}
                let survey = scan.finish();
                let totals = (survey.locks, survey.contended, survey.holders, survey.waiters);
                assert_eq!(totals, (names.len(), contended, names.len(), waiters));
                found.extend(survey.page);
                if !survey.has_more {
                    break;
                }
            }
            assert_eq!(found, expected);
        }
    }
}
