//! Decides which logins need bcrypt: a cache of verified passwords, and the checks that are under way.
//!
//! A quick answer reveals a hit, so a guesser could abandon each miss at once. Two rules keep guessing as slow as bcrypt:
//!
//! 1. Each miss starts a check, which runs to its end even if all of its callers have left.
//! 2. A source may have only a few unfinished checks for a user. Beyond that, its logins wait *before* the cache is asked.
//!
//! A login that equals an unfinished one tests no further password. So it shares that check, and is not charged.

use std::collections::BTreeMap;
use std::net::IpAddr;

use futures::FutureExt;
use futures::channel::oneshot;
use futures::future::Shared;

use holdfast_base::mutant;
use holdfast_base::types::LeaseId;
use holdfast_state_machine::PasswordHash;

/// The unfinished checks of one source for one user. Processes with a few outdated passwords leave room for the right one.
const MAX_CHECKS_PER_SOURCE: usize = 4;
/// From so many checks of all addresses on, each may have only one. That limits the head start of a guesser with many
/// addresses. Holds are counted apart.
const MANY_CHECKS_PER_USER: usize = 64;
/// Bounds the memory. Only this limit delays a source that has no unfinished check.
const MAX_CHECKS_PER_USER: usize = 1_024;

/// A keyed hash of a user's name, its stored hashes and a password.
pub(super) type Fingerprint = [u8; 32];

/// The name of a user. All unknown names are `None`, so that inventing names gains no allowance.
pub(super) type AccountName = Option<String>;

/// The stored hash that the password has matched, if it is right. Fails if the check could not be finished.
pub(super) type Verdict = Shared<oneshot::Receiver<Option<PasswordHash>>>;

/// What a miss is charged to, together with the user.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Source {
    /// Without the port, because a new connection must not bring a new allowance. `None` on a Unix socket.
    Address(Option<IpAddr>),
    /// The caller has the handle of a living hold. A guesser at its address must not delay its renewals.
    Hold(LeaseId),
}

impl Source {
    pub fn is_hold(self) -> bool {
        matches!(self, Source::Hold(_))
    }
}

pub(super) enum Lookup {
    Hit(PasswordHash),
    /// The caller must check the password, and then call [`Passwords::finish`] and send the verdict.
    Miss(oneshot::Sender<Option<PasswordHash>>, Verdict),
    /// An equal login is being checked.
    Pending(Verdict),
    /// The cache was not asked. Try again after this check of another login.
    Throttled(Verdict),
}

/// Has at most one entry for each valid password: a user's present one, and its old one.
#[derive(Default)]
pub(super) struct Passwords {
    verified: BTreeMap<String, Vec<(Fingerprint, PasswordHash)>>,
    /// The oldest first. No list is empty.
    unfinished: BTreeMap<AccountName, Vec<Check>>,
    pub misses: usize,
}

struct Check {
    login: Fingerprint,
    source: Source,
    verdict: Verdict,
}

impl Passwords {
    pub fn look_up(&mut self, name: &AccountName, login: Fingerprint, source: Source) -> Lookup {
        let hit = || {
            let (_, hash) =
                self.verified.get(name.as_ref()?)?.iter().find(|(it, _)| *it == login)?;
            Some(Lookup::Hit(hash.clone()))
        };
        if mutant::is("cache-before-allowance")
            && let Some(hit) = hit()
        {
            return hit;
        }
        let checks = self.unfinished.get(name).map_or(&[][..], Vec::as_slice);
        if let Some(check) = blocking_check(checks, source) {
            return Lookup::Throttled(check.verdict.clone());
        }
        if let Some(hit) = hit() {
            return hit;
        }
        if let Some(equal) = checks.iter().find(|check| check.login == login) {
            return Lookup::Pending(equal.verdict.clone());
        }
        self.misses += 1;
        let (sender, receiver) = oneshot::channel();
        let verdict = receiver.shared();
        let check = Check { login, source, verdict: verdict.clone() };
        self.unfinished.entry(name.clone()).or_default().push(check);
        Lookup::Miss(sender, verdict)
    }

    /// Ends the check of a miss. `valid` is the hash that the password has matched, if the user still has it.
    pub fn finish(&mut self, name: &AccountName, login: Fingerprint, valid: Option<PasswordHash>) {
        let checks = self.unfinished.get_mut(name).expect("each miss is finished once");
        checks.retain(|check| check.login != login);
        if checks.is_empty() {
            self.unfinished.remove(name);
        }
        if let (Some(name), Some(valid)) = (name, valid) {
            let verified = self.verified.entry(name.clone()).or_default();
            verified.retain(|(_, hash)| *hash != valid);
            verified.push((login, valid));
        }
    }

