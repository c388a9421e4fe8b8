//! The keys of `RWMutex` in the recipes of etcd's Go client: `NAME/read/TIME` and `NAME/write/TIME`, on the client's lease.
//!
//! They are no places, but in etcd they block the lock NAME like any key below it. So etcd's calls wait for them. Our own API, in
//! which the queue alone says who holds, refuses the name meanwhile.

use super::key::names_lease;
use holdfast_base::types::{KeyRange, LeaseId};
use holdfast_mvcc::{Record, Snapshot, View};

/// The first cluster version in which a session cannot enter beside such a key.
pub(super) const REFUSED_SINCE: u32 = 6;
const FOLDERS: [&[u8]; 2] = [b"/read/", b"/write/"];
/// The start of the first folder, and the end of the last.
const BOTH_FOLDERS: [&[u8]; 2] = [b"/read/", b"/write0"];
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
    // One search settles the usual case. The key of a place ends in digits, so it sorts before both folders.
    let [start, end] = BOTH_FOLDERS.map(|it| [name, it].concat().into());
    if !search(&KeyRange::Span { start, end }, &|_| true) {
        return false;
    }
    FOLDERS.into_iter().any(|folder| {
        let prefix = [name, folder].concat();
        let matches = |it: &Record| {
            it.create_revision() < revision && rw_mutex_of(it.key(), it.lease()) == Some(name)
        };
        search(&KeyRange::prefix(&prefix), &matches)
    })
}

/// The name of the mutex, if `key` on `lease` is such a key.
pub fn rw_mutex_of(key: &[u8], lease: LeaseId) -> Option<&[u8]> {
    let (folder, time) = key.split_last_chunk::<TIME_DIGITS>()?;
    let name = FOLDERS.iter().find_map(|it| folder.strip_suffix(*it))?;
    // A place of the lock `NAME/read` can have this form too, if it names its lease in decimal.
    let is_user =
        time.iter().all(u8::is_ascii_digit) && !lease.is_none() && !names_lease(key, lease);
    is_user.then_some(name)
}
