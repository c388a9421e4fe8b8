//! A soak test: one cluster runs under all faults for hours, while cells of the rotation run beside
//! it one after another.
//!
//! The result is one table, `soak.md`. It is rewritten after every cell, so it exists however the
//! soak ends.

use std::fmt::Write;
use std::fs;
use std::path::Path;
use std::time::{Duration, Instant};

use clap::Args;

use crate::Options;
use crate::cell::{Cell, Fault, Workload};
use crate::matrix::{INVALID, start, worst_exit_code};
use crate::record::HISTORY;
use crate::resources::Trend;
use crate::rotation;
use crate::verdict::{Judgement, Verdict};

const TABLE: &str = "soak.md";

/// The cell that lasts for the whole time.
const LONG: Cell = Cell {
    workload: Workload::Register,
    fault: Fault::All,
    members: None,
    mixed: false,
    plain: false,
};

/// How many revisions the long cell's members keep: more than a member's witness misses while that
/// member is down.
const RETENTION: u32 = 30_000;

/// The initial estimate of the time to set up and check a cell. The longest measured time replaces
/// it once that is larger.
const CELL_OVERHEAD: Duration = Duration::from_secs(20);

#[derive(Args, Clone)]
pub struct Soak {
    /// How long the long cell's clients work, and for how long other cells run beside it.
    #[arg(long)]
    seconds: u64,
    /// Where the records go, a directory each, and the table.
    #[arg(long)]
    out: std::path::PathBuf,
    /// Calls a second of the long cell.
    #[arg(long, default_value_t = 300)]
    rate: u32,
    /// How long the clients of each other cell work.
    #[arg(long, default_value_t = 45)]
    cell_seconds: u64,
    /// The turn of the rotation that the other cells begin with.
    #[arg(long, default_value_t = 0)]
    turn: usize,
    /// The seed for all random choices; random for each cell if not given.
    #[arg(long)]
    seed: Option<u64>,
    /// The program under test: HOLDFAST_BIN or the newest build, if not given.
    #[arg(long)]
    binary: Option<std::path::PathBuf>,
    /// As in `run`, for the other cells. They share the machine with the long one.
    #[arg(long)]
    least_acknowledged: Option<usize>,
}

/// Runs the soak and returns the worst exit code, as `matrix` does. An invalid cell is run once
/// more after the long cell has ended, because some reach their load only when they run alone.
///
/// # Errors
///
/// If a child process cannot be started, or the table cannot be written.
pub fn run(soak: &Soak) -> Result<u8, String> {
    let until = Instant::now() + Duration::from_secs(soak.seconds);
    let options = Options {
        seconds: soak.cell_seconds,
        members: crate::cell::DEFAULT_MEMBERS,
        seed: soak.seed,
        binary: soak.binary.clone(),
        least_acknowledged: soak.least_acknowledged,
        rate: None,
        retention: None,
        treat_serializable_as_linearizable: false,
    };
    let long_options = Options {
        seconds: soak.seconds,
        least_acknowledged: None,
        rate: Some(soak.rate),
        retention: Some(RETENTION),
        ..options.clone()
    };
    let long_dir = soak.out.join("long");
    let mut long = start(LONG, &long_dir, &long_options)?;
    let mut table = Table::default();
    let mut longest = Duration::from_secs(soak.cell_seconds) + CELL_OVERHEAD;
    for cell in (soak.turn..).flat_map(rotation::turn) {
        let began = Instant::now();
        if began + longest >= until {
            break;
        }
        run_cell(cell, &options, &soak.out, &mut table)?;
        longest = longest.max(began.elapsed());
    }
    let status = long.wait().map_err(|e| e.to_string())?;
    table.long = Judgement::read_from(&long_dir);
    table.long_code = Some(status.code());
    table.write(&soak.out)?;
    for cell in table.invalid() {
        println!("{cell}: invalid run, repeating it alone");
        run_cell(cell, &options, &soak.out, &mut table)?;
    }
    println!("\n{}", table.text());
    Ok(table.code())
}

/// Runs a short cell to its end, and writes the table with its result.
fn run_cell(cell: Cell, options: &Options, out: &Path, table: &mut Table) -> Result<(), String> {
    let number = 1 + table.rows.iter().map(|row| row.codes.len()).sum::<usize>();
    let dir = out.join(format!("{number:03}-{}", cell.file_name()));
    let code = start(cell, &dir, options)?.wait().map_err(|e| e.to_string())?.code();
    if code == Some(0) {
        // Hours of histories take many GiB. Keep the verdict, the nemesis log and the report.
        fs::remove_file(dir.join(HISTORY)).map_err(|e| format!("{}: {e}", dir.display()))?;
    }
    table.add(cell, code, Judgement::read_from(&dir).as_ref());
    table.write(out)
}

/// The results of all runs of one cell.
#[derive(Debug)]
struct Row {
    cell: Cell,
    /// The exit codes.
    codes: Vec<Option<i32>>,
    operations: usize,
    faults: usize,
}

#[derive(Debug, Default)]
struct Table {
    long: Option<Judgement>,
    /// Set once the long cell has ended, even if it left no verdict.
    long_code: Option<Option<i32>>,
    rows: Vec<Row>,
}

impl Table {
    fn add(&mut self, cell: Cell, code: Option<i32>, judgement: Option<&Judgement>) {
        let at = self.rows.iter().position(|row| row.cell == cell).unwrap_or_else(|| {
            self.rows.push(Row { cell, codes: Vec::new(), operations: 0, faults: 0 });
            self.rows.len() - 1
        });
        let row = &mut self.rows[at];
        row.codes.push(code);
        row.operations += judgement.map_or(0, |j| j.acknowledged);
        row.faults += judgement.map_or(0, |j| j.faults);
    }

