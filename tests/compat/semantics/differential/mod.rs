//! Random operations, answered by Holdfast as by etcd.
//!
//! ```text
//! generate    a seed becomes a sequence of operations     operation, show
//! pair        does them on both clusters                  side: one cluster; watches: the streams
//! answer      what must be equal in two responses        duplicates: what etcd is not asked
//! shrink      makes a failing sequence short
//! ```
//!
//! Operations are made one at a time, each at a random one of three members, so every answer is
//! determined and every field of it is compared, except where [`answer`] names the reason. After
//! each round the leases, the whole store at every revision, and the whole history must be equal;
//! then both clusters are emptied for the next.

mod answer;
mod duplicates;
mod generate;
mod operation;
mod pair;
mod show;
mod shrink;
mod side;
mod watches;

use std::fmt::Write;
use std::str::FromStr;

use generate::operations;
use pair::{Pair, Stopped};
use shrink::{Failing, Shrinker, no_answer};
use watches::{Difference, Failure};

/// Replays rounds from this seed on; each round's is one more than the last one's.
const SEED: &str = "HOLDFAST_DIFFERENTIAL_SEED";

/// How many operations to do in all.
const OPS: &str = "HOLDFAST_DIFFERENTIAL_OPS";

const DEFAULT_OPS: usize = 10_000;

/// `.ci/run search` uses others.
const FIXED_SEED: u64 = 1;

/// The number of operations after which both clusters are compared in full and reset.
const ROUND_OPS: usize = 250;

/// How often in one test a round may be repeated because a member gave no comparable answer, as
/// after a leader change on an overloaded machine.
const MAX_INTERRUPTIONS: usize = 3;

/// The number of operations between progress lines.
const REPORT_EVERY: usize = 10_000;

/// Limits on the context and on the differing text that are shown of two answers.
const CONTEXT_LINES: usize = 12;
const MAX_LINES: usize = 40;
const MAX_CHARACTERS: usize = 300;

#[tokio::test]
#[ignore = "needs etcd"]
async fn random_operations_get_the_answers_that_etcd_gives() {
    let ops = from_environment(OPS).unwrap_or(DEFAULT_OPS);
    let seed = from_environment(SEED).unwrap_or(FIXED_SEED);
    println!("{ops} operations, {SEED}={seed}");
    Run { seed, ops }.check().await;
}

fn from_environment<T: FromStr>(variable: &str) -> Option<T> {
    let text = std::env::var(variable).ok()?;
    Some(text.parse().unwrap_or_else(|_| panic!("{variable}={text} is not a valid number")))
}

/// Rounds one after the other on the same clusters.
struct Run {
    seed: u64,
    ops: usize,
}

impl Run {
    async fn check(&self) {
        let mut pair = Pair::start().await;
        let (mut done, mut seed, mut interruptions) = (0, self.seed, 0);
        let mut is_empty = true;
        while done < self.ops {
            let round = operations(seed, ROUND_OPS.min(self.ops - done));
            let outcome = match is_empty {
                true => pair.run(&round).await,
                false => match pair.reset().await {
                    Ok(()) => pair.run(&round).await,
                    stopped => stopped,
                },
            };
            is_empty = false;
            match outcome {
                Ok(()) => {
                    let before = done;
                    (done, seed) = (done + round.len(), seed.wrapping_add(1));
                    if done / REPORT_EVERY > before / REPORT_EVERY {
                        println!("{done} of {} operations", self.ops);
                    }
                }
                Err(Stopped { operations: shown, failure }) => {
                    let (difference, requires_response) = match failure {
                        Failure::Difference(difference) => (difference, false),
                        Failure::Interrupted(interrupted) => {
                            println!("interrupted in the round of seed {seed}: {interrupted}");
                            interruptions += 1;
                            if interruptions <= MAX_INTERRUPTIONS {
                                pair = Pair::start().await;
                                is_empty = true;
                                continue;
                            }
                            (no_answer(&interrupted), true)
                        }
                    };
                    println!("a difference in the round of seed {seed}, shrinking it");
                    let long = format!("{SEED}={} {OPS}={}", self.seed, done + round.len());
                    let found = Failing { operations: round, shown, difference };
                    panic!("{}", report(found, pair, requires_response, seed, &long).await);
                }
            }
        }
    }
}

/// Shrinks a round that showed a difference, and describes how to replay it: with the round's seed
/// or, if it depends on earlier rounds, as in `long`.
async fn report(
    found: Failing,
    pair: Pair,
    requires_response: bool,
    seed: u64,
    long: &str,
) -> String {
    let round = &found.operations;
    let mut replay = format!("{SEED}={seed} {OPS}={}", round.len());
    let mut shrinker = Shrinker::new(None).requires_response(requires_response);
    let again = match shrinker.reproduce(round).await {
        Some(again) => {
            if shrinker.reproduce(round).await.is_none() {
                shrinker = shrinker.always_fresh();
            }
            Some(again)
        }
        None => {
            long.clone_into(&mut replay);
            shrinker = Shrinker::new(Some(pair)).requires_response(requires_response);
            shrinker.reproduce(round).await
        }
    };
    let mut text = String::new();
    let shortest = match again {
        Some(again) => {
            let shortest = shrinker.shrink(again).await;
            writeln!(text, "Holdfast differs from etcd; shrunk in {} tries:", shrinker.tries)
                .expect("writing to a string");
            shortest
        }
        None => {
            text.push_str("Holdfast differed from etcd once, and not when tried again:\n");
            found
        }
    };
    text.push('\n');
    for (nth, line) in (1..).zip(&shortest.shown) {
        writeln!(text, "{nth:>4}  {line}").expect("writing to a string");
    }
    text.push_str(&described(&shortest.difference));
    write!(text, "\nreplay: {replay}\n").expect("writing to a string");
    text
}

/// The lines of the two answers from the first that differs to the last.
fn described(difference: &Difference) -> String {
    let etcd: Vec<&str> = difference.etcd.lines().collect();
    let holdfast: Vec<&str> = difference.holdfast.lines().collect();
    let before = etcd.iter().zip(&holdfast).take_while(|(a, b)| a == b).count();
    let ends = etcd[before..].iter().rev().zip(holdfast[before..].iter().rev());
    let after = ends.take_while(|(a, b)| a == b).count();
    let what: String = difference.what.chars().take(MAX_CHARACTERS).collect();
    let mut text = format!("\ndifferent: {what}\n");
    for line in &etcd[before.saturating_sub(CONTEXT_LINES)..before] {
        writeln!(text, "             {line}").expect("writing to a string");
    }
    for (name, lines) in [("etcd", &etcd), ("holdfast", &holdfast)] {
        let own = &lines[before..lines.len() - after];
        for line in own.iter().take(MAX_LINES) {
            writeln!(text, "  {name:>9}: {line}").expect("writing to a string");
        }
        if own.len() > MAX_LINES {
            writeln!(text, "  {name:>9}: ... {} lines", own.len()).expect("writing to a string");
        }
    }
    text
}

#[test]
fn a_difference_is_described_by_the_lines_that_differ() {
    let difference = Difference {
        what: "get".to_owned(),
        etcd: "a\nb\nc\nd".to_owned(),
        holdfast: "a\nx\nd".to_owned(),
    };
    let expected =
        "\ndifferent: get\n             a\n       etcd: b\n       etcd: c\n   holdfast: x\n";
    assert_eq!(described(&difference), expected);
}
