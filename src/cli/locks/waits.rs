//! `locks waits`: the locks whose waiters have waited longest.

use super::{LocksError, table};
use crate::cli::client::endpoints::Endpoints;
use crate::cli::notice;
use holdfast_messages::pb::holdfastpb::{Kind, SurveyRequest, SurveyResponse};

/// Prints one page, which begins with the longest wait.
pub(super) async fn print(
    endpoints: &mut Endpoints,
    prefix: String,
    is_json: bool,
) -> Result<(), LocksError> {
    let request =
        SurveyRequest { prefix: prefix.into(), only_blocked: true, ..SurveyRequest::default() };
    let SurveyResponse { mut locks, next, totals, .. } =
        endpoints.call("/holdfast.v1.Inspector/Survey", request).await?;
    let listed = locks.len();
    // A wait may have ended during the survey, and a member that is not upgraded yet sends all locks.
    locks.retain(|lock| lock.waiters.first().is_some_and(|it| table::kind(it) == Kind::Lock));
    super::print(&locks, is_json, table::format_waits)?;
    if !next.is_empty() && locks.len() == listed {
        let all = totals.unwrap_or_default().contended;
        notice::print(format_args!("these are the first {listed} of {all} locks with waiters"));
    }
    Ok(())
}
