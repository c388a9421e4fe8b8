//! Which hosts have used which of a user's two passwords on this member, so that an operator can find those that a rotation has
//! missed.
//!
//! Logins are noted before a rotation too. So a nightly job is listed even if it has not run since.

use std::collections::BTreeMap;
use std::net::IpAddr;

use serde::{Deserialize, Serialize};

/// Of all users together. Beyond that, the host that was seen longest ago is forgotten.
const MAX_HOSTS: usize = 10_000;

/// The latest uses by one host, in seconds since the Unix epoch. Zero: never.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct LastUses {
    pub old_unix_seconds: u64,
    pub current_unix_seconds: u64,
}

impl LastUses {
    pub fn merge(&mut self, other: LastUses) {
        self.old_unix_seconds = self.old_unix_seconds.max(other.old_unix_seconds);
        self.current_unix_seconds = self.current_unix_seconds.max(other.current_unix_seconds);
    }

    fn latest(&self) -> u64 {
        self.old_unix_seconds.max(self.current_unix_seconds)
    }
}

/// By user and host.
pub type HostUses = BTreeMap<(String, IpAddr), LastUses>;

#[derive(Debug, Default)]
pub(super) struct PasswordUses(HostUses);

impl PasswordUses {
    pub fn note(&mut self, user: &str, host: IpAddr, is_old: bool, unix_seconds: u64) {
        let uses = self.0.entry((user.to_owned(), host.to_canonical())).or_default();
        *if is_old { &mut uses.old_unix_seconds } else { &mut uses.current_unix_seconds } =
            unix_seconds;
        if self.0.len() > MAX_HOSTS {
            let oldest = self.0.iter().min_by_key(|(_, uses)| uses.latest());
            let oldest = oldest.expect("there are hosts").0.clone();
            self.0.remove(&oldest);
        }
    }

    /// Notes that the password of `user` has become its old one.
    pub fn rotate(&mut self, user: &str) {
        self.0.retain(|(name, _), uses| {
            if name == user {
                *uses =
                    LastUses { old_unix_seconds: uses.current_unix_seconds, ..LastUses::default() };
            }
            uses.latest() > 0
        });
    }

    /// Forgets the other users.
    pub fn retain(&mut self, is_kept: impl Fn(&str) -> bool) {
        self.0.retain(|(name, _), _| is_kept(name));
    }

    pub fn of(&self, is_wanted: impl Fn(&str) -> bool) -> HostUses {
        let wanted = self.0.iter().filter(|((name, _), _)| is_wanted(name));
        wanted.map(|(key, uses)| (key.clone(), *uses)).collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn host(number: u32) -> IpAddr {
        IpAddr::V4(number.into())
    }

    fn listed(uses: &PasswordUses) -> Vec<(IpAddr, u64, u64)> {
        let all = uses.of(|name| name == "app").into_iter();
        all.map(|((_, host), it)| (host, it.old_unix_seconds, it.current_unix_seconds)).collect()
    }

    #[test]
    fn each_rotation_lists_the_hosts_of_the_password_that_it_replaces() {
        let mut uses = PasswordUses::default();
        uses.note("app", host(1), false, 10);
        uses.note("app", host(2), false, 11);
        uses.note("other", host(3), false, 12);
        uses.rotate("app");
        uses.note("app", host(2), false, 20);
        assert_eq!(listed(&uses), [(host(1), 10, 0), (host(2), 11, 20)]);
        uses.rotate("app");
        assert_eq!(listed(&uses), [(host(2), 20, 0)]);
        assert_eq!(uses.of(|_| true)[&("other".to_owned(), host(3))].old_unix_seconds, 0);
    }

    #[test]
    fn a_full_table_forgets_the_host_that_was_seen_longest_ago() {
        let mut uses = PasswordUses::default();
        (1..=MAX_HOSTS as u32).for_each(|it| uses.note("app", host(it), false, it.into()));
        uses.note("app", host(1), true, 20_000);
        uses.note("app", host(0), false, 20_001);
        let hosts = Vec::from_iter(listed(&uses).into_iter().map(|it| it.0));
        assert_eq!((hosts.len(), &hosts[..3]), (MAX_HOSTS, &[0, 1, 3].map(host)[..]));
    }
}
