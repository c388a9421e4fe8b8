//! The scheduler's quantities. Each is one `u64`, because every step of a task computes with them and stores them atomically.

use std::marker::PhantomData;
use std::ops::{Add, AddAssign, Div, Mul, Sub, SubAssign};
use std::sync::atomic::{AtomicU64, Ordering::Relaxed};
use std::time::Duration;

pub(super) trait Quantity: Copy {
    /// What can be added to it.
    type Delta: Quantity;

    fn from_raw(raw: u64) -> Self;
    fn raw(self) -> u64;
}

/// Declares a [`Quantity`] that can be compared, and changed by a `delta`.
macro_rules! quantity {
    ($(#[$doc:meta])* $visibility:vis $name:ident, delta: $delta:ident) => {
        $(#[$doc])*
        #[derive(Debug, Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord)]
        $visibility struct $name(pub u64);

        impl Quantity for $name {
            type Delta = $delta;

            fn from_raw(raw: u64) -> $name {
                $name(raw)
            }

            fn raw(self) -> u64 {
                self.0
            }
        }

        impl Add<$delta> for $name {
            type Output = $name;

            fn add(self, delta: $delta) -> $name {
                $name(self.0 + delta.0)
            }
        }

        impl Sub<$delta> for $name {
            type Output = $name;

            fn sub(self, delta: $delta) -> $name {
                $name(self.0 - delta.0)
            }
        }

        impl AddAssign<$delta> for $name {
            fn add_assign(&mut self, delta: $delta) {
                self.0 += delta.0;
            }
        }

        impl SubAssign<$delta> for $name {
            fn sub_assign(&mut self, delta: $delta) {
                self.0 -= delta.0;
            }
        }
    };
}

/// Lets an amount be multiplied and divided by a number.
macro_rules! scalable {
    ($name:ident) => {
        impl Mul<u64> for $name {
            type Output = $name;

            fn mul(self, factor: u64) -> $name {
                $name(self.0 * factor)
            }
        }

        impl Div<u64> for $name {
            type Output = $name;

            fn div(self, divisor: u64) -> $name {
                $name(self.0 / divisor)
            }
        }
    };
}

quantity! {
    /// A length of time. The *cost* of work is the processor time that it takes.
    pub(super) Nanos, delta: Nanos
}
quantity! {
    /// A reading of the member's monotonic clock.
    pub(super) Moment, delta: Nanos
}
quantity! {
    /// A point in a fair queue's time, which advances by the cost of the work that is served.
    pub(super) VirtualTime, delta: Nanos
}
quantity! {
    /// An amount of a [`Resource`](super::Resource), which defines what one unit is.
    pub Units, delta: Units
}
scalable!(Nanos);
scalable!(Units);

impl Nanos {
    pub const ZERO: Nanos = Nanos(0);

    pub const fn from_micros(micros: u64) -> Nanos {
        Nanos(micros * 1_000)
    }

    pub const fn from_millis(millis: u64) -> Nanos {
        Nanos::from_micros(millis * 1_000)
    }

    pub const fn from_secs(secs: u64) -> Nanos {
        Nanos::from_millis(secs * 1_000)
    }

    /// This much time on the runtime's threads.
    pub const fn of_runtime(self) -> Units {
        Units(self.0)
    }
}

impl Moment {
    pub fn since_origin(self) -> Duration {
        Duration::from_nanos(self.0)
    }

    /// Zero if `earlier` is later.
    pub fn since(self, earlier: Moment) -> Nanos {
        Nanos(self.0.saturating_sub(earlier.0))
    }

    pub fn abs_diff(self, other: Moment) -> Nanos {
        Nanos(self.0.abs_diff(other.0))
    }
}

impl VirtualTime {
    pub fn saturating_sub(self, cost: Nanos) -> VirtualTime {
        VirtualTime(self.0.saturating_sub(cost.0))
    }
}

impl Units {
    pub(super) const ZERO: Units = Units(0);

    pub(super) const fn cost_at(self, unit_cost: Nanos) -> Nanos {
        Nanos(self.0 * unit_cost.0)
    }
}

/// A shared quantity. Access is relaxed, because each is either an estimate or changed under the lock of its resource.
#[derive(Default)]
pub(super) struct Atomic<Q>(AtomicU64, PhantomData<Q>);

impl<Q: Quantity> Atomic<Q> {
    pub fn new(value: Q) -> Atomic<Q> {
        Atomic(AtomicU64::new(value.raw()), PhantomData)
    }

    pub fn get(&self) -> Q {
        Q::from_raw(self.0.load(Relaxed))
    }

    pub fn set(&self, value: Q) {
        self.0.store(value.raw(), Relaxed);
    }

    /// Leaves zero.
    pub fn take(&self) -> Q {
        Q::from_raw(self.0.swap(0, Relaxed))
    }

    pub fn add(&self, delta: Q::Delta) {
        self.0.fetch_add(delta.raw(), Relaxed);
    }

    pub fn sub(&self, delta: Q::Delta) {
        self.0.fetch_sub(delta.raw(), Relaxed);
    }

    /// Returns the new value.
    pub fn raise_to(&self, least: Q) -> Q {
        Q::from_raw(self.0.fetch_max(least.raw(), Relaxed).max(least.raw()))
    }
}
