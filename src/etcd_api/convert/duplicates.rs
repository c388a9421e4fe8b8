//! Rejects a transaction in which a branch puts a key twice, or puts and deletes it.
//!
//! The rules are those of etcd:
//!
//! - Deleting a key twice is allowed.
//! - Both branches of a nested transaction count towards the enclosing branch. The two never run
//!   together, so they may change the same keys, and so may the two branches of the outermost transaction.
//! - A nested transaction may delete keys that an earlier one in the same branch puts, because they run in
//!   order.
//! - A range without an end is ignored, so a transaction may delete all keys and put one.
//!
//! Transactions can be nested, and a request can contain tens of thousands of operations. So each key is looked
//! up in ordered sets, and smaller sets are merged into larger ones.

use std::collections::{BTreeMap, BTreeSet};
use std::mem;
use std::ops::Bound;

use holdfast_base::types::KeyRange;
use holdfast_grpc::status::Refusal;
use holdfast_mvcc::TxnOp;

/// Rejects a branch that could put a key twice, or put and delete it.
pub fn check(branch: &[TxnOp]) -> Result<(), Refusal> {
    changes_of(branch).map(drop)
}

fn changes_of(branch: &[TxnOp]) -> Result<Changes<'_>, Refusal> {
    let mut all = Changes::default();
    for op in branch {
        if let TxnOp::DeleteRange(delete) = op
            && let Some(span) = Span::from_range(&delete.range)
        {
            all.deletes.add(span);
        }
    }
    for op in branch {
        if let TxnOp::Txn(txn) = op {
            let mut either = changes_of(&txn.success)?;
            either.merge(changes_of(&txn.failure)?);
            if all.conflicts_with_puts(&either) {
                return Err(Refusal::DuplicateKey);
            }
            all.merge(either);
        }
    }
    for op in branch {
        if let TxnOp::Put(put) = op
            && (all.deletes.covers(&put.key) || !all.puts.insert(&put.key))
        {
            return Err(Refusal::DuplicateKey);
        }
    }
    Ok(all)
}

/// The keys that a list of operations may put and delete.
#[derive(Default)]
struct Changes<'a> {
    puts: BTreeSet<&'a [u8]>,
    deletes: Spans<'a>,
}

impl<'a> Changes<'a> {
    /// Returns whether `other` puts a key that this list puts or deletes.
    fn conflicts_with_puts(&self, other: &Changes<'a>) -> bool {
        let (few, many) = if self.puts.len() < other.puts.len() {
            (&self.puts, &other.puts)
        } else {
            (&other.puts, &self.puts)
        };
        few.iter().any(|key| many.contains(key)) || other.puts_overlap(&self.deletes)
    }

    fn puts_overlap(&self, deletes: &Spans<'a>) -> bool {
        if self.puts.len() < deletes.0.len() {
            self.puts.iter().any(|key| deletes.covers(key))
        } else {
            deletes.iter().any(|span| self.puts_within(span))
        }
    }

    fn puts_within(&self, span: Span<'_>) -> bool {
        let End { key, included } = span.end;
        let end = if included { Bound::Included(key) } else { Bound::Excluded(key) };
        self.puts.range::<[u8], _>((Bound::Included(span.start), end)).next().is_some()
    }

    fn merge(&mut self, mut other: Changes<'a>) {
        if self.puts.len() < other.puts.len() {
            mem::swap(&mut self.puts, &mut other.puts);
        }
        self.puts.extend(other.puts);
        if self.deletes.0.len() < other.deletes.0.len() {
            mem::swap(&mut self.deletes, &mut other.deletes);
        }
        for span in other.deletes.iter() {
            self.deletes.add(span);
        }
    }
}

/// A range that must be checked: it has an end, and can contain a key.
#[derive(Clone, Copy)]
struct Span<'a> {
    start: &'a [u8],
    end: End<'a>,
}

