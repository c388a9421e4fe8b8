//! All members end with the same history, which is the one that the witness received during the run.

use holdfast_rules::Change;

/// One member's history and hash at the end of the run.
#[derive(Debug)]
pub struct FinalState {
    pub member: usize,
    /// The first revision that is not compacted.
    pub from: i64,
    pub history: Vec<Change>,
    /// The hash of the history up to the last revision, and the compaction revision.
    pub hash: (u32, i64),
}

pub fn check(states: &[FinalState], witnessed: &[Change], last: i64) -> Result<(), String> {
    for FinalState { member, from, history, hash } in states {
        let expected: Vec<&Change> = witnessed
            .iter()
            .filter(|change| change.revision >= *from && change.revision <= last)
            .collect();
        let reported: Vec<&Change> =
            history.iter().filter(|change| change.revision <= last).collect();
        if let Some(at) =
            (0..expected.len().max(reported.len())).find(|n| expected.get(*n) != reported.get(*n))
        {
            return Err(format!(
                "m{member} reports {:?} where {:?} was witnessed",
                reported.get(at),
                expected.get(at)
            ));
        }
        let first = &states[0];
        if hash.1 == first.hash.1 && hash.0 != first.hash.0 {
            return Err(format!("m{member} has hash {hash:?}, m{} {:?}", first.member, first.hash));
        }
    }
    Ok(())
}
