//! A second opinion on a history of the workload `lock`, from the published checker `porcupine-rs`.
//!
//! It sees only what clients sent and received, and uses neither the witness nor our rules. The sequential model is a
//! mutex with growing tokens, and a transaction that writes if and only if its token holds the mutex. To show that the
//! checker can object, the same history is then checked with each planted [`DEFECTS`].

use std::collections::BTreeMap;
use std::time::Duration;

use holdfast_rules::{Call, Request, Response};
use porcupine_rs::{CheckResult, Model, Operation, check_operations_timeout};

use crate::verdict::Verdict;

const TIMEOUT: Duration = Duration::from_secs(300);
/// A history with fewer operations proves little.
const LEAST_OPERATIONS: usize = 1_000;
/// The leases of these locks expire, which no call records.
const EXPIRING: &str = "/renewed-";

type History = Vec<Operation<Mutex>>;
/// Changes a history, unless that has no place for the defect.
type Plant = fn(&mut History) -> Option<()>;

const DEFECTS: [(&str, Plant); 2] =
    [("an accepted stale write", accept_stale_write), ("two holders", overlap_holds)];

#[derive(Clone)]
struct Mutex;

#[derive(Debug, Clone, Default, PartialEq, Eq, Hash)]
struct State {
    is_held: bool,
    /// Of the present holder, or else of the last one.
    token: i64,
    written_at: i64,
}

#[derive(Debug, Clone)]
struct Step {
    name: String,
    token: i64,
    action: Action,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Action {
    Grant,
    End,
    Write { revision: i64 },
    RefusedWrite,
}

impl Model for Mutex {
    type State = State;
    type Op = Step;
    type Metadata = ();

    fn partition_operations(history: &[Operation<Mutex>]) -> Vec<History> {
        let mut locks: BTreeMap<&str, History> = BTreeMap::new();
        for operation in history {
            locks.entry(&operation.op.name).or_default().push(operation.clone());
        }
        locks.into_values().collect()
    }

    fn init() -> State {
        State::default()
    }

