//! The records of `once` that a restore omits with their leases. Their jobs can run again, so the operator must know.

use std::collections::BTreeMap;

use holdfast_common::once::SEPARATOR;

use holdfast_base::types::text::escaped;

/// The names that get a line of their own. An application may have one for each customer.
const MAX_NAMES: usize = 100;

#[derive(Debug, Default)]
pub struct DroppedRuns {
    names: BTreeMap<String, Ids>,
    of_other_names: usize,
}

#[derive(Debug)]
struct Ids {
    count: usize,
    first: String,
    last: String,
}

impl DroppedRuns {
    /// Finds the records among the omitted `keys`, which are in order.
    pub(super) fn among<'a>(keys: impl Iterator<Item = &'a [u8]>) -> DroppedRuns {
        let mut dropped = DroppedRuns::default();
        for (name, id) in keys.filter_map(|key| str::from_utf8(key).ok()?.split_once(SEPARATOR)) {
            let id = escaped(id.as_bytes());
            if let Some(ids) = dropped.names.get_mut(name) {
                ids.count += 1;
                ids.last = id;
            } else if dropped.names.len() < MAX_NAMES {
                dropped
                    .names
                    .insert(name.to_owned(), Ids { count: 1, first: id.clone(), last: id });
            } else {
                dropped.of_other_names += 1;
            }
        }
        dropped
    }

    /// `None` if no record was dropped.
    pub fn warning(&self) -> Option<String> {
        let mut text = "--forget-leases has dropped the records of these runs, which had a retention. Their next \
                        callers run them again; to keep them, restore without that flag"
            .to_owned();
        for (name, Ids { count, first, last }) in &self.names {
            let name = escaped(name.as_bytes());
            text += &match count {
                1 => format!("\n  {name}: {first}"),
                _ => format!("\n  {name}: {count} ids, from {first} to {last}"),
            };
        }
        if self.of_other_names > 0 {
            text += &format!("\n  and {} of other names", self.of_other_names);
        }
        (!self.names.is_empty()).then_some(text)
    }
}
