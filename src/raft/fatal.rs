//! openraft's errors and ids in words for an operator.

use super::types::{LogId, Raft};

pub type Fatal = openraft::errors::Fatal<Raft>;

/// Why openraft has stopped.
pub fn fatal_text(fatal: &Fatal) -> String {
    match fatal {
        Fatal::Stopped => "it has stopped".to_owned(),
        Fatal::Panicked => "it failed because of a bug; start this member again".to_owned(),
        Fatal::StorageError(error) => {
            // The parts of the error are private. Its text has the cause behind the operation and the names of
            // types, and each of its sources once more at the end.
            let text = error.to_string();
            let mut cause = text.split("; source: ").next().unwrap_or_default();
            while let Some(rest) = without_context(cause) {
                cause = rest;
            }
            cause.to_owned()
        }
    }
}

/// Removes a leading `when Write Apply(LogId { index: 3 }): ` or `std::io::error::Error: `.
fn without_context(text: &str) -> Option<&str> {
    let is_closed = |head: &str| head.matches('(').count() == head.matches(')').count();
    let (end, _) = text.match_indices(": ").find(|(end, _)| is_closed(&text[..*end]))?;
    let head = &text[..end];
    let is_type = head.contains("::") && !head.contains(' ');
    (head.starts_with("when ") || is_type).then(|| &text[end + 2..])
}

/// An entry, as in `12 of term 3`. Terms are counted as clients see them.
pub fn entry_text(id: LogId) -> String {
    format!("{} of term {}", id.index, id.committed_leader_id().term + 1)
}

#[cfg(test)]
mod tests {
    use std::io;

    use openraft::alias::CommittedLeaderIdOf;
    use openraft::{ErrorSubject, ErrorVerb, StorageError};

    use super::*;

    #[test]
    fn a_storage_error_shows_only_its_cause() {
        let id = LogId { leader_id: CommittedLeaderIdOf::<Raft>::new(2), index: 7 };
        let cause = "entry 7 cannot be decoded: it ends early (at 3)";
        let error = |subject, source| {
            StorageError::<Raft>::from_io_error(subject, ErrorVerb::Write, source)
        };
        let inner = error(ErrorSubject::Apply(id), io::Error::other(cause));
        let outer = error(ErrorSubject::Logs, inner.clone().into());
        for error in [inner, outer] {
            assert_eq!(fatal_text(&error.into()), cause);
        }
    }
}
