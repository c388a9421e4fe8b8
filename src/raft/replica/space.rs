//! The size and the alarms of the applied state.

use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};

use holdfast_state_machine::{AlarmKinds, Machine};

/// The size and the alarms of the state machine, readable without locking it.
#[derive(Debug, Default)]
pub struct Space {
    pub used_bytes: AtomicU64,
    pub no_space: AtomicBool,
    pub corrupt: AtomicBool,
}

impl Space {
    /// Copies the values of `machine`. Called after each applied entry.
    pub fn record(&self, machine: &Machine) {
        let AlarmKinds { no_space, corrupt } = machine.alarm_kinds();
        self.used_bytes.store(machine.used_bytes(), Ordering::Relaxed);
        self.no_space.store(no_space, Ordering::Relaxed);
        self.corrupt.store(corrupt, Ordering::Relaxed);
    }

    /// The size of keys, history and leases, as of the newest entry applied here.
    pub fn used_bytes(&self) -> u64 {
        self.used_bytes.load(Ordering::Relaxed)
    }

    /// Whether the alarm NOSPACE is raised.
    pub fn is_alarmed(&self) -> bool {
        self.no_space.load(Ordering::Relaxed)
    }

    pub fn alarm_kinds(&self) -> AlarmKinds {
        AlarmKinds {
            no_space: self.no_space.load(Ordering::Relaxed),
            corrupt: self.corrupt.load(Ordering::Relaxed),
        }
    }
}
