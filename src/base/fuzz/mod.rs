//! Mutated input for the tests of parsers that read untrusted bytes.
//!
//! Random bytes rarely get past the first length field. So a *mutation* starts as valid bytes and then gets a few
//! changes that tend to confuse parsers. A parser may reject or accept it, but must not panic.
//!
//! `HOLDFAST_FUZZ_RUNS` sets how many mutations each test makes, `HOLDFAST_FUZZ_SEED` the seed of the first one.
//! A failure prints the mutation's seed and bytes. That seed in `HOLDFAST_FUZZ_SEED` repeats it at once.
//! `tests/fuzz` runs the same tests with mutations from libFuzzer.

#[cfg(feature = "libfuzzer")]
mod guided;

use std::panic::{AssertUnwindSafe, catch_unwind, resume_unwind};

use crate::clock::{Entropy, SeededEntropy};

const RUNS: u64 = 4_000;

/// Bytes at which lengths, tags and signs change their meaning, in protobuf and in bincode.
const EDGES: [u8; 12] = [0, 1, 2, 0x7f, 0x80, 0x81, 0xfa, 0xfb, 0xfc, 0xfd, 0xfe, 0xff];

/// Makes mutations of `valid` and passes each to `read`, with its own source of randomness.
pub fn mutations(valid: &[Vec<u8>], read: impl FnMut(&[u8], &dyn Entropy)) {
    mutations_in(RUNS, valid, read);
}

/// As [`mutations`], with `runs` mutations unless the environment sets another number.
pub fn mutations_in(runs: u64, valid: &[Vec<u8>], mut read: impl FnMut(&[u8], &dyn Entropy)) {
    #[cfg(feature = "libfuzzer")]
    guided::run(valid, &mut read);
    let first = first_seed();
    for seed in (0..number("HOLDFAST_FUZZ_RUNS").unwrap_or(runs)).map(|n| first.wrapping_add(n)) {
        let rng = SeededEntropy::new(seed);
        let mut bytes = pick(valid, &rng).clone();
        for _ in 0..=below(5, &rng) {
            mutate(&mut bytes, valid, &rng);
        }
        if let Err(panic) = catch_unwind(AssertUnwindSafe(|| read(&bytes, &rng))) {
            eprintln!("HOLDFAST_FUZZ_SEED={seed}: {}", bytes.escape_ascii());
            resume_unwind(panic);
        }
    }
}

/// `HOLDFAST_FUZZ_SEED`, or a fixed seed.
pub fn first_seed() -> u64 {
    number("HOLDFAST_FUZZ_SEED").unwrap_or(1)
}

fn number(variable: &str) -> Option<u64> {
    std::env::var(variable).ok().map(|text| text.parse().expect("a number"))
}

pub fn below(end: usize, rng: &dyn Entropy) -> usize {
    (rng.random_u64() % end.max(1) as u64) as usize
}

pub fn pick<'a, T>(from: &'a [T], rng: &dyn Entropy) -> &'a T {
    &from[below(from.len(), rng)]
}

fn mutate(bytes: &mut Vec<u8>, others: &[Vec<u8>], rng: &dyn Entropy) {
    let at = below(bytes.len() + 1, rng);
    let end = (at + 1 + below(8, rng)).min(bytes.len());
    match below(8, rng) {
        0 if at < bytes.len() => bytes[at] ^= 1 << below(8, rng),
        1 if at < bytes.len() => bytes[at] = *pick(&EDGES, rng),
        2 => bytes.truncate(at),
        3 => drop(bytes.drain(at.min(end)..end)),
        4 => bytes.insert(at, *pick(&EDGES, rng)),
        // The longest number of either format, without an end.
        5 => drop(bytes.splice(at.min(end)..end, [0xff; 9])),
        6 => {
            let again = bytes[at.min(end)..end].repeat(1 + below(40, rng));
            drop(bytes.splice(at..at, again));
        }
        _ => {
            let other = pick(others, rng);
            let from = below(other.len() + 1, rng);
            bytes.truncate(at);
            bytes.extend_from_slice(&other[from..]);
        }
    }
}

#[test]
fn the_same_seed_makes_the_same_mutation() {
    let valid = [b"one valid text".to_vec(), b"and another one".to_vec()];
    let made = |seed| {
        let rng = SeededEntropy::new(seed);
        let mut bytes = pick(&valid, &rng).clone();
        (0..5).for_each(|_| mutate(&mut bytes, &valid, &rng));
        bytes
    };
    assert_eq!(made(7), made(7));
    let different: std::collections::BTreeSet<_> = (0..100).map(made).collect();
    assert!(different.len() > 90, "{}", different.len());
}