/// The end of a span. Sorts by how far the span reaches.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
struct End<'a> {
    key: &'a [u8],
    included: bool,
}

impl<'a> Span<'a> {
    fn from_range(range: &'a KeyRange) -> Option<Span<'a>> {
        if range.is_empty() {
            return None;
        }
        let end = match range {
            KeyRange::One(key) => End { key, included: true },
            KeyRange::Span { end, .. } => End { key: end, included: false },
            KeyRange::From(_) => return None,
        };
        Some(Span { start: range.start(), end })
    }
}

impl End<'_> {
    /// Whether a span with this end contains `key`, if it starts at or before `key`.
    fn reaches(self, key: &[u8]) -> bool {
        self >= End { key, included: true }
    }
}

/// Spans that do not overlap, by their start.
#[derive(Default)]
struct Spans<'a>(BTreeMap<&'a [u8], End<'a>>);

impl<'a> Spans<'a> {
    fn iter(&self) -> impl Iterator<Item = Span<'a>> {
        self.0.iter().map(|(start, end)| Span { start, end: *end })
    }

    fn covers(&self, key: &[u8]) -> bool {
        self.last_at_or_before(key).is_some_and(|span| span.end.reaches(key))
    }

    /// The last span that starts at or before `key`.
    fn last_at_or_before(&self, key: &[u8]) -> Option<Span<'a>> {
        let (start, end) =
            self.0.range::<[u8], _>((Bound::Unbounded, Bound::Included(key))).next_back()?;
        Some(Span { start, end: *end })
    }

    fn add(&mut self, mut span: Span<'a>) {
        if let Some(before) = self.last_at_or_before(span.start)
            && before.end.reaches(span.start)
        {
            span = Span { start: before.start, end: before.end.max(span.end) };
        }
        while let Some((next, end)) =
            self.0.range::<[u8], _>((Bound::Excluded(span.start), Bound::Unbounded)).next()
            && span.end.reaches(next)
        {
            let next = *next;
            span.end = span.end.max(*end);
            self.0.remove(next);
        }
        self.0.insert(span.start, span.end);
    }
}

#[cfg(test)]
mod tests {
    use bytes::Bytes;
    use rand::rngs::StdRng;
    use rand::{RngExt, SeedableRng};

    use super::*;
    use holdfast_base::types::LeaseId;
    use holdfast_mvcc::{DeleteRange, Put, Txn};

    fn put(key: &str) -> TxnOp {
        TxnOp::Put(Put {
            key: Bytes::copy_from_slice(key.as_bytes()),
            value: Some(Bytes::new()),
            lease: Some(LeaseId::NONE),
            prev_kv: false,
        })
    }

    fn delete(key: &str, end: &str) -> TxnOp {
        let bytes = |text: &str| Bytes::copy_from_slice(text.as_bytes());
        let range = KeyRange::from_wire(bytes(key), bytes(end));
        TxnOp::DeleteRange(DeleteRange { range, prev_kv: false })
    }

    fn txn(success: Vec<TxnOp>, failure: Vec<TxnOp>) -> TxnOp {
        TxnOp::Txn(Txn { compares: vec![], success, failure })
    }

    fn allowed(branch: &[TxnOp]) -> bool {
        check(branch).is_ok()
    }

    #[test]
    fn a_key_is_put_only_once() {
        assert!(allowed(&[put("a"), put("b")]));
        assert!(!allowed(&[put("a"), put("b"), put("a")]));
    }

    #[test]
    fn a_key_is_not_put_inside_a_deleted_range_in_either_order() {
        for branch in [
            [put("a"), delete("a", "")],
            [put("b"), delete("a", "c")],
            [put("a"), delete("a", "c")],
        ] {
            assert!(!allowed(&branch), "{branch:?}");
            let [first, second] = branch;
            let turned = [second, first];
            assert!(!allowed(&turned), "{turned:?}");
        }
        assert!(allowed(&[put("c"), delete("a", "c")]));
        assert!(allowed(&[delete("a", ""), put("aa")]));
        assert!(allowed(&[delete("c", "a"), put("b")]));
    }

