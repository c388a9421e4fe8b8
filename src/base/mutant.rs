//! Deliberate defects, enabled one at a time, that check whether the tests notice them.
//!
//! Critical code asks `mutant::is("name")` and misbehaves if that is true. Only a build with the Cargo feature
//! `mutants` can return true, for the name in the environment variable `HOLDFAST_MUTANT`. In any other build the function
//! is the constant `false`.
//!
//! Each defect is a statement of its own, `if mutant::is("name") { ... }`, without `else` and with further conditions
//! only after `&&`. A reader can skip that statement, and what remains is the plain rule.
//!
//! `tests/mutants/table` lists each defect with the test run that must fail because of it.

/// Returns whether the defect `name` is enabled.
#[cfg(feature = "mutants")]
pub fn is(name: &str) -> bool {
    static CHOSEN: std::sync::OnceLock<Option<String>> = std::sync::OnceLock::new();
    let chosen = CHOSEN.get_or_init(|| std::env::var("HOLDFAST_MUTANT").ok());
    chosen.as_deref() == Some(name)
}

/// Always false: this build has no deliberate defects.
#[cfg(not(feature = "mutants"))]
#[inline]
pub const fn is(_name: &str) -> bool {
    false
}
