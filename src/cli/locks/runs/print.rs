//! Formats runs: a table for people, a line of JSON each for programs.

use holdfast_client::internal::once::unix_ms;
use serde_json::{Value, json};

use super::records::{Run, RunState, state_text};
use crate::cli::locks::table::{format_duration, or_placeholder};
use crate::cli::output::json_line;
use crate::cli::table::aligned;
use holdfast_base::clock::Rfc3339;

/// The beginning of the year 10000. Any client may have written a record, and later times have no such form.
const MAX_UNIX_MS: u64 = 253_402_300_800_000;

pub fn format(name: &str, runs: &[Run], is_json: bool) -> String {
    if is_json {
        return runs.iter().map(|run| json_line(&run_json(name, run))).collect();
    }
    let header = ["ID", "STATE", "ATTEMPT", "OWNER", "STARTED", "TOOK", "DETAIL"];
    aligned(&header, runs.iter().map(row).collect())
}

fn row(run: &Run) -> Vec<String> {
    let record = run.record.as_ref().ok();
    let took_ms = record.filter(|record| record.started_ms > 0).and_then(|record| {
        let until_ms = if run.state == RunState::Running { unix_ms() } else { record.ended_ms? };
        Some(until_ms.saturating_sub(record.started_ms))
    });
    let cells = [
        Some(run.id.clone()),
        Some(state_text(run.state)),
        record.map(|record| record.attempt.to_string()),
        record.map(|record| record.owner.clone()),
        record.and_then(|record| time_text(record.started_ms)),
        took_ms.map(format_duration),
        detail(run).cloned(),
    ];
    cells.map(|cell| or_placeholder(&cell.unwrap_or_default())).into()
}

/// The time of a record in UTC, if it is a plausible one.
pub(in crate::cli) fn time_text(unix_ms: i64) -> Option<String> {
    let unix_ms = u64::try_from(unix_ms).ok().filter(|it| (1..MAX_UNIX_MS).contains(it))?;
    Some(format!("{:.19}Z", Rfc3339(unix_ms).to_string()))
}

fn detail(run: &Run) -> Option<&String> {
    run.record.as_ref().map_or_else(Some, |record| record.detail.as_ref())
}

fn run_json(name: &str, run: &Run) -> Value {
    let record = run.record.as_ref().ok();
    json!({
        "name": name,
        "id": run.id,
        "state": state_text(run.state),
        "attempt": record.map(|record| record.attempt),
        "owner": record.map(|record| &record.owner),
        "token": record.map(|record| record.token),
        "started_ms": record.map(|record| record.started_ms),
        "ended_ms": record.and_then(|record| record.ended_ms),
        "detail": detail(run),
    })
}
