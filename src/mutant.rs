//! Deliberate defects, enabled one at a time, that check whether the tests notice them.
//!
//! Critical code asks `mutant::is("name")` and misbehaves if that is true. Only a build with the Cargo feature
//! `mutants` can return true, for the name in the environment variable `HOLDFAST_MUTANT`. In any other build the
//! function is the constant `false`.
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
pub const fn is(_name: &str) -> bool {
    false
}
