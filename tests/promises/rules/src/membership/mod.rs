//! Member lists match the acknowledged membership changes.
//!
//! Membership changes have no revision, so each check relies on a restriction of the workload:
//!
//! | check | workload |
//! | --- | --- |
//! | [`roles`] | learners start, are promoted and may reuse a URL; the founders never change |
//! | [`sequence`] | concurrent changes with unique URLs; learners never start; voters may be replaced |

mod lifetimes;
pub mod order;
pub mod roles;
pub mod sequence;

use std::collections::HashSet;

use crate::Member;

/// No list contains an id or a URL twice.
fn check_unique(list: &[Member]) -> Result<(), String> {
    let (mut ids, mut urls) = (HashSet::new(), HashSet::new());
    for member in list {
        if !ids.insert(member.id) {
            return Err(format!("{:x} is listed twice", member.id));
        }
        if let Some(url) = member.urls.iter().find(|url| !urls.insert(*url)) {
            return Err(format!("two members have {url}"));
        }
    }
    Ok(())
}
