//! Finds the live watchers of a key without looking at the others.

use std::collections::HashMap;
use std::sync::Arc;

use bytes::Bytes;

use super::intervals::{End, IntervalTree, Span};
use super::watcher::Watcher;
use holdfast_base::types::KeyRange;

/// The live watchers: those of a single key by that key, the others by their span. Watchers with the same range
/// are stored together.
#[derive(Default)]
pub struct Index {
    /// Used for lookups only. Its iteration order is random.
    keys: HashMap<Bytes, WatcherGroup>,
    spans: IntervalTree<WatcherGroup>,
}

impl Index {
    /// Adds a watcher that is not in the index. Its range must not be empty.
    pub fn insert(&mut self, watcher: Arc<Watcher>) {
        match index_key(watcher.range()) {
            IndexKey::Key(key) => self.keys.entry(key.clone()).or_default().insert(watcher),
            IndexKey::Span(span) => match self.spans.get_mut(&span) {
                Some(group) => group.insert(watcher),
                None => {
                    let mut group = WatcherGroup::default();
                    group.insert(watcher);
                    self.spans.insert(span, group);
                }
            },
        }
    }

    /// Removes a watcher that is in the index.
    pub fn remove(&mut self, watcher: &Watcher) {
        match index_key(watcher.range()) {
            IndexKey::Key(key) => {
                let group = self.keys.get_mut(key).expect("a live watcher is in the index");
                group.remove(watcher);
                if group.0.is_empty() {
                    self.keys.remove(key);
                }
            }
            IndexKey::Span(span) => {
                let group = self.spans.get_mut(&span).expect("a live watcher is in the index");
                group.remove(watcher);
                if group.0.is_empty() {
                    self.spans.remove(&span);
                }
            }
        }
    }

    /// Calls `visit` with each watcher whose range contains `key`.
    pub fn visit<'a>(&'a self, key: &[u8], mut visit: impl FnMut(&'a Arc<Watcher>)) {
        self.visit_groups(key, |group| group.iter().for_each(&mut visit));
    }

    /// As [`Index::visit`], with all watchers of one range at a time. No group is empty.
    pub fn visit_groups<'a>(&'a self, key: &[u8], mut visit: impl FnMut(&'a [Arc<Watcher>])) {
        if let Some(group) = self.keys.get(key) {
            visit(&group.0);
        }
        if !self.spans.is_empty() {
            self.spans.visit_containing(key, &mut |group| visit(&group.0));
        }
    }

    pub fn len(&self) -> usize {
        let mut len = self.keys.values().map(|group| group.0.len()).sum();
        self.spans.visit_all(&mut |group| len += group.0.len());
        len
    }

    /// Removes all watchers and returns them in the order of their creation.
    pub fn drain(&mut self) -> Vec<Arc<Watcher>> {
        let mut all: Vec<_> = self.keys.drain().flat_map(|(_, group)| group.0).collect();
        std::mem::take(&mut self.spans).visit_all(&mut |group| all.extend_from_slice(&group.0));
        all.sort_unstable_by_key(|watcher| watcher.serial());
        all
    }
}

enum IndexKey<'a> {
    Key(&'a Bytes),
    Span(Span),
}

fn index_key(range: &KeyRange) -> IndexKey<'_> {
    match range {
        KeyRange::One(key) => IndexKey::Key(key),
        KeyRange::Span { start, end } => {
            IndexKey::Span(Span { start: start.clone(), end: End::Before(end.clone()) })
        }
        KeyRange::From(start) => IndexKey::Span(Span { start: start.clone(), end: End::Unbounded }),
    }
}

/// The watchers of one range. Each watcher stores its slot, so removing one takes O(1).
#[derive(Default)]
struct WatcherGroup(Vec<Arc<Watcher>>);

impl WatcherGroup {
    fn insert(&mut self, watcher: Arc<Watcher>) {
        watcher.set_slot(self.0.len());
        self.0.push(watcher);
    }

    fn remove(&mut self, watcher: &Watcher) {
        let slot = watcher.slot();
        let removed = self.0.swap_remove(slot);
        assert_eq!(removed.serial(), watcher.serial(), "a watcher knows its slot");
        if let Some(moved) = self.0.get(slot) {
            moved.set_slot(slot);
        }
    }
}
