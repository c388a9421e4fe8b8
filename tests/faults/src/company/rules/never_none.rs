//! Never none: while a majority is healthy, no healthy holder loses its lock or is refused, and every waiter runs in time.
//!
//! A waiter has a *reason* to wait while a caller before it works, while the place of a killed or paused caller lasts,
//! and in an outage. Without one, it may wait for 5/12 of the TTL, in which a waiter notices a hung member, plus
//! [`FAILOVER`]. That is 22.5 s, and 35 s for a job.

use std::time::Duration;

use super::{Blow, Call, Evidence, Fate, Findings, Kind, Period, TTL, Write, works};
use crate::company::incidents::NO_SPACE;

/// The time for an election and new connections, on a busy machine.
const FAILOVER: Duration = Duration::from_secs(10);

pub(super) fn check(evidence: &Evidence, findings: &mut Findings) {
    for calls in evidence.calls.values() {
        calls.iter().for_each(|call| check_ending(evidence, call, findings));
        check_waits(evidence, calls, findings);
    }
    evidence.writes.iter().for_each(|write| check_write(evidence, write, findings));
}

/// This includes the auditor's writes, which visit each member, whichever the callers have chosen.
fn check_write(evidence: &Evidence, write: &Write, findings: &mut Findings) {
    let lacks_space = write.refusal.as_ref().is_some_and(|text| text.contains(NO_SPACE));
    if lacks_space && !evidence.full_stores.iter().any(|it| it.overlaps(write.period)) {
        findings.report("NeverNone/space", format!("a majority had room for {write}"));
    }
}

fn check_ending(evidence: &Evidence, call: &Call, findings: &mut Findings) {
    let fate = call.work.as_ref().map(|work| work.fate);
    if matches!(fate, Some(Fate::Lost | Fate::Killed)) || call.has_error("lost") {
        let lost_at = call.work.as_ref().map_or(call.period, |work| work.period).ended;
        if evidence.is_hit(call, &[Blow::Kill, Blow::Pause, Blow::Revoke])
            || evidence.follows_long_outage(lost_at, call.ttl())
            || evidence.follows_long_outage(call.period.ended, call.ttl())
            // Some libraries report their closing as a loss.
            || fate != Some(Fate::Lost) && evidence.is_hit(call, &[Blow::Shutdown])
        {
            findings.summary.excused_losses += 1;
        } else {
            findings.report("NeverNone/loss", format!("{call}"));
        }
        return;
    }
    // The true account judges whether the attempts are really used up.
    let is_answer =
        call.has_error("exhausted") || matches!(fate, Some(Fate::Failed | Fate::Stopped));
    let has_cause = evidence.is_interrupted(call) || evidence.is_hit(call, &[Blow::Shutdown]);
    if call.error.is_some() && !is_answer && !has_cause {
        findings.report("NeverNone/error", format!("{call}"));
    }
}

fn check_waits(evidence: &Evidence, calls: &[&Call], findings: &mut Findings) {
    let ttl = calls.iter().map(|call| call.ttl()).max().unwrap_or(TTL);
    let limit = ttl * 5 / 12 + FAILOVER;
    let (obstacles, works) = (obstacles(evidence, calls, ttl), works(calls));
    for call in calls {
        let wait = call.wait();
        let mut reasons = obstacles.clone();
        // A job needs room for its record, and a client of etcd for its lease.
        if call.id.is_some() || call.kind == Kind::Etcd {
            reasons.extend(&evidence.full_stores);
        }
        reasons.extend(evidence.hits_on(call).map(|hit| hit.period));
        reasons.retain(|reason| reason.overlaps(wait));
        // After any of these the waiter may have had to queue again. A client of etcd does so at each new member.
        let queued_at = reasons.iter().map(|it| it.ended).fold(wait.began, Duration::max);
        let is_ahead =
            |other: &Call| call.kind == Kind::Etcd || other.period.began <= queued_at + limit;
        let ahead = works.iter().filter(|(other, it)| it.period.overlaps(wait) && is_ahead(other));
        reasons.extend(ahead.map(|(_, work)| work.period));
        let stall = longest_gap(wait, reasons);
        if stall.length() > findings.summary.longest_stall.0 {
            findings.summary.longest_stall = (stall.length(), format!("{} {stall:?}", call.name));
        }
        if stall.length() > limit {
            findings.report("NeverNone/wait", format!("{call} had no reason to wait {stall:?}"));
        }
    }
}

/// The times in which no waiter of this lock may get its turn.
fn obstacles(evidence: &Evidence, calls: &[&Call], ttl: Duration) -> Vec<Period> {
    let mut periods = evidence.outages.clone();
    // Leases stand still in an outage, so those that were given up last for a TTL after it.
    periods.extend(evidence.long_outages.iter().map(|outage| outage.extended(ttl)));
    // A caller that ends in an outage cannot give its places back.
    let left_behind = |call: &Call, end: Period| {
        let during = evidence.outages.iter().filter(|outage| outage.overlaps(end));
        Vec::from_iter(during.map(|outage| outage.extended(call.ttl())))
    };
    for call in calls {
        if call.kind == Kind::Command {
            periods.extend(left_behind(call, Period::at(call.period.ended)));
        }
        for hit in evidence.hits_on(call) {
            match hit.what {
                Blow::Kill => periods.push(hit.period.extended(call.ttl())),
                Blow::Pause => periods.push(hit.period),
                Blow::Shutdown => periods.extend(left_behind(call, hit.period)),
                Blow::Revoke => {}
            }
        }
    }
    periods
}

/// The longest part of `whole` that none of `parts` covers.
fn longest_gap(whole: Period, mut parts: Vec<Period>) -> Period {
    parts.push(Period::at(whole.ended));
    parts.sort_unstable();
    let (mut longest, mut covered_until) = (Period::at(whole.began), whole.began);
    for part in parts {
        let gap = Period { began: covered_until, ended: part.began.min(whole.ended) };
        if gap.length() > longest.length() {
            longest = gap;
        }
        covered_until = covered_until.max(part.ended);
    }
    longest
}
