//! An interval tree: an ordered map from key spans to values that finds all spans that contain a key.
//!
//! It is a treap, ordered by (start, end). Each node also stores the largest end in its subtree, so a subtree
//! that ends before the key is skipped. Inserting, removing and finding a span take O(log n) expected time.
//! Visiting the m spans that contain a key takes O(m log n) in the worst case.

use std::cmp::Ordering;
use std::hash::{BuildHasher, RandomState};

use bytes::Bytes;

/// The end of a span. Sorts like the keys.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub enum End {
    /// Before this key.
    Before(Bytes),
    Unbounded,
}

impl End {
    fn is_after(&self, key: &[u8]) -> bool {
        match self {
            End::Before(end) => key < end.as_ref(),
            End::Unbounded => true,
        }
    }
}

/// The keys `start <= key < end`.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub struct Span {
    pub start: Bytes,
    pub end: End,
}

pub struct IntervalTree<V> {
    root: Link<V>,
    /// Random priorities, so that no client can choose spans that unbalance the tree. They do not affect
    /// results.
    random: RandomState,
    inserted: u64,
}

type Link<V> = Option<Box<Node<V>>>;

struct Node<V> {
    span: Span,
    value: V,
    /// At least the priority of each child.
    priority: u64,
    /// The largest end in this subtree.
    max_end: End,
    left: Link<V>,
    right: Link<V>,
}

impl<V> Node<V> {
    fn update_max_end(&mut self) {
        let below = [&self.left, &self.right].into_iter().flatten().map(|node| &node.max_end);
        self.max_end = below.fold(&self.span.end, std::cmp::max).clone();
    }
}

impl<V> Default for IntervalTree<V> {
    fn default() -> IntervalTree<V> {
        IntervalTree { root: None, random: RandomState::new(), inserted: 0 }
    }
}

impl<V> IntervalTree<V> {
    pub fn is_empty(&self) -> bool {
        self.root.is_none()
    }

    pub fn get_mut(&mut self, span: &Span) -> Option<&mut V> {
        let mut link = self.root.as_deref_mut();
        while let Some(node) = link {
            link = match span.cmp(&node.span) {
                Ordering::Less => node.left.as_deref_mut(),
                Ordering::Greater => node.right.as_deref_mut(),
                Ordering::Equal => return Some(&mut node.value),
            };
        }
        None
    }

    /// Adds a span that is not in the map.
    pub fn insert(&mut self, span: Span, value: V) {
        self.inserted += 1;
        let priority = self.random.hash_one(self.inserted);
        let max_end = span.end.clone();
        let node = Box::new(Node { span, value, priority, max_end, left: None, right: None });
        let (before, after) = split(self.root.take(), &node.span);
        self.root = merge(merge(before, Some(node)), after);
    }

    pub fn remove(&mut self, span: &Span) -> Option<V> {
        let mut removed = None;
        self.root = remove(self.root.take(), span, &mut removed);
        removed
    }

    /// Calls `visit` with the value of each span that contains `key`, in span order.
    pub fn visit_containing<'a>(&'a self, key: &[u8], visit: &mut impl FnMut(&'a V)) {
        visit_containing(&self.root, key, visit);
    }

    /// Calls `visit` with every value, in span order.
    pub fn visit_all<'a>(&'a self, visit: &mut impl FnMut(&'a V)) {
        visit_all(&self.root, visit);
    }
}

/// Splits a tree into the nodes up to `span` and those after it.
fn split<V>(link: Link<V>, span: &Span) -> (Link<V>, Link<V>) {
    let Some(mut node) = link else { return (None, None) };
    let other;
    if *span < node.span {
        (other, node.left) = split(node.left.take(), span);
        node.update_max_end();
        (other, Some(node))
    } else {
        (node.right, other) = split(node.right.take(), span);
        node.update_max_end();
        (Some(node), other)
    }
}

