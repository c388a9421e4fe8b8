//! The tokens that are stored on this member.
//!
//! Logins are cheap, so one user can fill the table within seconds. It then loses its own tokens, and others keep theirs.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use foldhash::HashMap;
use sha2::{Digest as _, Sha256};

/// The most tokens on a member, which take up to 30 MiB. Sessions do not depend on it, because each remembers its own.
pub(super) const MAX_TOKENS: usize = 100_000;
/// The expiry of a token is not updated more often than this.
const MIN_REFRESH_INTERVAL: Duration = Duration::from_secs(1);
/// A login removes at most this many expired tokens. Those of a fleet expire together, and apply must not wait for all.
const MAX_REMOVED_PER_LOGIN: usize = 64;

pub(super) type TokenHash = [u8; 32];

pub(super) fn hash_token(random: &str) -> TokenHash {
    Sha256::digest(random.as_bytes()).into()
}

#[derive(Debug)]
struct Token {
    user: Arc<str>,
    /// An auth revision at which its password was the current one.
    auth_revision: u64,
    /// Monotonic time.
    expires_at: Duration,
}

/// The tokens of one user, in the order of their expiry.
type ByExpiry = BTreeSet<(Duration, TokenHash)>;

/// Tokens, keyed by hash so that neither a memory dump nor lookup timing reveals them.
#[derive(Debug, Default)]
pub(super) struct Tokens {
    by_hash: HashMap<TokenHash, Token>,
    /// Only users that have tokens.
    by_user: BTreeMap<Arc<str>, ByExpiry>,
    users_by_count: BTreeSet<(usize, Arc<str>)>,
    users_by_first_expiry: BTreeSet<(Duration, Arc<str>)>,
}

impl Tokens {
    /// If the table is full, the user with most tokens loses the one that would expire first.
    pub fn insert(
        &mut self,
        hash: TokenHash,
        user: &str,
        auth_revision: u64,
        now: Duration,
        expires_at: Duration,
    ) {
        if self.by_hash.contains_key(&hash) {
            return;
        }
        for _ in 0..MAX_REMOVED_PER_LOGIN {
            match self.users_by_first_expiry.first().cloned() {
                Some((end, user)) if end <= now => self.remove_first(&user),
                _ => break,
            }
        }
        if self.by_hash.len() >= MAX_TOKENS
            && let Some((_, largest)) = self.users_by_count.last().cloned()
        {
            self.remove_first(&largest);
        }
        let known = self.by_user.get_key_value(user);
        let user = known.map_or_else(|| user.into(), |(name, _)| name.clone());
        self.edit(&user, |tokens| tokens.insert((expires_at, hash)));
        self.by_hash.insert(hash, Token { user, auth_revision, expires_at });
    }

    /// The user of a token. Extends the token's expiry to `now` plus `ttl`.
    pub fn use_token(
        &mut self,
        hash: &TokenHash,
        now: Duration,
        ttl: Duration,
    ) -> Option<Arc<str>> {
        let token = self.by_hash.get_mut(hash).filter(|token| token.expires_at > now)?;
        let user = token.user.clone();
        let expires_at = now + ttl;
        if expires_at.saturating_sub(token.expires_at) >= MIN_REFRESH_INTERVAL.min(ttl / 4) {
            let former = std::mem::replace(&mut token.expires_at, expires_at);
            self.edit(&user, |tokens| {
                tokens.remove(&(former, *hash));
                tokens.insert((expires_at, *hash));
            });
        }
        Some(user)
    }

    pub fn auth_revision(&self, hash: &TokenHash) -> Option<u64> {
        self.by_hash.get(hash).map(|token| token.auth_revision)
    }

    /// The user of a token and its auth revision, without a use of it.
    pub fn login(&self, hash: &TokenHash) -> Option<(String, u64)> {
        self.by_hash.get(hash).map(|token| (token.user.to_string(), token.auth_revision))
    }

    /// Removes the tokens of `user` whose auth revision is lower than `before`.
    pub fn remove_user(&mut self, user: &str, before: u64) {
        let user = user.into();
        let all = self.edit(&user, std::mem::take).into_iter();
        let (ended, kept): (ByExpiry, _) =
            all.partition(|(_, hash)| self.by_hash[hash].auth_revision < before);
        for (_, hash) in ended {
            self.by_hash.remove(&hash);
        }
        self.edit(&user, |tokens| *tokens = kept);
    }

