//! Notes the session's lease for `holdfast reap`, which frees it when this process has ended.
//!
//! The folder's path leads through a descriptor, so it exists only in a process whose end `reap` can prove.

use std::fs;
use std::path::PathBuf;

use log::Level;

use crate::events::Events;

/// Replaces the note of the lease `before` by that of `now`. No work runs under either, so a slow disk delays no stop.
pub(super) fn note(before: Option<i64>, now: Option<i64>, events: &Events) {
    let Some(folder) = std::env::var_os("HOLDFAST_REAP").filter(|it| !it.is_empty()) else {
        return;
    };
    let file = |lease: i64| PathBuf::from(&folder).join(format!("{lease:x}"));
    // A note that stays only costs `reap` a call.
    _ = before.map(|lease| fs::remove_file(file(lease)));
    if let Some(Err(error)) = now.map(|lease| fs::write(file(lease), "")) {
        let text = format_args!(
            "holdfast reap cannot free this process's locks, which must inherit the descriptor in HOLDFAST_REAP: {error}"
        );
        events.emit(Level::Warn, "reap", text);
    }
}