    pub fn forget(&mut self, name: &str) {
        self.verified.remove(name);
    }

    pub fn forget_all(&mut self) {
        self.verified.clear();
    }
}

/// The oldest of the `checks` that have used up an allowance of `source`.
fn blocking_check(checks: &[Check], source: Source) -> Option<&Check> {
    let mut own = checks.iter().filter(|check| check.source == source);
    let mut alike = checks.iter().filter(|check| check.source.is_hold() == source.is_hold());
    match alike.clone().count() {
        MAX_CHECKS_PER_USER.. => alike.next(),
        MANY_CHECKS_PER_USER.. => own.next(),
        _ if own.clone().count() >= MAX_CHECKS_PER_SOURCE => own.next(),
        _ => None,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const RIGHT: Fingerprint = [255; 32];

    fn host(number: usize) -> Source {
        Source::Address(Some([10, 0, (number >> 8) as u8, number as u8].into()))
    }

    /// A cache that has the password of the returned user.
    fn warm() -> (Passwords, AccountName) {
        let (mut cache, user) = (Passwords::default(), Some("alice".to_owned()));
        assert!(matches!(cache.look_up(&user, RIGHT, host(0)), Lookup::Miss(..)));
        cache.finish(&user, RIGHT, Some(PasswordHash(String::new())));
        (cache, user)
    }

    #[test]
    fn equal_logins_share_a_check_and_are_not_throttled() {
        let (mut cache, user) = warm();
        cache.forget("alice");
        assert!(matches!(cache.look_up(&user, RIGHT, host(0)), Lookup::Miss(..)));
        for _ in 0..1_000 {
            assert!(matches!(cache.look_up(&user, RIGHT, host(0)), Lookup::Pending(_)));
        }
        cache.finish(&user, RIGHT, Some(PasswordHash(String::new())));
        for _ in 0..1_000 {
            assert!(matches!(cache.look_up(&user, RIGHT, host(0)), Lookup::Hit(_)));
        }
        assert!(cache.unfinished.is_empty());
    }

    #[test]
    fn a_source_over_its_allowance_cannot_tell_a_hit_from_a_miss() {
        let (mut cache, user) = warm();
        for wrong in 0..MAX_CHECKS_PER_SOURCE {
            assert!(matches!(cache.look_up(&user, [wrong as u8; 32], host(0)), Lookup::Miss(..)));
        }
        for login in [RIGHT, [99; 32]] {
            assert!(matches!(cache.look_up(&user, login, host(0)), Lookup::Throttled(_)));
        }
        assert!(matches!(cache.look_up(&user, RIGHT, host(1)), Lookup::Hit(_)));
        assert!(matches!(cache.look_up(&Some("bob".into()), RIGHT, host(0)), Lookup::Miss(..)));

        cache.finish(&user, [0; 32], None);
        assert!(matches!(cache.look_up(&user, RIGHT, host(0)), Lookup::Hit(_)));
        assert!(matches!(cache.look_up(&user, [0; 32], host(0)), Lookup::Miss(..)));
    }

    #[test]
    fn the_checks_of_many_addresses_are_bounded_and_delay_no_holder() {
        let (mut cache, user) = warm();
        let guess_from = |cache: &mut Passwords, hosts: usize| {
            for number in 1..=hosts {
                let wrong = std::array::from_fn(|at| number.to_le_bytes()[at % 2]);
                cache.look_up(&user, wrong, host(number));
            }
        };
        guess_from(&mut cache, MANY_CHECKS_PER_USER);
        assert!(matches!(cache.look_up(&user, RIGHT, host(0)), Lookup::Hit(_)));
        assert!(matches!(cache.look_up(&user, RIGHT, host(1)), Lookup::Throttled(_)));
        guess_from(&mut cache, 2 * MAX_CHECKS_PER_USER);
        assert_eq!(cache.unfinished[&user].len(), MAX_CHECKS_PER_USER);
        assert!(matches!(cache.look_up(&user, RIGHT, host(0)), Lookup::Throttled(_)));
        assert!(matches!(cache.look_up(&user, RIGHT, Source::Hold(LeaseId(1))), Lookup::Hit(_)));
    }
}
