//! For how long the clients of a saved cluster may work without a renewal. The pause after a restore must cover that.
//!
//! The pairs of a backup show only the locks of its moment. So its header adds the sessions, and the locks of recent weeks.

use std::fmt;
use std::time::Duration;

use super::format::Header;
use super::summary::Outline;
use holdfast_base::types::text::{escaped, printable};
use holdfast_state_machine::Image;

/// Of two with the same TTL, one that names its lock is the greater.
#[derive(Debug, Clone, Default, PartialEq, Eq, PartialOrd, Ord)]
pub struct LongestTtl {
    pub seconds: u64,
    /// Its name for people. `None` for a session without a lock, or the rest of an earlier pause.
    pub lock: Option<String>,
}

impl LongestTtl {
    pub(super) fn of_lock(name: &[u8], ttl_seconds: i64) -> LongestTtl {
        LongestTtl { seconds: ttl_seconds.unsigned_abs(), lock: Some(escaped(name)) }
    }

    pub(super) fn in_header(header: &Header) -> LongestTtl {
        let lock = header.longest_ttl_lock.as_deref().map(printable);
        LongestTtl { seconds: header.longest_ttl_seconds.unwrap_or(0), lock }
    }

    /// That of a whole file. The headers of etcd and of earlier releases lack the locks.
    pub(super) fn in_file(header: &Header, saved: &Outline) -> LongestTtl {
        LongestTtl::in_header(header).max(saved.longest_ttl.clone())
    }

    /// Raises the TTL in `header` to cover `image`, which must not be converted for a backup yet. It visits all sessions.
    pub(super) fn record(header: &mut Header, image: &Image) {
        let of_sessions = LongestTtl { seconds: image.longest_session_ttl_seconds(), lock: None };
        let recent = image.longest_recent_ttl();
        let recent = recent.map(|it| LongestTtl::of_lock(&it.name, it.ttl_seconds));
        let longest =
            LongestTtl::in_header(header).max(of_sessions).max(recent.unwrap_or_default());
        (header.longest_ttl_seconds, header.longest_ttl_lock) =
            (Some(longest.seconds), longest.lock);
    }

    pub fn duration(&self) -> Duration {
        Duration::from_secs(self.seconds)
    }
}

impl fmt::Display for LongestTtl {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match &self.lock {
            Some(name) => {
                write!(f, "the lock {name} was requested with a TTL of {}s", self.seconds)
            }
            None => write!(f, "a session or an earlier pause lasts {}s", self.seconds),
        }
    }
}
