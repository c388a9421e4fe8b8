//! Environment variables that scale or replay a test.

/// A number that the environment may set.
///
/// # Panics
///
/// If it is set to something else.
pub fn size(name: &str, default: usize) -> usize {
    match std::env::var(name) {
        Ok(number) => number.parse().unwrap_or_else(|_| panic!("{name} is a number")),
        Err(_) => default,
    }
}

/// The seed of a test's random choices: the variable `SEED`, else 1.
///
/// # Panics
///
/// If it is set to something else than a number.
pub fn seed() -> u64 {
    match std::env::var("SEED") {
        Ok(seed) => seed.parse().expect("SEED is a number"),
        Err(_) => 1,
    }
}
