//! Deliberate defects, enabled one at a time, that check whether the tests notice them.
//!
//! Critical code asks `mutant::is("name")` and misbehaves if that is true. Only a build with debug assertions
//! can return true, for the name in the environment variable `HOLDFAST_MUTANT`. In a release build the function
//! is the constant `false`, and the defect is not compiled.
//!
//! `tests/promises/mutants/table` lists each defect with the test run that must fail because of it.

/// Returns whether the defect `name` is enabled.
#[cfg(debug_assertions)]
pub fn is(name: &str) -> bool {
    static CHOSEN: std::sync::OnceLock<Option<String>> = std::sync::OnceLock::new();
    let chosen = CHOSEN.get_or_init(|| std::env::var("HOLDFAST_MUTANT").ok());
    chosen.as_deref() == Some(name)
}

/// Always false: defects exist in debug builds only.
#[cfg(not(debug_assertions))]
pub const fn is(_name: &str) -> bool {
    false
}
