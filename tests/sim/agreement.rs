//! All members end with the same history, which is the one that the witness received during the run.

use holdfast_rules::Change;
use holdfast_rules::agreement::{KvHash, check_history, hashes_diverge};

/// One member's history and hash at the end of the run.
#[derive(Debug)]
pub struct FinalState {
    pub member: usize,
    /// The first revision that is not compacted.
    pub from: i64,
    pub history: Vec<Change>,
    /// The hash of the history up to the last revision, and the compaction revision.
    pub hash: KvHash,
}

pub fn check(states: &[FinalState], witnessed: &[Change], last: i64) -> Result<(), String> {
    for FinalState { member, from, history, .. } in states {
        let expected: Vec<&Change> = witnessed
            .iter()
            .filter(|change| change.revision >= *from && change.revision <= last)
            .collect();
        let reported: Vec<&Change> =
            history.iter().filter(|change| change.revision <= last).collect();
        check_history(*member, &reported, &expected)?;
    }
    if hashes_diverge(states.iter().map(|state| state.hash)) {
        let hashes: Vec<_> = states.iter().map(|state| (state.member, state.hash)).collect();
        return Err(format!("members have different hashes: {hashes:?}"));
    }
    Ok(())
}
