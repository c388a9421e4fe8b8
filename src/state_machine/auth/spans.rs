//! The keys that a role grants, and whether several roles together grant a range.
//!
//! Spans of different roles may complete each other, so a check follows them from one to the next:
//!
//! ```text
//! role a   [-------)       [-----)
//! role b         [---------)
//! wanted      [----------------)      covered
//! ```
//!
//! Each of those steps searches all roles. Once that has cost as much as merging the roles, a [`Union`] merges them. So the
//! checks of one command never take much longer than sorting the permissions of its user.

use std::cell::{Cell, OnceCell};
use std::collections::BTreeSet;

use bytes::Bytes;

use holdfast_base::mutant;
use holdfast_base::types::KeyRange;

/// Merging one span takes about as long as this many searches of a role.
const SEARCHES_PER_MERGE: usize = 4;

/// A set of keys, as sorted spans that neither overlap nor touch.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(super) struct Spans(Box<[(Bytes, End)]>);

/// The end of a span. A later end is greater.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
enum End {
    Before(Bytes),
    Unbounded,
}

impl End {
    fn from_range(range: &KeyRange) -> End {
        match range {
            KeyRange::Span { start, end } if start < end => End::Before(end.clone()),
            // As in etcd, an empty range counts as its start key.
            KeyRange::One(start) | KeyRange::Span { start, .. } => {
                End::Before([start, &b"\0"[..]].concat().into())
            }
            KeyRange::From(_) => End::Unbounded,
        }
    }

    /// Whether there is no gap between this end and a span that starts at `start`.
    fn reaches(&self, start: &Bytes) -> bool {
        match self {
            End::Before(end) => start <= end,
            End::Unbounded => true,
        }
    }

    /// Whether no key of `range` comes after this end.
    fn is_after(&self, range: &KeyRange) -> bool {
        match (range, self) {
            (_, End::Unbounded) => true,
            (KeyRange::From(_), End::Before(_)) => false,
            (KeyRange::Span { start, end: wanted }, End::Before(end)) if start < wanted => {
                wanted <= end
            }
            (KeyRange::One(key) | KeyRange::Span { start: key, .. }, End::Before(end)) => key < end,
        }
    }
}

impl Spans {
    pub fn from_ranges<'r>(ranges: impl Iterator<Item = &'r KeyRange>) -> Spans {
        Spans::merging(ranges.map(|it| (it.start().clone(), End::from_range(it))).collect())
    }

    fn merging(mut spans: Vec<(Bytes, End)>) -> Spans {
        spans.sort_by(|(a, _), (b, _)| a.cmp(b));
        let mut merged: Vec<(Bytes, End)> = Vec::new();
        for (start, end) in spans {
            match merged.last_mut() {
                Some((_, last)) if last.reaches(&start) => {
                    if *last < end {
                        *last = end;
                    }
                }
                _ => merged.push((start, end)),
            }
        }
        Spans(merged.into())
    }

    pub fn len(&self) -> usize {
        self.0.len()
    }

    /// The end of the last span that starts at or before `key`.
    fn end_from(&self, key: &[u8]) -> Option<&End> {
        // Keys are not empty, so a range from the empty key starts with the first possible key, like
        // permissions do.
        let from = key.max(b"\0");
        let after = self.0.partition_point(|(start, _)| &start[..] <= from);
        after.checked_sub(1).map(|at| &self.0[at].1)
    }
}

/// The keys that several roles grant together.
pub(super) struct Union<'s> {
    roles: Vec<&'s Spans>,
    /// How many more searches of a role cost less than a merge.
    searches_left: Cell<usize>,
    merged: OnceCell<Spans>,
}

