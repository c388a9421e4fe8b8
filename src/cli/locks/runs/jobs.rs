//! `runs` without a name: one page of all jobs, which the member sorts and counts.

use base64::Engine;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;
use bytes::Bytes;
use serde_json::{Value, json};

use super::records::state_text;
use super::{Options, time_text};
use crate::cli::locks::table::or_placeholder;
use crate::cli::locks::{LocksError, write};
use crate::cli::notice;
use crate::cli::output::json_line;
use crate::cli::table::aligned;
use holdfast_messages::pb::holdfastpb::job::Run;
use holdfast_messages::pb::holdfastpb::{Job, ListJobsRequest, ListJobsResponse};

pub(super) fn parse_cursor(text: &str) -> Result<Bytes, &'static str> {
    let cursor = URL_SAFE_NO_PAD.decode(text).ok().filter(|it| matches!(it[..], [0 | 1, ..]));
    cursor.map(Bytes::from).ok_or("pass the cursor that the previous page has printed")
}

pub(super) async fn list(options: &Options) -> Result<(), LocksError> {
    let request = ListJobsRequest {
        prefix: options.prefix.clone().unwrap_or_default().into(),
        limit: options.limit.try_into().expect("the flag has a range"),
        after: options.after.clone().unwrap_or_default(),
    };
    let ListJobsResponse { jobs, next, total, failing, .. } =
        options.common.cluster.open()?.call("/holdfast.v1.Jobs/ListJobs", request).await?;
    let header = ["NAME", "STATE", "ID", "ATTEMPT", "AT", "LAST SUCCESS", "DETAIL"];
    let text: String = match options.common.output.is_json() {
        true => jobs.iter().map(|job| json_line(&job_json(job))).collect(),
        false => aligned(&header, jobs.iter().map(row).collect()),
    };
    write(text)?;
    if !next.is_empty() {
        notice::print(format_args!(
            "these are {} of {total} jobs ({failing} failing); raise --limit, or continue with --after {}",
            jobs.len(),
            URL_SAFE_NO_PAD.encode(next)
        ));
    } else if total == 0 {
        notice::print("found no jobs that this user may read; `holdfast lock --once` records them");
    }
    Ok(())
}

fn row(job: &Job) -> Vec<String> {
    let Run { id, attempt, unix_ms, detail } = job.latest.clone().unwrap_or_default();
    let cells = [
        Some(String::from_utf8_lossy(&job.name).into_owned()),
        Some(state_text(job.state())),
        Some(String::from_utf8_lossy(&id).into_owned()),
        (attempt > 0).then(|| attempt.to_string()),
        time_text(unix_ms),
        job.last_success.as_ref().and_then(|run| time_text(run.unix_ms)),
        Some(detail),
    ];
    cells.map(|cell| or_placeholder(&cell.unwrap_or_default())).into()
}

fn job_json(job: &Job) -> Value {
    let run = |Run { id, attempt, unix_ms, detail }: &Run| {
        let id = String::from_utf8_lossy(id);
        json!({ "id": id, "attempt": attempt, "unix_ms": unix_ms, "detail": detail })
    };
    json!({
        "name": String::from_utf8_lossy(&job.name),
        "state": state_text(job.state()),
        "latest": job.latest.as_ref().map(run),
        "last_success": job.last_success.as_ref().map(run),
    })
}