    #[test]
    fn an_open_ended_range_is_not_checked() {
        for (start, end) in [("\0", "\0"), ("a", "\0"), ("b", "\0")] {
            assert!(allowed(&[put("b"), delete(start, end)]), "{start}");
            assert!(allowed(&[delete(start, end), put("b")]), "{start}");
        }
    }

    #[test]
    fn deleting_twice_is_harmless() {
        assert!(allowed(&[delete("a", ""), delete("a", ""), delete("a", "z"), delete("b", "\0")]));
    }

    #[test]
    fn nested_operations_count_as_the_outer_ones_do() {
        assert!(!allowed(&[put("a"), txn(vec![put("a")], vec![])]));
        assert!(!allowed(&[put("a"), txn(vec![], vec![put("a")])]));
        assert!(!allowed(&[txn(vec![put("a")], vec![]), put("a")]));
        assert!(!allowed(&[txn(vec![put("a")], vec![]), txn(vec![], vec![put("a")])]));
        assert!(!allowed(&[delete("a", "z"), txn(vec![put("b")], vec![])]));
        assert!(!allowed(&[put("b"), txn(vec![], vec![delete("a", "z")])]));
        assert!(!allowed(&[txn(vec![], vec![delete("a", "z")]), txn(vec![put("b")], vec![])]));
        assert!(!allowed(&[txn(vec![txn(vec![put("a"), put("a")], vec![])], vec![])]));
        assert!(!allowed(&[put("a"), txn(vec![txn(vec![], vec![put("a")])], vec![])]));
    }

    #[test]
    fn a_nested_transaction_may_delete_what_an_earlier_one_puts() {
        let (puts, deletes) = (txn(vec![put("b")], vec![]), txn(vec![], vec![delete("a", "z")]));
        assert!(allowed(&[puts.clone(), deletes.clone()]));
        assert!(!allowed(&[puts.clone(), deletes.clone(), puts.clone()]));
        assert!(!allowed(&[puts.clone(), deletes.clone(), put("b")]));
        assert!(!allowed(&[puts, deletes, delete("b", "")]));
    }

    #[test]
    fn the_two_branches_of_a_nested_transaction_may_touch_the_same_key() {
        assert!(allowed(&[txn(vec![put("a")], vec![put("a")])]));
        assert!(allowed(&[txn(vec![put("a")], vec![delete("a", "")])]));
        assert!(allowed(&[delete("c", ""), txn(vec![put("a"), delete("c", "")], vec![put("a")])]));
    }

    #[test]
    fn joined_spans_cover_what_the_single_ones_cover() {
        let seed = 7;
        let mut random = StdRng::seed_from_u64(seed);
        for round in 0..2000 {
            let mut letter = || String::from(random.random_range(b'a'..b'k') as char);
            let ranges: Vec<TxnOp> = (0..6)
                .map(|pick| match pick % 3 {
                    0 => delete(&letter(), ""),
                    1 => delete(&letter(), &letter()),
                    _ => delete(&letter(), if letter() == "a" { "\0" } else { "b" }),
                })
                .collect();
            let mut spans = Spans::default();
            for op in &ranges {
                let TxnOp::DeleteRange(delete) = op else { unreachable!() };
                if let Some(span) = Span::from_range(&delete.range) {
                    spans.add(span);
                }
            }
            for key in (b'`'..b'm').flat_map(|first| [vec![first], vec![first, b'x']]) {
                let expected = ranges.iter().any(|op| match op {
                    TxnOp::DeleteRange(DeleteRange { range: KeyRange::From(_), .. }) => false,
                    TxnOp::DeleteRange(delete) => delete.range.contains(&key),
                    _ => false,
                });
                assert_eq!(spans.covers(&key), expected, "seed {seed} round {round}: {ranges:?}");
            }
        }
    }
}
