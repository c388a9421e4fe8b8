//! The applied users and roles, as proposals need them without locking the machine.

use std::sync::atomic::{AtomicU64, Ordering};

use arc_swap::ArcSwap;

use holdfast_base::mutant;
use holdfast_state_machine::{Auth, Machine, Principal};

pub struct AuthTable {
    pub table: ArcSwap<Auth>,
    /// The latest revision at which a login may have ended. Written before `table`.
    pub logins_ended_at: AtomicU64,
}

impl AuthTable {
    pub fn new(machine: &Machine) -> AuthTable {
        AuthTable {
            table: ArcSwap::new(machine.auth().clone()),
            logins_ended_at: AtomicU64::new(machine.auth().revision()),
        }
    }

    /// `principal` at the latest revision of users and roles, if its login is certain to be valid there.
    pub fn refreshed(&self, mut principal: Option<Principal>) -> Option<Principal> {
        if let Some(Principal::User { auth_revision, .. }) = &mut principal {
            // Read in the opposite order of their writes.
            let latest = self.table.load().revision();
            let mut logins_ended_at = self.logins_ended_at.load(Ordering::SeqCst);
            if mutant::is("ended-login-refreshed") {
                logins_ended_at = 0;
            }
            if (logins_ended_at..latest).contains(auth_revision) {
                *auth_revision = latest;
            }
        }
        principal
    }
}
