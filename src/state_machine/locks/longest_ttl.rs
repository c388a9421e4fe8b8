//! The longest TTL with which any lock was requested in recent weeks.
//!
//! After a restore, the holders of the old cluster may work until their leases end. A backup shows only the locks of its own moment,
//! and so would miss that of a pipeline or a monthly job. The machine therefore keeps the longest TTL of each week, from cluster
//! version 7 on. Weeks are in cluster time. No rule of `apply` depends on them.

use std::time::Duration;

use bytes::Bytes;
use serde::{Deserialize, Serialize};

use crate::apply::Edit;
use crate::{Machine, Pair, schema};
use holdfast_base::encoding;
use holdfast_base::types::{LeaseId, Timestamp};

const SINCE: u32 = 7;
const WEEK: Duration = Duration::from_hours(7 * 24);
/// How many weeks are kept before the present one, so that a monthly job is never forgotten.
const KEPT_WEEKS: u64 = 5;
/// A name can be as long as a request, and the quota does not count this row.
const MAX_NAME_BYTES: usize = 255;

/// A lock, and the TTL of a lease with which it was requested.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct LockTtl {
    pub ttl_seconds: i64,
    /// Its first 255 bytes.
    pub name: Bytes,
}

/// The first lock with the longest TTL of each week that had one, oldest first.
#[derive(Debug, Default, Serialize, Deserialize)]
pub(crate) struct LongestTtls(Vec<(u64, LockTtl)>);

impl LongestTtls {
    /// `None` before the first lock, as in earlier cluster versions.
    pub fn pair(&self) -> Option<Pair> {
        (!self.0.is_empty()).then(|| (schema::LONGEST_TTLS_KEY.into(), encoding::encode(self, 64)))
    }
}

fn week_of(time: Timestamp) -> u64 {
    time.since(Timestamp(0)).as_secs() / WEEK.as_secs()
}

impl Edit<'_> {
    /// Notes that a key in the queue `name` was attached to `lease`. It writes only for the longest TTL of the week so far.
    pub(crate) fn note_ttl(&mut self, name: &[u8], lease: LeaseId) {
        let Some(lease) = self.leases.get(lease).filter(|_| self.version.number >= SINCE) else {
            return;
        };
        let (ttl_seconds, week) = (lease.ttl_seconds, week_of(self.now));
        let weeks = &mut self.places.longest_ttls.0;
        if weeks.last().is_some_and(|(last, it)| *last == week && it.ttl_seconds >= ttl_seconds) {
            return;
        }
        weeks.retain(|(earlier, _)| (week.saturating_sub(KEPT_WEEKS)..week).contains(earlier));
        let name = Bytes::copy_from_slice(&name[..name.len().min(MAX_NAME_BYTES)]);
        weeks.push((week, LockTtl { ttl_seconds, name }));
        let (key, value) = self.places.longest_ttls.pair().expect("there is a week");
        self.writer.batch().put(key, value);
    }
}

impl Machine {
    /// The lock that was requested with the longest TTL in the last five to six weeks; of several, the latest. The guards of a
    /// restore's pause do not count. `None` without any, as before cluster version 7, or after a restore.
    ///
    /// A lock that has been held for longer is not included: the state itself shows it.
    pub fn longest_recent_ttl(&self) -> Option<LockTtl> {
        let first_week = week_of(self.now).saturating_sub(KEPT_WEEKS);
        let recent = self.places.longest_ttls.0.iter().filter(|(week, _)| *week >= first_week);
        recent.map(|(_, lock)| lock).max_by_key(|lock| lock.ttl_seconds).cloned()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::testing::sessions::{enter, with_sessions};
    use crate::testing::{Member, grant, put_on};
    use crate::{ClusterVersion, Command};

    const DAY_MS: u64 = 24 * 3_600_000;

    /// Takes and releases the lock `name` on `day`.
    fn lock(member: &mut Member, day: u64, name: &str, ttl_seconds: i64) {
        member.apply_at(day * DAY_MS, grant(9, ttl_seconds));
        member.ok(Command::put(put_on(&format!("{name}/9"), "", 9)));
        member.ok(Command::revoke(LeaseId(9)));
    }

    fn longest(member: &Member) -> Option<(i64, String)> {
        let lock = member.machine.longest_recent_ttl()?;
        Some((lock.ttl_seconds, String::from_utf8(lock.name.to_vec()).unwrap()))
    }

    #[test]
    fn a_released_lock_is_remembered_for_more_than_a_month() {
        let mut member = with_sessions();
        lock(&mut member, 6, "monthly", 7_200);
        for day in 6..42 {
            lock(&mut member, day, "deploy", 1_800);
            lock(&mut member, day, "api", 30);
            member.restart();
            assert_eq!(longest(&member), Some((7_200, "monthly".into())), "day {day}");
        }
        lock(&mut member, 42, "api", 30);
        let mut copy = Member::new();
        copy.install(member.machine.image());
        assert_eq!(copy.machine.hash(), member.machine.hash());
        assert_eq!(longest(&copy), Some((1_800, "deploy".into())));
        member.apply_at(84 * DAY_MS, Command::Tick);
        assert_eq!(longest(&member), None);
    }

    #[test]
    fn sessions_and_moved_keys_count_but_data_does_not() {
        let mut member = with_sessions();
        member.ok(grant(4, 86_400));
        member.ok(Command::put(put_on("cache/entry", "", 4)));
        assert_eq!(longest(&member), None);
        member.ok(enter(1, 1, &[(&"n".repeat(300), (1, 1))]));
        assert_eq!(longest(&member).unwrap().1, "n".repeat(MAX_NAME_BYTES));
        member.ok(grant(5, 5));
        member.ok(Command::put(put_on("moved/5", "", 5)));
        member.ok(Command::put(put_on("moved/5", "", 4)));
        assert_eq!(longest(&member), Some((86_400, "moved".into())));
    }

    #[test]
    fn neither_version_6_nor_the_pairs_of_a_backup_have_the_row() {
        let mut earlier = Member::new();
        earlier.ok(Command::RaiseVersion(ClusterVersion::FLOOR));
        let (mut member, mut restored) = (with_sessions(), Member::new());
        for member in [&mut earlier, &mut member] {
            lock(member, 0, "deploy", 1_800);
        }
        restored.install_backup_of(&member);
        assert_eq!([longest(&earlier), longest(&restored)], [None, None]);
        let mut image = member.machine.image();
        image.convert_for_backup();
        assert_eq!(image.longest_recent_ttl().map(|it| it.ttl_seconds), Some(1_800));
    }
}