    fn remove_first(&mut self, user: &Arc<str>) {
        let (_, hash) = self.edit(user, ByExpiry::pop_first).expect("a listed user has tokens");
        self.by_hash.remove(&hash);
    }

    /// Changes the tokens of `user`, and its position in both orders of users.
    fn edit<T>(&mut self, user: &Arc<str>, change: impl FnOnce(&mut ByExpiry) -> T) -> T {
        let mut tokens = self.by_user.remove(user).unwrap_or_default();
        if let Some((first_expiry, _)) = tokens.first() {
            self.users_by_first_expiry.remove(&(*first_expiry, user.clone()));
            self.users_by_count.remove(&(tokens.len(), user.clone()));
        }
        let result = change(&mut tokens);
        if let Some((first_expiry, _)) = tokens.first() {
            self.users_by_first_expiry.insert((*first_expiry, user.clone()));
            self.users_by_count.insert((tokens.len(), user.clone()));
            self.by_user.insert(user.clone(), tokens);
        }
        result
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const TTL: Duration = Duration::from_secs(300);

    fn seconds(seconds: u64) -> Duration {
        Duration::from_secs(seconds)
    }

    fn hash(number: usize) -> TokenHash {
        hash_token(&number.to_string())
    }

    #[test]
    fn a_token_lives_as_long_as_it_is_used() {
        let mut tokens = Tokens::default();
        tokens.insert(hash(1), "alice", 1, seconds(0), TTL);
        assert_eq!(tokens.use_token(&hash(1), seconds(299), TTL).as_deref(), Some("alice"));
        assert_eq!(tokens.use_token(&hash(1), seconds(598), TTL).as_deref(), Some("alice"));
        assert_eq!(tokens.use_token(&hash(2), seconds(598), TTL), None);
        assert_eq!(tokens.use_token(&hash(1), seconds(898), TTL), None);
        // An expired token is removed when the next one is inserted.
        tokens.insert(hash(2), "bob", 1, seconds(900), seconds(1_200));
        assert_eq!((tokens.by_hash.len(), tokens.users_by_first_expiry.len()), (1, 1));
    }

    #[test]
    fn a_users_tokens_are_forgotten_together_and_no_others() {
        let mut tokens = Tokens::default();
        for (number, user) in [(1, "alice"), (2, "bob"), (3, "alice")] {
            tokens.insert(hash(number), user, 1, seconds(0), TTL);
        }
        tokens.remove_user("alice", 2);
        let user = |tokens: &mut Tokens, number| tokens.use_token(&hash(number), seconds(1), TTL);
        assert_eq!(user(&mut tokens, 1), None);
        assert_eq!(user(&mut tokens, 2).as_deref(), Some("bob"));
        assert_eq!(user(&mut tokens, 3), None);
        assert_eq!((tokens.by_user.len(), tokens.users_by_count.len()), (1, 1));
    }

    #[test]
    fn tokens_are_bounded_and_the_oldest_of_the_largest_user_are_evicted() {
        let mut tokens = Tokens::default();
        tokens.insert(hash(usize::MAX), "bob", 1, seconds(0), TTL / 2);
        for number in 0..=MAX_TOKENS {
            let now = Duration::from_millis(number as u64);
            tokens.insert(hash(number), "alice", 1, now, now + TTL);
        }
        assert_eq!(tokens.by_hash.len(), MAX_TOKENS);
        assert_eq!(tokens.by_user["alice"].len(), MAX_TOKENS - 1);
        let now = Duration::from_millis(MAX_TOKENS as u64);
        assert_eq!(tokens.use_token(&hash(1), now, TTL), None);
        assert!(tokens.use_token(&hash(2), now, TTL).is_some());
        assert!(tokens.use_token(&hash(usize::MAX), now, TTL).is_some());

        tokens.insert(hash(0), "bob", 1, 2 * TTL, 3 * TTL);
        assert_eq!(tokens.by_hash.len(), MAX_TOKENS + 1 - MAX_REMOVED_PER_LOGIN);
    }
}
