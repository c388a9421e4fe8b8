//! Decides when the errors of a check prove damage. A cable, a controller or a network can fail for a moment.

use std::io;
use std::time::Duration;

use holdfast_base::vfs::is_unreadable;
use holdfast_sled_store::is_damage;

/// A bad sector, or a wrong checksum of the file system, is an error that stays. A volume that was away returns sooner.
const UNREADABLE_FOR: Duration = Duration::from_secs(60);

/// What the readings of one part have found since the last good one.
#[derive(Debug, Default)]
pub(super) struct Evidence {
    has_read_wrong_data: bool,
    unreadable_since: Option<Duration>,
}

#[derive(Debug, PartialEq, Eq)]
pub(super) enum Conclusion {
    ReadAgain,
    Repair,
    /// A later check must decide.
    Unknown,
}

impl Evidence {
    /// Adds the `error` of a reading that has ended at the monotonic time `now`.
    pub fn add(&mut self, error: &io::Error, now: Duration) -> Conclusion {
        if is_damage(error) {
            let is_repeated = std::mem::replace(&mut self.has_read_wrong_data, true);
            if is_repeated { Conclusion::Repair } else { Conclusion::ReadAgain }
        } else if is_unreadable(error)
            && now - *self.unreadable_since.get_or_insert(now) >= UNREADABLE_FOR
        {
            Conclusion::Repair
        } else {
            Conclusion::Unknown
        }
    }

    /// Whether the next start might fail.
    pub fn is_suspect(&self) -> bool {
        self.has_read_wrong_data || self.unreadable_since.is_some()
    }
}

#[cfg(test)]
mod tests {
    use super::Conclusion::{ReadAgain, Repair, Unknown};
    use super::*;

    /// The conclusions from errors at these seconds.
    fn conclusions<const N: usize>(error: &io::Error, seconds: [u64; N]) -> [Conclusion; N] {
        let mut evidence = Evidence::default();
        seconds.map(|at| evidence.add(error, Duration::from_secs(at)))
    }

    #[test]
    fn only_an_error_that_stays_leads_to_a_repair() {
        assert_eq!(conclusions(&io::ErrorKind::InvalidData.into(), [0, 0]), [ReadAgain, Repair]);
        let unreadable = io::Error::from_raw_os_error(libc::EIO);
        assert_eq!(conclusions(&unreadable, [9, 10, 68, 69]), [Unknown, Unknown, Unknown, Repair]);
        for code in [libc::EMFILE, libc::ENOMEM, libc::EACCES, libc::ETIMEDOUT] {
            assert_eq!(
                conclusions(&io::Error::from_raw_os_error(code), [0, 999]),
                [Unknown, Unknown]
            );
        }
    }
}