    fn step(state: &State, step: &Step) -> (bool, State) {
        let holds = state.is_held && state.token == step.token;
        match step.action {
            Action::Grant => {
                let is_next = !state.is_held && step.token > state.token;
                // A second call with the same lease is granted the same hold.
                (is_next || holds, State { is_held: true, token: step.token, ..*state })
            }
            Action::End => (holds, State { is_held: false, ..*state }),
            Action::Write { revision } => {
                (holds && revision > state.written_at, State { written_at: revision, ..*state })
            }
            Action::RefusedWrite => (!holds, state.clone()),
        }
    }
}

/// Prints what the checker says of the history, and of each defect in it.
pub fn judge(calls: &[Call]) -> Verdict {
    let history = history(calls);
    let (mut violations, mut invalid) = (Vec::new(), Vec::new());
    let result = check_operations_timeout(&history, TIMEOUT);
    println!("porcupine-rs on {} operations: {result:?}", history.len());
    match result {
        CheckResult::Ok if history.len() >= LEAST_OPERATIONS => {}
        CheckResult::Illegal => violations.push("the history is not linearizable".to_owned()),
        _ => invalid.push("the history is too short, or too hard to check".to_owned()),
    }
    for (defect, plant) in DEFECTS {
        let mut defective = history.clone();
        let result = plant(&mut defective).map(|()| check_operations_timeout(&defective, TIMEOUT));
        println!("    with {defect}: {result:?}");
        match result {
            Some(CheckResult::Illegal) => {}
            Some(CheckResult::Ok) => violations.push(format!("the checker accepts {defect}")),
            Some(CheckResult::Unknown) | None => invalid.push(format!("{defect} was not judged")),
        }
    }
    let verdict = Verdict::of(&violations, &invalid);
    println!("{verdict} {}", [violations, invalid].concat().join("; "));
    verdict
}

/// Requests without a grant and writes without an answer are left out, which only removes constraints.
fn history(calls: &[Call]) -> History {
    let mut endings: BTreeMap<String, Vec<&Call>> = BTreeMap::new();
    for call in calls {
        match &call.request {
            Request::Release { key } => endings.entry(key.clone()).or_default().push(call),
            Request::Revoke { lease } => {
                // The last part of a key is its lease, in either of these forms.
                for part in [format!("{lease:x}"), lease.to_string()] {
                    endings.entry(part).or_default().push(call);
                }
            }
            _ => {}
        }
    }
    let (mut history, mut names) = (History::new(), BTreeMap::new());
    for call in calls {
        if let Request::Acquire { name, .. } = &call.request
            && let Response::Granted { key, token: Some(token), .. } = &call.response
            && !name.contains(EXPIRING)
        {
            history.push(operation(name, *token, Action::Grant, call.began, call.ended));
            if names.insert(*token, name).is_none() {
                let lease = key.rsplit('/').next().unwrap_or_default();
                let own = [key, lease].into_iter().filter_map(|it| endings.get(it)).flatten();
                let window = window_of_end(call, &Vec::from_iter(own.copied()));
                history.extend(
                    window.map(|(from, to)| operation(name, *token, Action::End, from, to)),
                );
            }
        }
    }
    for call in calls {
        let Request::FencedPut { token, .. } = &call.request else { continue };
        let action = match call.response {
            Response::Done { revision } => Action::Write { revision },
            Response::Refused { .. } => Action::RefusedWrite,
            _ => continue,
        };
        history.extend(
            names.get(token).map(|it| operation(it, *token, action, call.began, call.ended)),
        );
    }
    history
}

/// A hold ends no earlier than the first call that could end it, and no later than the first that certainly has.
fn window_of_end(grant: &Call, endings: &[&Call]) -> Option<(Duration, Duration)> {
    let is_done = |call: &Call| matches!(call.response, Response::Done { .. });
    let possible = endings.iter().filter(|it| !is_done(it) || it.ended > grant.began);
    let certain = endings.iter().filter(|it| is_done(it) && it.began > grant.ended);
    let until = certain.map(|it| it.ended).min().unwrap_or(Duration::MAX);
    Some((possible.map(|it| it.began).min()?, until))
}

fn operation(
    name: &str,
    token: i64,
    action: Action,
    from: Duration,
    to: Duration,
) -> Operation<Mutex> {
    let [call_time, return_time] =
        [from, to].map(|it| it.as_nanos().try_into().unwrap_or(i64::MAX));
    let op = Step { name: name.to_owned(), token, action };
    Operation { client_id: None, call_time, return_time, op, metadata: None }
}

fn find(history: &History, token: i64, action: Action) -> Option<usize> {
    history.iter().position(|it| (it.op.token, it.op.action) == (token, action))
}

/// Accepts the last write that began after its hold had ended.
fn accept_stale_write(history: &mut History) -> Option<()> {
    let index = history.iter().rposition(|write| {
        let end = || find(history, write.op.token, Action::End);
        write.op.action == Action::RefusedWrite
            && end().is_some_and(|end| history[end].return_time < write.call_time)
    })?;
    // Only the fence can be the reason to reject this revision, if no later write follows.
    let (name, from) = (history[index].op.name.clone(), history[index].call_time);
    history[index].op.action = Action::Write { revision: i64::MAX };
    history.retain(|it| {
        let is_write = matches!(it.op.action, Action::Write { revision } if revision != i64::MAX);
        !(is_write && it.op.name == name && it.return_time >= from)
    });
    Some(())
}

/// Lets the first hold of a lock last until after the next grant.
fn overlap_holds(history: &mut History) -> Option<()> {
    let end = history.iter().position(|it| it.op.action == Action::End)?;
    let Step { name, token, .. } = history[end].op.clone();
    let later = history.iter().filter(|it| it.op.name == name && it.op.token > token);
    let granted_at =
        later.filter(|it| it.op.action == Action::Grant).map(|it| it.return_time).min()?;
    (history[end].call_time, history[end].return_time) = (granted_at + 1, granted_at + 2);
    Some(())
}
