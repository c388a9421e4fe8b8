//! Tests of the rules: a correct history passes, and each defect injected into it is found.

mod agreement;
mod keys;
mod leases;
mod locks;
mod membership;
mod order;
mod polls;
mod renewals;
mod runs;
mod scenario;
mod sessions;
mod tenures;
mod watches;