fn remove<V>(link: Link<V>, span: &Span, removed: &mut Option<V>) -> Link<V> {
    let mut node = link?;
    match span.cmp(&node.span) {
        Ordering::Less => node.left = remove(node.left.take(), span, removed),
        Ordering::Greater => node.right = remove(node.right.take(), span, removed),
        Ordering::Equal => {
            let Node { value, left, right, .. } = *node;
            *removed = Some(value);
            return merge(left, right);
        }
    }
    node.update_max_end();
    Some(node)
}

/// Joins two trees. All spans of `left` must sort before those of `right`.
fn merge<V>(left: Link<V>, right: Link<V>) -> Link<V> {
    match (left, right) {
        (None, link) | (link, None) => link,
        (Some(mut left), Some(mut right)) => {
            if left.priority > right.priority {
                left.right = merge(left.right.take(), Some(right));
                left.update_max_end();
                Some(left)
            } else {
                right.left = merge(Some(left), right.left.take());
                right.update_max_end();
                Some(right)
            }
        }
    }
}

fn visit_containing<'a, V>(link: &'a Link<V>, key: &[u8], visit: &mut impl FnMut(&'a V)) {
    let Some(node) = link else { return };
    if !node.max_end.is_after(key) {
        return;
    }
    visit_containing(&node.left, key, visit);
    // If this span starts after the key, so do all spans to its right.
    if node.span.start.as_ref() <= key {
        if node.span.end.is_after(key) {
            visit(&node.value);
        }
        visit_containing(&node.right, key, visit);
    }
}

fn visit_all<'a, V>(link: &'a Link<V>, visit: &mut impl FnMut(&'a V)) {
    let Some(node) = link else { return };
    visit_all(&node.left, visit);
    visit(&node.value);
    visit_all(&node.right, visit);
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;

    use rand::rngs::StdRng;
    use rand::{RngExt, SeedableRng};

    use super::*;

    fn depth<V>(link: &Link<V>) -> usize {
        link.as_ref().map_or(0, |node| 1 + depth(&node.left).max(depth(&node.right)))
    }

    #[test]
    fn finds_exactly_the_spans_that_contain_a_key() {
        for seed in 0..20 {
            let mut random = StdRng::seed_from_u64(seed);
            let key = |n: u32| Bytes::from(format!("{n:03}"));
            let mut tree = IntervalTree::default();
            let mut model = BTreeMap::new();
            for step in 0..600 {
                let start = random.random_range(0..200);
                let end = match random.random_range(0..20) {
                    0 => End::Unbounded,
                    _ => End::Before(key(start + random.random_range(1..60))),
                };
                let span = Span { start: key(start), end };
                if random.random_bool(0.6) {
                    if tree.get_mut(&span).is_none() {
                        tree.insert(span.clone(), step);
                        model.insert(span, step);
                    }
                } else if let Some((span, _)) = model.range(&span..).next() {
                    let span = span.clone();
                    assert_eq!(tree.remove(&span), model.remove(&span), "seed {seed}");
                } else {
                    assert_eq!(tree.remove(&span), None, "seed {seed}");
                }
                let wanted = key(random.random_range(0..260));
                let mut found = Vec::new();
                tree.visit_containing(&wanted, &mut |step| found.push(*step));
                let around = model
                    .iter()
                    .filter(|(span, _)| span.start <= wanted && span.end.is_after(&wanted));
                assert_eq!(found, around.map(|(_, step)| *step).collect::<Vec<_>>(), "seed {seed}");
            }
            let mut all = Vec::new();
            tree.visit_all(&mut |step| all.push(*step));
            assert_eq!(all, model.into_values().collect::<Vec<_>>(), "seed {seed}");
        }
    }

    #[test]
    fn stays_shallow_when_spans_come_in_order() {
        let mut tree = IntervalTree::default();
        for n in 0..10_000u32 {
            let start = Bytes::copy_from_slice(&n.to_be_bytes());
            tree.insert(Span { start, end: End::Unbounded }, n);
        }
        assert!(depth(&tree.root) < 60, "depth {}", depth(&tree.root));
    }
}