    /// The cells whose last run was invalid.
    fn invalid(&self) -> Vec<Cell> {
        let is_invalid = |row: &&Row| row.codes.last() == Some(&Some(i32::from(INVALID)));
        self.rows.iter().filter(is_invalid).map(|row| row.cell).collect()
    }

    /// The worst exit code. An invalid run does not count if a later run of its cell was valid.
    fn code(&self) -> u8 {
        let mut codes: Vec<Option<i32>> = self.long_code.into_iter().collect();
        for row in &self.rows {
            let last = row.codes.last().copied();
            let worse = row.codes.iter().copied().filter(|c| *c != Some(i32::from(INVALID)));
            codes.extend(worse.chain(last));
        }
        worst_exit_code(&codes)
    }

    fn write(&self, out: &Path) -> Result<(), String> {
        let path = out.join(TABLE);
        fs::write(&path, self.text()).map_err(|e| format!("{}: {e}", path.display()))
    }

    fn text(&self) -> String {
        let mut text =
            "| cell | runs | passed | violated | invalid | not run | operations | faults |\n\
                        | --- | ---: | ---: | ---: | ---: | ---: | ---: | ---: |\n"
                .to_owned();
        if let Some(code) = self.long_code {
            let name = format!("**{LONG}**, for the whole time");
            let (operations, faults) =
                self.long.as_ref().map_or((0, 0), |long| (long.acknowledged, long.faults));
            write_row(&mut text, &name, &[code], operations, faults);
        }
        for row in &self.rows {
            write_row(&mut text, &row.cell.to_string(), &row.codes, row.operations, row.faults);
        }
        let codes: Vec<_> = self.rows.iter().flat_map(|row| row.codes.iter().copied()).collect();
        let operations = self.rows.iter().map(|row| row.operations).sum();
        let faults = self.rows.iter().map(|row| row.faults).sum();
        write_row(&mut text, "all other cells", &codes, operations, faults);
        if let Some(long) = &self.long {
            write_resources(&mut text, long);
        }
        text
    }
}

fn write_row(
    text: &mut String,
    name: &str,
    codes: &[Option<i32>],
    operations: usize,
    faults: usize,
) {
    let count = |verdict: Verdict| {
        codes.iter().filter(|code| **code == Some(i32::from(verdict.code()))).count()
    };
    let counts = [Verdict::Passed, Verdict::Violated, Verdict::Invalid].map(count);
    let [passed, violated, invalid] = counts;
    let runs = codes.len();
    let not_run = runs - counts.iter().sum::<usize>();
    let _ = writeln!(
        text,
        "| {name} | {runs} | {passed} | {violated} | {invalid} | {not_run} | {operations} | {faults} |"
    );
}

/// Appends the resource usage of the long cell's members.
fn write_resources(text: &mut String, long: &Judgement) {
    text.push_str(
        "\n| member | what | first quarter | second | last | peak |\n\
         | --- | --- | ---: | ---: | ---: | ---: |\n",
    );
    let number = |value: Option<u64>, unit: u64| {
        value.map_or_else(|| "none".to_owned(), |value| (value / unit).to_string())
    };
    for usage in &long.resources {
        let rows: [(&str, Trend, u64); 3] = [
            ("memory, MiB", usage.memory_bytes, 1 << 20),
            ("descriptors", usage.descriptors, 1),
            ("disk, MiB", usage.disk_bytes, 1 << 20),
        ];
        for (what, trend, unit) in rows {
            let _ = writeln!(
                text,
                "| m{} | {what} | {} | {} | {} | {} |",
                usage.member,
                number(trend.first_quarter, unit),
                number(trend.second_quarter, unit),
                number(trend.last_quarter, unit),
                number(Some(trend.peak), unit)
            );
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn cell(text: &str) -> Cell {
        text.parse().expect("a cell")
    }

    #[test]
    fn the_rerun_of_an_invalid_cell_decides() {
        let mut table = Table { long_code: Some(Some(0)), ..Table::default() };
        table.add(cell("lock:kill"), Some(0), None);
        table.add(cell("txn:kill@5"), Some(3), None);
        assert_eq!(table.code(), 3);
        assert_eq!(table.invalid(), [cell("txn:kill@5")]);
        table.add(cell("txn:kill@5"), Some(0), None);
        assert_eq!(table.code(), 0);
        table.add(cell("lock:kill"), Some(1), None);
        table.add(cell("lock:kill"), Some(0), None);
        assert_eq!(table.code(), 1);
        assert_eq!(table.invalid(), []);
        let text = table.text();
        assert!(text.contains("| txn:kill@5 | 2 | 1 | 0 | 1 | 0 | 0 | 0 |"), "{text}");
        assert!(text.contains("| lock:kill | 3 | 2 | 1 | 0 | 0 | 0 | 0 |"), "{text}");
        assert!(text.contains("| all other cells | 5 | 3 | 1 | 1 | 0 | 0 | 0 |"), "{text}");
    }

    #[test]
    fn a_run_without_a_verdict_is_reported() {
        let mut table = Table { long_code: Some(None), ..Table::default() };
        table.add(cell("lock:kill"), Some(0), None);
        assert_eq!(table.code(), 4);
        assert!(table.text().contains("whole time | 1 | 0 | 0 | 0 | 1 | 0 | 0 |"));
    }
}
