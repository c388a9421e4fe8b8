//! Keeps a save from taking the disk space that a member needs.
//!
//! A command cannot see which disks have members, because they may run in other containers. So it treats every disk as
//! a member's, and never moves its free space below a mark at which a member would do less than before. A disk that is
//! below the marks already, such as a small volume, can be used to its end.

use std::fs::File;

use holdfast_base::types::text::byte_size;
use holdfast_raft::replica::disk_space::{COMPACT_BELOW_BYTES, FULL_BYTES, LOW_BYTES};

/// The free space that a save leaves on one file system.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Reserve {
    bytes: u64,
}

/// The rest of a file does not fit beside the [`Reserve`].
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
#[error("the disk lacks {} for the snapshot{}", byte_size(*.missing_bytes), .reserve.advice())]
pub struct Shortage {
    pub missing_bytes: u64,
    reserve: Reserve,
}

impl Reserve {
    /// What a member needs to work without any shortage. Regular saves give up old files for it, because they would
    /// otherwise pass one mark after the other, with the help of the member's own writes.
    pub const AMPLE: Reserve = Reserve { bytes: COMPACT_BELOW_BYTES };

    /// For the file system of `file`, as it is now. `None` if that does not report its free space.
    pub fn of(file: &File) -> Option<Reserve> {
        free_bytes(file).map(Reserve::below)
    }

    fn below(free_bytes: u64) -> Reserve {
        // An empty volume of exactly this size has no member, whose files would take space.
        let mark = [LOW_BYTES, FULL_BYTES].into_iter().find(|mark| *mark < free_bytes);
        Reserve { bytes: mark.unwrap_or(0) }
    }

    /// Checks that `file` can grow by `growth_bytes`.
    pub fn check(self, file: &File, growth_bytes: u64) -> Result<(), Shortage> {
        free_bytes(file).map_or(Ok(()), |free_bytes| self.check_within(free_bytes, growth_bytes))
    }

    fn check_within(self, free_bytes: u64, growth_bytes: u64) -> Result<(), Shortage> {
        match self.bytes.saturating_add(growth_bytes).saturating_sub(free_bytes) {
            0 => Ok(()),
            missing_bytes => Err(Shortage { missing_bytes, reserve: self }),
        }
    }

    fn advice(self) -> String {
        if self.bytes == 0 {
            return ": free up space, or save to another disk".to_owned();
        }
        format!(
            ", because {} MiB must stay free for a member: free up space, or save to another disk. If no member uses \
             this disk, pass --use-all-space",
            self.bytes >> 20
        )
    }
}

/// Some file systems for object storage report no size at all.
fn free_bytes(file: &File) -> Option<u64> {
    let space = rustix::fs::fstatvfs(file).ok().filter(|space| space.f_blocks > 0)?;
    Some(space.f_bavail.saturating_mul(space.f_frsize))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_save_never_moves_a_disk_to_a_worse_level() {
        let missing_mib = |free_mib: u64, file_mib: u64| {
            let checked =
                Reserve::below(free_mib << 20).check_within(free_mib << 20, file_mib << 20);
            checked.err().map(|shortage| shortage.missing_bytes >> 20)
        };
        assert_eq!([missing_mib(300, 44), missing_mib(300, 45)], [None, Some(1)]);
        assert_eq!([missing_mib(256, 128), missing_mib(200, 80)], [None, Some(8)]);
        assert_eq!([missing_mib(128, 128), missing_mib(64, 70)], [None, Some(6)]);
    }
}
