//! The keys of `RWMutex` in the recipes of etcd's Go client: `NAME/read/TIME` and `NAME/write/TIME`, on the client's lease.
//!
//! They are no places, but in etcd they block the lock NAME like any key below it. So a call waits for them, and a session, which
//! only a queue can wake, is refused.

use super::key::names_lease;
use holdfast_base::types::KeyRange;
use holdfast_mvcc::{Record, Snapshot, View};

/// The first cluster version in which a session cannot enter beside such a key.
pub(super) const REFUSED_SINCE: u32 = 6;
/// TIME is in Unix nanoseconds.
const TIME_DIGITS: usize = 19;
/// For each of the two folders. The oldest keys come first, and other data there must not make a lock slow.
const MAX_EXAMINED_KEYS: usize = 16;

/// Whether such a key for `name` was created before `revision`.
pub(super) fn exists_before(state: Snapshot<'_>, name: &[u8], revision: i64) -> bool {
    any_folder(name, revision, |range, matches| {
        state.any_of_first(MAX_EXAMINED_KEYS, range, matches)
    })
}

/// The same for a reader outside `apply`.
pub fn has_rw_mutex_before(view: &View, name: &[u8], revision: i64) -> bool {
    any_folder(name, revision, |range, matches| {
        view.any_of_first(MAX_EXAMINED_KEYS, range, matches)
    })
}

fn any_folder(
    name: &[u8],
    revision: i64,
    search: impl Fn(&KeyRange, &dyn Fn(&Record) -> bool) -> bool,
) -> bool {
    [&b"/read/"[..], b"/write/"].into_iter().any(|folder| {
        let prefix = [name, folder].concat();
        let matches = |it: &Record| it.create_revision() < revision && is_user(it, prefix.len());
        search(&KeyRange::prefix(&prefix), &matches)
    })
}

/// A place of the lock `NAME/read` can have this form too, if it names its lease in decimal.
fn is_user(record: &Record, prefix_bytes: usize) -> bool {
    let time = &record.key()[prefix_bytes..];
    time.len() == TIME_DIGITS
        && time.iter().all(u8::is_ascii_digit)
        && !record.lease().is_none()
        && !names_lease(record.key(), record.lease())
}
