//! Lets a scan jump over deleted keys, so that it costs by the keys that exist.
//!
//! The index keeps deleted keys until a compaction, and each use of etcd's lock recipe leaves one. The counted keys have only
//! existing ones, but a reader's may be of another revision than its own. The journal has all keys in which they differ.

use std::sync::atomic::{Ordering, fence};

use super::{CountedKeys, History, Record};
use holdfast_base::types::{KeyRange, Revision};

/// At least the keys of a range that exist at one revision.
pub(super) struct LivingKeys {
    counted: CountedKeys,
    /// Records of those that `counted` may lack, by key.
    others: Vec<Record>,
}

impl LivingKeys {
    pub fn exactly(counted: &CountedKeys) -> LivingKeys {
        LivingKeys { counted: counted.clone(), others: Vec::new() }
    }

    /// For a published `revision`. `None` if that takes more than `max_records` records of the journal.
    pub fn at(
        history: &History,
        range: &KeyRange,
        revision: i64,
        max_records: usize,
    ) -> Option<LivingKeys> {
        // Read first, so that it belongs to these counted keys or to earlier ones.
        let changed_at = history.keys_changed_at.load(Ordering::SeqCst).min(revision);
        let newest = history.published_keys.load();
        let (after, until) = if newest.since <= revision {
            (newest.since, changed_at)
        } else {
            (revision, newest.since)
        };
        let mut others = Vec::new();
        if after < until {
            let mut records =
                history.records(Revision::first_of(after + 1), Revision::last_of(until));
            others.extend(records.by_ref().take(max_records).filter(|it| range.contains(it.key())));
            let is_complete = records.next().is_none();
            // A compaction may have removed some of those records. The fence is that of `View::read`.
            fence(Ordering::Acquire);
            if !is_complete || history.compacted() > after {
                return None;
            }
            others.sort_unstable_by(|a, b| a.key().cmp(b.key()));
        }
        Some(LivingKeys { counted: newest.keys.clone(), others })
    }

    /// The first one after `key`.
    pub fn after(&self, key: &[u8]) -> Option<Vec<u8>> {
        let rank = self.counted.rank(key) + usize::from(self.counted.contains(key));
        if holdfast_base::mutant::is("scan-jumps-too-far") {
            return self.counted.key_at_rank(rank);
        }
        let other = self.others.get(self.others.partition_point(|it| it.key() <= key));
        self.counted.key_at_rank(rank).into_iter().chain(other.map(|it| it.key().to_vec())).min()
    }
}
