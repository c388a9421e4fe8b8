//! Finds out whether another cluster has replaced the client's own.
//!
//! In each of many rounds, most endpoints must answer as the new cluster. One stray member cannot achieve that: in a
//! list it is no majority, and behind a proxy some connection reaches a true member, whose answer or silence fails the
//! round. `docs/reference/session-specification.md` has the rule, which is the same in all languages.

use std::collections::BTreeSet;
use std::net::SocketAddr;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use http::Uri;
use tokio::task::JoinSet;
use tokio::time::sleep;

use super::Dialer;
use super::census::{Answers, Census};
use crate::flight::locked;

const ROUNDS: usize = 16;
const ROUND_PAUSE: Duration = Duration::from_millis(500);

pub(crate) struct Inquiry {
    pub old: String,
    pub new: String,
    /// The endpoints and addresses at which any connection has reached the old cluster meanwhile.
    reached_old: Mutex<BTreeSet<(String, SocketAddr)>>,
}

impl Inquiry {
    pub fn new(old: String, new: String) -> Arc<Inquiry> {
        Arc::new(Inquiry { old, new, reached_old: Mutex::default() })
    }

    /// Whether all rounds pass, each within `limit` and at the `urls` of its time.
    pub async fn passes(
        self: &Arc<Self>,
        dialer: &Dialer,
        urls: impl Fn() -> Vec<Uri>,
        limit: Duration,
    ) -> bool {
        let mut stragglers = JoinSet::new();
        for _ in 0..ROUNDS {
            let mut census = Census::begin(dialer, &urls(), limit);
            let mut has_passed = false;
            while !has_passed && self.advance(&mut census).await {
                let counting =
                    census.answers.iter().filter(|(url, it)| self.counts(url, it)).count();
                has_passed = 2 * counting > census.answers.len();
            }
            // A slow member of the old cluster must still be noticed.
            let inquiry = self.clone();
            stragglers.spawn(async move { while inquiry.advance(&mut census).await {} });
            if !has_passed {
                return false;
            }
            sleep(ROUND_PAUSE).await;
        }
        true
    }

    /// Notes that a connection has reached the cluster `name`.
    pub fn note(&self, url: &Uri, address: SocketAddr, name: &str) {
        if name == self.old {
            locked(&self.reached_old).insert((url.to_string(), address));
        }
    }

    pub fn has_reached_old(&self) -> bool {
        !locked(&self.reached_old).is_empty()
    }

    async fn advance(&self, census: &mut Census) -> bool {
        let has_advanced = census.advance().await;
        for (url, answers) in &census.answers {
            for (address, name) in answers {
                if let Ok(name) = name {
                    self.note(url, *address, name);
                }
            }
        }
        has_advanced
    }

    /// Whether an endpoint answers as the new cluster.
    fn counts(&self, url: &Uri, answers: &Answers) -> bool {
        let reached_old = locked(&self.reached_old);
        let mut old = 0;
        let mut new = Vec::new();
        for (address, name) in answers {
            if reached_old.contains(&(url.to_string(), *address)) {
                old += 1;
            } else if name.as_ref().is_ok_and(|name| *name == self.new) {
                new.push(address);
            }
        }
        // One family is enough, because members often listen on only one.
        let has_most = |is_ipv4| {
            let asked = answers.iter().filter(|(it, _)| it.is_ipv4() == is_ipv4).count();
            2 * new.iter().filter(|it| it.is_ipv4() == is_ipv4).count() > asked
        };
        (has_most(true) || has_most(false)) && new.len() > old
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::route::silent;

    /// Each letter is an address: `n` answers as new, `o` did as old before, and `s` is silent. Capitals have IPv6.
    fn counts(letters: &str) -> bool {
        let inquiry = Inquiry::new("1-1".to_owned(), "1-2".to_owned());
        let url = Uri::from_static("http://members:2379");
        let mut answers = Answers::new();
        for (port, letter) in letters.char_indices() {
            let host = if letter.is_uppercase() { "[::1]" } else { "127.0.0.1" };
            let address = format!("{host}:{port}").parse().unwrap();
            if "oO".contains(letter) {
                inquiry.note(&url, address, "1-1");
            }
            answers.push((
                address,
                if "sS".contains(letter) { Err(silent()) } else { Ok("1-2".to_owned()) },
            ));
        }
        inquiry.counts(&url, &answers)
    }

    #[test]
    fn a_name_counts_only_with_most_of_its_addresses() {
        for letters in ["n", "nns", "nno", "nS", "sssNNS"] {
            assert!(counts(letters), "{letters}");
        }
        for letters in ["", "s", "o", "ns", "nss", "noo", "ooN", "nO"] {
            assert!(!counts(letters), "{letters}");
        }
    }
}
