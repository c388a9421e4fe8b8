//! Never two: work overlaps or repeats only if an event that the manual lists has hit that very holder, and a stale
//! fenced write always fails.

use std::collections::BTreeMap;

use super::{Blow, Call, Evidence, Fate, Findings, Kind, Work, works};

pub(super) fn check(evidence: &Evidence, findings: &mut Findings) {
    let by_name = evidence.calls.iter().map(|(name, calls)| (*name, works(calls)));
    let by_name = BTreeMap::from_iter(by_name);
    for works in by_name.values() {
        check_overlaps(evidence, works, findings);
    }
    for calls in evidence.jobs.values() {
        check_repeats(evidence, &works(calls), findings);
    }
    for write in &evidence.writes {
        let works = by_name.get(&*write.name).map_or(&[][..], Vec::as_slice);
        let begun = works.partition_point(|(_, work)| work.period.began < write.period.began);
        let Some(successor) = works[..begun].iter().rfind(|(_, it)| it.token > write.token) else {
            continue;
        };
        match &write.refusal {
            None => findings.report("NeverTwo/fence", format!("{write} followed {}", successor.0)),
            Some(text) => {
                findings.summary.stale_writes_refused += usize::from(text.contains("stale"))
            }
        }
    }
}

fn check_overlaps(evidence: &Evidence, works: &[(&Call, &Work)], findings: &mut Findings) {
    for (index, first) in works.iter().enumerate() {
        let later = works[index + 1..].iter();
        for second in later.take_while(|(_, work)| work.period.began < first.1.period.ended) {
            // A paused holder may begin its work after its successor.
            let (former, _) = if first.1.token < second.1.token { first } else { second };
            // The guard of a paused wrapper still ends the job in time.
            let excuses: &[Blow] = match former.kind {
                Kind::Command => &[Blow::Revoke],
                _ => &[Blow::Revoke, Blow::Pause],
            };
            if evidence.is_hit(former, excuses) {
                findings.summary.excused_overlaps += 1;
            } else {
                findings.report("NeverTwo/overlap", format!("{} overlaps {}", first.0, second.0));
            }
        }
    }
}

/// Finished work may run again only if its caller was stopped or interrupted before the record, and knows that.
fn check_repeats(evidence: &Evidence, works: &[(&Call, &Work)], findings: &mut Findings) {
    for (call, work) in works.iter().filter(|(_, work)| work.fate == Fate::Finished) {
        let Some((again, _)) = works.iter().find(|(_, later)| later.token > work.token) else {
            continue;
        };
        let has_cause = evidence.is_interrupted(call) || evidence.is_hit(call, &[Blow::Shutdown]);
        if has_cause && call.error.is_some() {
            findings.summary.excused_repeats += 1;
        } else {
            findings.report("NeverTwo/repeat", format!("{again} repeated {call}"));
        }
    }
}
