//! Runs several cells, each in its own process, optionally in parallel.

use std::collections::VecDeque;
use std::path::{Path, PathBuf};
use std::process::{Child, Command};
use std::str::FromStr;

use clap::{Args, ValueEnum};

use crate::cell::{Cell, Fault, Workload};
use crate::verdict::Judgement;
use crate::{Options, nemesis, rotation};

/// An invalid cell is repeated alone and for this many times as long, so that a fault that takes effect by chance does.
const RETRY_FACTOR: u64 = 2;

/// The exit code of an invalid run: too little load, or a fault that had no effect.
const INVALID: u8 = 3;

#[derive(Args)]
pub struct Matrix {
    /// WORKLOAD:FAULT[@MEMBERS][+mixed][+plain], with spaces between them.
    #[arg(long, required_unless_present_any = ["turn", "all"], default_value = "")]
    cells: String,
    /// Without --cells: run the fourteen cells of this turn of the rotation.
    #[arg(long)]
    turn: Option<usize>,
    /// How many turns run, beginning with --turn.
    #[arg(long, default_value_t = 1, value_parser = clap::value_parser!(u8).range(1..))]
    turns: u8,
    /// Run all turns of the rotation: every workload under every fault.
    #[arg(long, conflicts_with_all = ["cells", "turn"])]
    all: bool,
    /// Where the records go, a directory each.
    #[arg(long)]
    out: PathBuf,
    /// How many run at the same time.
    #[arg(long, default_value_t = 1)]
    at_once: usize,
    /// WORKLOAD:RULE, separated by spaces, for a mutant: each cell must find
    /// this rule violated, or the check is defective.
    #[arg(long, default_value = "")]
    expect_violated: String,
    #[command(flatten)]
    options: Options,
}

/// Runs the cells and returns the worst exit code: violated, then could not be run, then invalid.
/// An invalid cell is run once more, alone and in its own folder, because the machine may have been
/// too slow for several. If violations are expected, returns 0 when every cell has its expected
/// ones, and otherwise 1.
///
/// # Errors
///
/// If the list of cells is invalid, or a child process cannot be started.
pub fn run(matrix: &Matrix) -> Result<u8, String> {
    let cells: Result<Vec<Cell>, String> =
        matrix.cells.split_whitespace().map(str::parse).collect();
    let mut cells = cells?;
    let expected: Result<Vec<ExpectedViolation>, String> =
        matrix.expect_violated.split_whitespace().map(str::parse).collect();
    let expected = expected?;
    if cells.is_empty() {
        cells = match matrix.turn {
            Some(turn) => (turn..).take(matrix.turns.into()).flat_map(rotation::turn).collect(),
            None if matrix.all => rotation::all(),
            None => return Err("--cells names no cell".to_owned()),
        };
        rotation::print_unsupported();
    }
    let mut waiting: VecDeque<(Cell, bool)> = cells.iter().map(|cell| (*cell, false)).collect();
    let mut running: Vec<(Cell, bool, Child)> = Vec::new();
    let mut outcomes = Vec::new();
    let longer =
        Options { seconds: matrix.options.seconds * RETRY_FACTOR, ..matrix.options.clone() };
    let dir = |cell: Cell, is_retry| {
        matrix.out.join(format!("{}{}", cell.file_name(), if is_retry { "-again" } else { "" }))
    };
    loop {
        while let Some((cell, is_retry)) = waiting.front().copied()
            && running.len() < if is_retry { 1 } else { matrix.at_once.max(1) }
            && !running.iter().any(|(_, is_retry, _)| *is_retry)
        {
            waiting.pop_front();
            let options = if is_retry { &longer } else { &matrix.options };
            running.push((cell, is_retry, start(cell, &dir(cell, is_retry), options)?));
        }
        if running.is_empty() {
            break;
        }
        let mut ended = Vec::new();
        for (index, (_, _, child)) in running.iter_mut().enumerate() {
            if let Some(status) = child.try_wait().map_err(|e| e.to_string())? {
                ended.push((index, status.code()));
            }
        }
        for (index, code) in ended.into_iter().rev() {
            let (cell, is_retry, _) = running.remove(index);
            if code == Some(i32::from(INVALID)) && !is_retry {
                println!("{cell}: invalid run, repeating it");
                waiting.push_back((cell, true));
            } else {
                outcomes.push((cell, code, Judgement::read_from(&dir(cell, is_retry))));
            }
        }
        // Polls, because the standard library cannot wait for any one of several children.
        std::thread::sleep(std::time::Duration::from_millis(100));
    }
    println!("\n{:<32} {:<17} acknowledged", "cell", "outcome");
    let acknowledged =
        |judgement: &Option<Judgement>| judgement.as_ref().map_or(0, |j| j.acknowledged);
    for (cell, code, judgement) in &outcomes {
        let acknowledged = acknowledged(judgement);
        let outcome = match code {
            Some(0) if judgement.as_ref().is_some_and(|it| !it.invalid.is_empty()) => "left out",
            Some(0) => "passed",
            Some(1) => "VIOLATED",
            Some(3) => "INVALID",
            _ => "could not be run",
        };
        println!("{:<32} {outcome:<17} {acknowledged:>12}", cell.to_string());
    }
    let operations: usize = outcomes.iter().map(|(.., judgement)| acknowledged(judgement)).sum();
    println!("{operations} operations were checked");
    if !expected.is_empty() {
        let missed = outcomes.iter().filter(|(cell, _, judgement)| {
            let violations = judgement.as_ref().map_or(&[][..], |j| &j.violations);
            !has_expected_violations(cell.workload, violations, &expected)
        });
        let missed: Vec<String> = missed.map(|(cell, ..)| cell.to_string()).collect();
        match missed.is_empty() {
            true => println!("all expected violations were found"),
            false => println!("EXPECTED VIOLATION NOT FOUND: {}", missed.join(" ")),
        }
        return Ok(u8::from(!missed.is_empty()));
    }
    let codes: Vec<Option<i32>> = outcomes.iter().map(|(_, code, _)| *code).collect();
    Ok(worst_exit_code(&codes))
}

