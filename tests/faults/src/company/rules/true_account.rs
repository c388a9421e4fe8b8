//! A true account: the records of jobs, their attempts and the history of losses agree with what the work did.

use std::collections::BTreeSet;

use super::{Blow, Call, Evidence, Fate, Findings, Kind, LAST_STEP, Period, Work, works};
use crate::company::entries::{Record, State};

/// The callers' default.
const MOST_ATTEMPTS: u32 = 3;

pub(super) fn check(evidence: &Evidence, findings: &mut Findings) {
    for (job, calls) in &evidence.jobs {
        let record = evidence.runs.get(job).map(|run| &run.record);
        let judgements = [
            ("TrueAccount/attempts", check_attempts(evidence, calls, record)),
            ("TrueAccount/record", check_record(evidence, calls, record)),
            ("TrueAccount/answer", calls.iter().try_for_each(|it| check_answer(it, calls, record))),
        ];
        for (rule, judgement) in judgements {
            if let Err(reason) = judgement {
                findings.report(rule, format!("{reason}; {job:?} has {record:?} after {calls:?}"));
            }
        }
    }
    for (call, work) in evidence.calls.values().flat_map(|calls| works(calls)) {
        let Some(row) = evidence.rows.get(&(&*call.name, work.token)) else {
            findings.report("TrueAccount/history", format!("no row has {call}"));
            continue;
        };
        findings.summary.losses_in_history += usize::from(row.is_loss);
        match (has_lost(evidence, call, work), row.is_loss) {
            (Some(true), false) => findings
                .report("TrueAccount/loss", format!("the history says `{}` of {call}", row.how)),
            (Some(false), true) => findings
                .report("TrueAccount/release", format!("the history says `{}` of {call}", row.how)),
            _ => {}
        }
    }
}

/// Each attempt that the record counts is one work, unless a crash, a loss or an outage has come between the two.
fn check_attempts(
    evidence: &Evidence,
    calls: &[&Call],
    record: Option<&Record>,
) -> Result<(), String> {
    let used = record.map_or(0, |record| record.attempt);
    let mut numbers = BTreeSet::new();
    for (_, work) in works(calls) {
        let number = work.attempt.filter(|it| (1..=used.min(MOST_ATTEMPTS)).contains(it));
        if !number.is_some_and(|number| numbers.insert(number)) {
            return Err(format!("{work:?} has no attempt of its own"));
        }
    }
    let suspects = Vec::from_iter(calls.iter().filter(|call| may_leave_start(evidence, call)));
    // The record names the caller of the last attempt.
    let is_last_explained = record.is_none_or(|record| {
        numbers.contains(&used) || suspects.iter().any(|call| call.caller == record.owner)
    });
    if used as usize > numbers.len() + suspects.len() || !is_last_explained {
        return Err(format!("{used} attempts are used, but {} have begun", numbers.len()));
    }
    Ok(())
}

/// Whether the call may have been interrupted, or have lost its lock, between the record of a start and the work.
fn may_leave_start(evidence: &Evidence, call: &Call) -> bool {
    let mut starts = evidence.long_outages.iter().map(|outage| Period::at(outage.began));
    starts.any(|start| start.overlaps(call.wait()))
        || evidence.is_hit(call, &[Blow::Kill, Blow::Pause, Blow::Revoke])
        || call.work.is_none() && call.error.is_some() && evidence.is_interrupted(call)
}

/// The state is that of the last attempt.
fn check_record(
    evidence: &Evidence,
    calls: &[&Call],
    record: Option<&Record>,
) -> Result<(), String> {
    let Some(record) = record else { return Ok(()) };
    let last = works(calls).into_iter().find(|(_, work)| work.token == record.token);
    let is_true = match (record.state, last) {
        (State::Succeeded, last) => last.is_some_and(|(_, work)| work.fate == Fate::Finished),
        // The attempts are judged above.
        (_, None) => true,
        // Work that ends in any way after a stop has failed.
        (State::Failed, Some((call, work))) => {
            work.fate != Fate::Finished || evidence.is_hit(call, &[Blow::Shutdown])
        }
        (State::Started, Some((call, _))) => evidence.is_interrupted(call),
    };
    is_true.then_some(()).ok_or_else(|| format!("the last attempt was {last:?}"))
}

/// A call succeeds only after work that has, and is exhausted only after the last attempt.
fn check_answer(call: &Call, calls: &[&Call], record: Option<&Record>) -> Result<(), String> {
    let success = record.filter(|record| record.state == State::Succeeded);
    let is_true = if call.error.is_none() {
        works(calls).iter().any(|(_, work)| {
            success.is_some_and(|it| it.token == work.token)
                && work.period.ended <= call.period.ended
        })
    } else if call.has_error("exhausted") {
        success.is_none() && record.is_some_and(|record| record.attempt == MOST_ATTEMPTS)
    } else {
        true
    };
    is_true.then_some(()).ok_or_else(|| format!("{} got a wrong answer", call.caller))
}

/// Whether the history must show this hold as lost. `None` if either ending can be true.
fn has_lost(evidence: &Evidence, call: &Call, work: &Work) -> Option<bool> {
    match work.fate {
        Fate::Killed => Some(true),
        Fate::Lost => (!may_miss_report(evidence, call, work)).then_some(true),
        Fate::Finished | Fate::Failed | Fate::Stopped => {
            // A library's call may return while its release is still on its way.
            let until_left = match call.kind {
                Kind::Command | Kind::Etcd => call.period,
                _ => call.period.extended(LAST_STEP),
            };
            let mut hits = evidence.hits_during(call, until_left);
            let is_hit = hits.any(|hit| hit.what != Blow::Shutdown);
            (!is_hit && !evidence.is_interrupted(call)).then_some(false)
        }
    }
}

/// Whether the program has ended just as the outage did that cost its lock. Its release may then arrive without its
/// report of the loss. If it ends earlier, neither arrives, and the lease expires.
fn may_miss_report(evidence: &Evidence, call: &Call, work: &Work) -> bool {
    let mut outages = evidence.long_outages.iter();
    let Some(outage) = outages.find(|it| it.overlaps(Period::at(work.period.ended))) else {
        return false;
    };
    let hits = evidence.hits.iter().filter(|hit| hit.caller == call.caller);
    let stops = hits.filter(|hit| matches!(hit.what, Blow::Shutdown | Blow::Kill));
    let mut exits = Vec::from_iter(stops.map(|hit| hit.period));
    if call.kind == Kind::Command {
        exits.push(Period::at(call.period.ended));
    }
    let mut repairs = evidence.repairs.iter().filter(|repair| repair.overlaps(*outage));
    repairs.any(|repair| exits.iter().any(|exit| exit.overlaps(*repair)))
}
