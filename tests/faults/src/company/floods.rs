//! The end of a soak: the same floods again and again, on members that keep running.
//!
//! Faults restart each member every few minutes, which hides a leak in its memory. The first floods also fill caches and
//! the allocator's pages, which looks like one. So only late rounds are compared with each other.

use std::time::{Duration, Instant};

use futures::channel::mpsc;
use futures::future::try_join_all;
use holdfast_e2e::addresses::{Address, Link};
use holdfast_e2e::pb::holdfast::v1::session_request::{Close, Enter, Open, Request, Want};
use holdfast_e2e::pb::holdfast::v1::session_response::Response;
use holdfast_e2e::pb::holdfast::v1::{SessionRequest, SessionResponse};
use holdfast_e2e::raw;

use crate::overload::Outcome;
use crate::resources::{Sample, median};

/// The first third warms the members up, and the last third is compared with the second.
pub const ROUNDS: usize = 9;
/// These neighbours have one turn in each round. Most of their calls, streams and connections are abandoned.
pub const NEIGHBOURS: [&str; 7] =
    ["sessions", "new-sessions", "listeners", "unlock", "http-release", "watches", "connections"];
pub const TURN: Duration = Duration::from_secs(3);

/// A round also has so many sessions. They are counted and not timed, so that a slow machine sees the same leaks.
const SESSIONS: u64 = 60_000;
const CALLERS: u64 = 100;
/// What memory may grow by for each of them. Resident memory varies too much to show less.
const TOLERATED_BYTES: u64 = 100;
/// For one more connection each way, with its streams.
const TOLERATED_DESCRIPTORS: u64 = 64;

/// Each session takes a lock whose name never recurs, and closes.
pub async fn pass_sessions(member: &Address, round: usize) -> Outcome<String> {
    let (link, began) = (member.link(), Instant::now());
    let call = async |caller| -> Outcome<()> {
        for number in 0..SESSIONS / CALLERS {
            pass_session(&link, format!("noise/{round}/{caller}/{number}")).await?;
        }
        Ok(())
    };
    try_join_all((0..CALLERS).map(call)).await?;
    Ok(format!("{SESSIONS} sessions took a lock in {:.0?}", began.elapsed()))
}

async fn pass_session(link: &Link, name: String) -> Outcome<()> {
    let (requests, stream) = mpsc::unbounded();
    let send = |request| requests.unbounded_send(SessionRequest { request: Some(request) });
    send(Request::Open(Open { owner: name.clone(), ttl_seconds: 60 }))?;
    let want = Want { name: name.into(), weight: 1, limit: 1, value: Vec::new() };
    send(Request::Enter(Enter { id: 1, wants: vec![want], ..Enter::default() }))?;
    let mut responses =
        raw::streaming::<_, SessionResponse>(link, "/holdfast.v1.Locks/Session", stream).await?;
    loop {
        match responses.message().await?.ok_or("a session has ended early")?.response {
            Some(Response::Granted(_)) => send(Request::Close(Close {}))?,
            Some(Response::Closed(_)) => return Ok(()),
            Some(Response::Refused(refused)) => return Err(format!("{refused:?}").into()),
            _ => {}
        }
    }
}

/// What the late rounds have shown.
#[derive(Debug, Default, PartialEq, Eq)]
pub struct Comparison {
    pub facts: Vec<String>,
    pub violations: Vec<String>,
}

/// Compares the medians of each member's samples. `ends` has the end of each round.
///
/// # Errors
///
/// If rounds or samples are missing.
pub fn compare(ends: &[Instant], samples: &[Sample], members: usize) -> Result<Comparison, String> {
    const THIRD: usize = ROUNDS / 3;
    if ends.len() != ROUNDS {
        return Err(format!("only {} of {ROUNDS} rounds of floods have ended", ends.len()));
    }
    let memory: fn(&Sample) -> u64 = |it| it.memory_bytes;
    let quantities = [
        ("bytes of memory", memory, THIRD as u64 * SESSIONS * TOLERATED_BYTES),
        ("descriptors", |it| it.descriptors, TOLERATED_DESCRIPTORS),
    ];
    let mut comparison = Comparison::default();
    for member in 0..members {
        for (name, quantity, tolerated) in quantities {
            let [earlier, later] = [THIRD, 2 * THIRD].map(|first| {
                let period = ends[first - 1]..ends[first + THIRD - 1];
                let own = samples.iter().filter(|it| it.member == member);
                median(own.filter(|it| period.contains(&it.at)).map(quantity).collect())
            });
            let (earlier, later) = earlier
                .zip(later)
                .ok_or_else(|| format!("floods without samples of member {member}"))?;
            let text = format!(
                "member {member} used {earlier} {name} in the middle floods, and {later} in the last"
            );
            if later > earlier + tolerated {
                comparison.violations.push(format!("growth: {text}"));
            } else {
                comparison.facts.push(text);
            }
        }
    }
    Ok(comparison)
}

#[cfg(test)]
mod tests {
    use holdfast_e2e::timestamp;

    use super::*;

    const MIB: u64 = 1 << 20;
    const SECONDS_PER_ROUND: u64 = 50;

    fn at(second: u64) -> Instant {
        timestamp::at(second * 1_000_000)
    }

    fn ends() -> Vec<Instant> {
        Vec::from_iter((1..=ROUNDS as u64).map(|round| at(round * SECONDS_PER_ROUND)))
    }

    /// `usage` maps a second to the memory and the descriptors of the only member.
    fn violations(usage: impl Fn(u64) -> (u64, u64)) -> Vec<String> {
        let sample = |second| {
            let (memory_bytes, descriptors) = usage(second);
            Sample { at: at(second), member: 0, memory_bytes, descriptors, disk_bytes: 0 }
        };
        let samples = Vec::from_iter((0..ROUNDS as u64 * SECONDS_PER_ROUND).step_by(5).map(sample));
        compare(&ends(), &samples, 1).unwrap().violations
    }

    #[test]
    fn a_warm_up_and_a_spike_are_no_leak() {
        assert_eq!(violations(|second| (second.min(150) * MIB, 40)), [""; 0]);
        let spike = |second| if second == 400 { (900 * MIB, 900) } else { (MIB, 40) };
        assert_eq!(violations(spike), [""; 0]);
    }

    #[test]
    fn a_leak_of_200_bytes_for_each_session_or_of_descriptors_is_a_violation() {
        let found = violations(|it| (200 * MIB + 200 * SESSIONS * it / SECONDS_PER_ROUND, 40));
        assert!(matches!(&found[..], [it] if it.contains("memory")), "{found:?}");
        let found = violations(|second| (MIB, second));
        assert!(matches!(&found[..], [it] if it.contains("descriptors")), "{found:?}");
    }

    #[test]
    fn missing_rounds_or_samples_are_an_error() {
        assert!(compare(&ends()[1..], &[], 0).is_err());
        assert!(compare(&ends(), &[], 1).is_err());
    }
}
