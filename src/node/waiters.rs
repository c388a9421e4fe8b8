//! Calls that wait on this member until their key is first in its queue.

use std::collections::HashMap;
use std::sync::Mutex;

use bytes::Bytes;
use tokio::sync::watch;

use holdfast_base::mutant;
use holdfast_base::sync::locked;
use holdfast_state_machine::Effect;

/// The moment when a key became the first of its queue.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct BecameFirst {
    /// The key's create revision. It distinguishes the key from an earlier one with the same name.
    pub create_revision: i64,
    /// The store's revision at that moment.
    pub revision: i64,
}

/// What a waiting call receives about its key.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct KeyStatus {
    /// When the key last became the first.
    pub became_first: Option<BecameFirst>,
    /// Incremented with every change that may concern the key.
    pub count: u64,
}

/// The waiting calls by key. Updated in log order while entries are applied.
#[derive(Default)]
pub struct Waiters {
    by_key: Mutex<HashMap<Bytes, (usize, watch::Sender<KeyStatus>)>>,
}

/// A waiting call. Unregistered when dropped.
pub struct Waiter<'a> {
    waiters: &'a Waiters,
    key: Bytes,
    pub key_status: watch::Receiver<KeyStatus>,
}

impl Waiters {
    /// Registers a call that waits for `key`. Call this before proposing the command that may create the key,
    /// so that no update is missed.
    pub fn listen(&self, key: Bytes) -> Waiter<'_> {
        let mut by_key = locked(&self.by_key);
        let (listeners, key_status) = by_key.entry(key.clone()).or_default();
        *listeners += 1;
        let key_status = key_status.subscribe();
        Waiter { waiters: self, key, key_status }
    }

    /// Passes the effects of an entry to the calls concerned. `revision`: the store's revision after the
    /// entry.
    pub fn on_effects(&self, effects: &[Effect], revision: i64) {
        if effects.is_empty() {
            return;
        }
        let by_key = locked(&self.by_key);
        if by_key.is_empty() {
            return;
        }
        for effect in effects {
            if mutant::is("waiter-unwoken")
                && revision % 4 == 0
                && matches!(effect, Effect::QueueHead { .. })
            {
                continue;
            }
            let (key, became_first) = match effect {
                Effect::QueueHead { key, create_revision, lease_alive: _ } => {
                    (key, Some(BecameFirst { create_revision: *create_revision, revision }))
                }
                Effect::QueueLeft { key, .. }
                | Effect::PlaceChanged { key }
                | Effect::Released { key, .. } => (key, None),
                Effect::LeaseHeld { .. }
                | Effect::LeaseEnded { .. }
                | Effect::RequestChanged { .. } => continue,
            };
            if let Some((_, sender)) = by_key.get(key) {
                sender.send_modify(|key_status| {
                    key_status.became_first = became_first.or(key_status.became_first);
                    key_status.count += 1;
                });
            }
        }
    }

    /// For tests: the number of keys with waiting calls.
    pub fn keys(&self) -> usize {
        locked(&self.by_key).len()
    }

    /// Wakes all calls to check their keys again, because a snapshot has replaced the state.
    pub fn on_installed(&self) {
        for (_, sender) in locked(&self.by_key).values() {
            sender.send_modify(|key_status| key_status.count += 1);
        }
    }
}

impl Drop for Waiter<'_> {
    fn drop(&mut self) {
        let mut by_key = locked(&self.waiters.by_key);
        if let Some((listeners, _)) = by_key.get_mut(&self.key) {
            *listeners -= 1;
            if *listeners == 0 {
                by_key.remove(&self.key);
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_call_concerned_is_woken_and_no_entry_remains() {
        let waiters = Waiters::default();
        let first = waiters.listen(Bytes::from_static(b"m/1"));
        let second = waiters.listen(Bytes::from_static(b"m/2"));
        let head = Effect::QueueHead {
            key: Bytes::from_static(b"m/2"),
            create_revision: 7,
            lease_alive: true,
        };
        waiters.on_effects(&[head], 9);
        assert!(!first.key_status.has_changed().expect("the sender is not dropped"));
        assert_eq!(
            second.key_status.borrow().became_first,
            Some(BecameFirst { create_revision: 7, revision: 9 })
        );
        drop((first, second));
        assert!(locked(&waiters.by_key).is_empty());
    }
}