impl<'s> Union<'s> {
    pub fn new(roles: impl Iterator<Item = &'s Spans>) -> Union<'s> {
        let roles = Vec::from_iter(roles.filter(|spans| spans.len() > 0));
        let spans: usize = roles.iter().map(|spans| spans.len()).sum();
        Union {
            roles,
            searches_left: Cell::new(SEARCHES_PER_MERGE * spans),
            merged: OnceCell::new(),
        }
    }

    fn merged(&self) -> &Spans {
        let spans = || self.roles.iter().flat_map(|spans| &spans.0).cloned().collect();
        self.merged.get_or_init(|| Spans::merging(spans()))
    }

    /// The latest end of a span that starts at or before `key`.
    fn end_from(&self, key: &[u8]) -> Option<&End> {
        let left = self.searches_left.get().saturating_sub(self.roles.len());
        self.searches_left.set(left);
        if left == 0 && self.roles.len() > 1 {
            return self.merged().end_from(key);
        }
        self.roles.iter().filter_map(|spans| spans.end_from(key)).max()
    }

    /// Whether it has every key of `range`.
    pub fn covers(&self, range: &KeyRange) -> bool {
        let mut from = range.start();
        loop {
            match self.end_from(from) {
                Some(end) if end.is_after(range) => return true,
                Some(End::Before(end)) if end > from => from = end,
                _ => return false,
            }
        }
    }

    /// The same for `keys`. Looks at one key in each span, so a lease with many keys costs no more than the user has
    /// permissions.
    pub fn covers_all(&self, keys: &BTreeSet<Bytes>) -> bool {
        let mut next = keys.first();
        while let Some(key) = next {
            match self.end_from(key) {
                Some(End::Unbounded) => break,
                Some(End::Before(end)) if key < end => next = keys.range::<Bytes, _>(end..).next(),
                _ => return false,
            }
            if mutant::is("only-first-key-checked") {
                break;
            }
        }
        true
    }

    /// Its keys, as ascending spans with their first key and the key after them, if they end.
    pub fn spans(&self) -> Vec<(Bytes, Option<Bytes>)> {
        let span = |(start, end): &(Bytes, End)| match end {
            End::Before(end) => (start.clone(), Some(end.clone())),
            End::Unbounded => (start.clone(), None),
        };
        self.merged().0.iter().map(span).collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const KEYS: [&str; 9] = ["\0", "a", "a\0", "b", "bb", "c", "d", "e", "f"];
    const RANGES: [(&str, &str); 6] =
        [("\0", "a"), ("a", ""), ("b", "c"), ("c", "d"), ("bb", "e"), ("e", "\0")];

    /// The items whose bits are set in `mask`.
    fn subset<T>(items: &[T], mask: usize) -> impl Iterator<Item = &T> {
        items.iter().enumerate().filter(move |(bit, _)| mask >> bit & 1 == 1).map(|(_, item)| item)
    }

    fn role(granted: usize) -> Spans {
        let ranges = RANGES.map(|(start, end)| KeyRange::from_wire(start.into(), end.into()));
        Spans::from_ranges(subset(&ranges, granted))
    }

    #[test]
    fn skipping_keys_gives_the_same_answer_as_checking_each() {
        let keys = KEYS.map(Bytes::from);
        for granted in 0..1 << RANGES.len() {
            let roles = [role(granted & 0b010101), role(granted & 0b101010)];
            for attached in 0..1 << keys.len() {
                let keys = BTreeSet::from_iter(subset(&keys, attached).cloned());
                let each = keys
                    .iter()
                    .all(|key| Union::new(roles.iter()).covers(&KeyRange::One(key.clone())));
                assert_eq!(
                    Union::new(roles.iter()).covers_all(&keys),
                    each,
                    "{keys:?} in {roles:?}"
                );
            }
        }
    }

    #[test]
    fn two_roles_grant_what_one_role_with_all_their_permissions_does() {
        let bounds = || KEYS.into_iter().chain([""]).map(Bytes::from);
        let wanted = bounds()
            .flat_map(|start| bounds().map(move |end| KeyRange::from_wire(start.clone(), end)));
        let wanted = Vec::from_iter(wanted);
        for granted in 0..1 << RANGES.len() {
            let whole = role(granted);
            for first in (0..=granted).filter(|first| first & granted == *first) {
                let roles = [role(first), role(granted & !first)];
                // Its later checks use the merged spans.
                let reused = Union::new(roles.iter());
                assert_eq!(reused.spans(), Union::new([&whole].into_iter()).spans());
                for range in &wanted {
                    let by_one = whole.end_from(range.start()).is_some_and(|it| it.is_after(range));
                    let covered = [Union::new(roles.iter()).covers(range), reused.covers(range)];
                    assert_eq!(covered, [by_one; 2], "{range:?} in {roles:?}");
                }
            }
        }
    }
}