/// A rule that a workload must find violated. `rule` is the text before a violation's first colon.
struct ExpectedViolation {
    workload: Workload,
    rule: String,
}

impl FromStr for ExpectedViolation {
    type Err = String;

    fn from_str(text: &str) -> Result<ExpectedViolation, String> {
        let (workload, rule) =
            text.split_once(':').ok_or("--expect-violated takes WORKLOAD:RULE")?;
        Ok(ExpectedViolation {
            workload: Workload::from_str(workload, false)?,
            rule: rule.to_owned(),
        })
    }
}

/// Whether violations are expected of `workload`, and all of them were found.
fn has_expected_violations(
    workload: Workload,
    violations: &[String],
    expected: &[ExpectedViolation],
) -> bool {
    let mut rules = expected.iter().filter(|e| e.workload == workload).peekable();
    let is_broken = |e: &ExpectedViolation| {
        violations.iter().any(|v| v.split_once(':').is_some_and(|(rule, _)| rule == e.rule))
    };
    rules.peek().is_some() && rules.all(is_broken)
}

/// The worst of these exit codes: violated, then could not be run, then invalid.
pub fn worst_exit_code(codes: &[Option<i32>]) -> u8 {
    let any = |wanted| codes.contains(&Some(wanted));
    let broken = codes.iter().any(|code| !matches!(code, Some(0 | 1 | 3)));
    match (any(1), broken, any(3)) {
        (true, ..) => 1,
        (_, true, _) => crate::COULD_NOT_RUN,
        (_, _, true) => INVALID,
        _ => 0,
    }
}

/// Starts the run of a cell, which leaves its record in `dir`.
///
/// # Errors
///
/// If a child process cannot be started.
fn start(cell: Cell, dir: &Path, options: &Options) -> Result<Child, String> {
    let current_exe = std::env::current_exe().map_err(|e| e.to_string())?;
    let (workload, fault) = cell.names();
    let mut command = Command::new(current_exe);
    command.args(["run", "--workload", &workload, "--fault", &fault, "--out"]);
    command.arg(dir);
    command.args(["--seconds", &options.seconds.to_string()]);
    command.args(["--members", &cell.members.unwrap_or(options.members).to_string()]);
    if let Some(seed) = options.seed {
        command.args(["--seed", &seed.to_string()]);
    }
    let dynamic = nemesis::dynamic_program().filter(|_| cell.fault == Fault::ClockJump);
    if let Some(binary) = dynamic.as_ref().or(options.binary.as_ref()) {
        command.arg("--binary").arg(binary);
    }
    if let Some(count) = options.least_acknowledged {
        command.args(["--least-acknowledged", &count.to_string()]);
    }
    if let Some(rate) = options.rate {
        command.args(["--rate", &rate.to_string()]);
    }
    if cell.mixed {
        command.arg("--mixed");
    }
    if cell.plain {
        command.arg("--plain");
    }
    if options.floods {
        command.arg("--floods");
    }
    if let Some(mutant) = &options.mutant {
        command.args(["--mutant", mutant]);
    }
    if options.excuse_busy_machine {
        command.arg("--excuse-busy-machine");
    }
    command.spawn().map_err(|e| format!("{cell}: {e}"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_violation_of_the_expected_rule_counts() {
        let expected = ["lock:NoGhost", "register:stale"].map(|text| text.parse().expect("a rule"));
        let found = |workload, violation: &str| {
            has_expected_violations(workload, &[violation.to_owned()], &expected)
        };
        assert!(found(Workload::Lock, "NoGhost: h/q/3/7 stayed"));
        assert!(!found(Workload::Lock, "Fencing: NoGhost"));
        assert!(found(Workload::Register, "stale: a read"));
        assert!(!found(Workload::Register, "NoGhost: h/q/3/7 stayed"));
        assert!(!found(Workload::Election, "NoGhost: not expected of this workload"));
    }
}
