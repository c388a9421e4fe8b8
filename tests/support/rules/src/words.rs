//! A call as a sentence, for the person who reads a violation.

use std::fmt;
use std::time::Duration;

use crate::{Call, Pair, Request, Response};

/// The start of a value is enough to find it in the record.
const SHOWN_CHARACTERS: usize = 40;

/// A time since the start of the run.
pub fn moment(at: Duration) -> String {
    match at {
        Duration::MAX => "the end".to_owned(),
        at => format!("{:.3} s", at.as_secs_f64()),
    }
}

fn quoted(value: &str) -> String {
    match value.char_indices().nth(SHOWN_CHARACTERS) {
        Some((end, _)) => format!("`{}...`", &value[..end]),
        None => format!("`{value}`"),
    }
}

fn list(items: impl Iterator<Item = String>) -> String {
    let items = Vec::from_iter(items);
    if items.is_empty() { "nothing".to_owned() } else { items.join(" and ") }
}

fn found(pairs: &[Pair]) -> String {
    let pair =
        |it: &Pair| format!("{} = {} of revision {}", it.key, quoted(&it.value), it.mod_revision);
    list(pairs.iter().map(pair))
}

impl fmt::Display for Call {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Call { member, request, response, began, ended } = self;
        write!(f, "{request}")?;
        if let Some(member) = member {
            write!(f, " at member {member}")?;
        }
        write!(f, ", from {} to {}", moment(*began), moment(*ended))?;
        match request.is_sent() || *response != Response::Unknown {
            true => write!(f, ", {response}"),
            false => Ok(()),
        }
    }
}

impl fmt::Display for Request {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Request::Put { key, value, .. } => write!(f, "a put of {key} = {}", quoted(value)),
            Request::Txn { compares, puts } => {
                let puts =
                    list(puts.iter().map(|(key, value)| format!("{key} = {}", quoted(value))));
                write!(f, "a transaction that puts {puts}")?;
                compares
                    .iter()
                    .try_for_each(|(key, at)| write!(f, ", if {key} is of revision {at}"))
            }
            Request::Get { key, .. } => write!(f, "a read of {key}"),
            Request::GetPrefix { prefix, .. } => write!(f, "a read of the prefix {prefix}"),
            Request::Compact { revision } => write!(f, "a compaction up to revision {revision}"),
            Request::Acquire { name, .. } => write!(f, "a request for the lock {name}"),
            Request::Release { key } => write!(f, "the release of {key}"),
            Request::Work { key } => write!(f, "work under {key}"),
            Request::FencedPut { key, token, .. } => {
                write!(f, "a write to {key} with token {token}")
            }
            Request::Proclaim { key, token, .. } => {
                write!(f, "a proclaim by {key} with token {token}")
            }
            Request::Leader { name } => write!(f, "a read of the leader of {name}"),
            Request::Observe { name, .. } => write!(f, "an observation of {name}"),
            Request::Enter { wants, value, .. } => {
                let wants = wants
                    .iter()
                    .map(|(name, it)| format!("{name} ({} of {})", it.weight, it.limit));
                write!(f, "the request {} for {}", quoted(value), list(wants))
            }
            Request::Relax { key, share } => {
                write!(f, "a relaxation of {key} to {} of {}", share.weight, share.limit)
            }
            Request::Leave { value } => write!(f, "the end of the request {}", quoted(value)),
            Request::Abandon { value } => write!(f, "the death of the caller of {}", quoted(value)),
            Request::Valid { key, .. } => write!(f, "a valid guard of {key}"),
            Request::Store { key, .. } => write!(f, "a write to the database under {key}"),
            Request::Grant { ttl_seconds } => write!(f, "a request for a lease of {ttl_seconds} s"),
            Request::KeepAlive { lease } => write!(f, "a renewal of lease {lease:x}"),
            Request::TimeToLive { lease } => write!(f, "a read of lease {lease:x}"),
            Request::Revoke { lease } => write!(f, "a revocation of lease {lease:x}"),
            Request::AddLearner { urls, .. } => write!(f, "the addition of {}", urls.join(" and ")),
            Request::UpdateMember { id, urls } => {
                write!(f, "a move of {id:x} to {}", urls.join(" and "))
            }
            Request::PromoteMember { id } => write!(f, "the promotion of {id:x}"),
            Request::RemoveMember { id } => write!(f, "the removal of {id:x}"),
            Request::ListMembers { .. } => write!(f, "a list of the members"),
            Request::FinalMembers => write!(f, "the last list of the members"),
            Request::MoveLeader { to } => write!(f, "a transfer of the leadership to {to:x}"),
        }
    }
}

impl fmt::Display for Response {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Response::Done { revision } => write!(f, "acknowledged at revision {revision}"),
            Response::Refused { revision } => write!(f, "refused at revision {revision}"),
            Response::Conflict { revision, pairs } => {
                write!(f, "refused at revision {revision} with {}", found(pairs))
            }
            Response::Found { revision, pairs } => {
                write!(f, "answered at revision {revision} with {}", found(pairs))
            }
            Response::Granted { key, token, revision } => {
                write!(f, "granted as {key}")?;
                token.iter().try_for_each(|token| write!(f, " with token {token}"))?;
                revision.iter().try_for_each(|revision| write!(f, " at revision {revision}"))
            }
            Response::Entered { token, revision, places } => {
                let places =
                    list(places.iter().map(|it| format!("{} in slot {}", it.key, it.slot)));
                write!(f, "granted as {places} with token {token} at revision {revision}")
            }
            Response::Busy => write!(f, "refused as busy"),
            Response::Lost => write!(f, "ended by a loss"),
            Response::Stored { accepted: true } => write!(f, "accepted"),
            Response::Stored { accepted: false } => write!(f, "refused"),
            Response::Leader { revision, key, value, .. } => {
                write!(f, "answered at revision {revision} with {key} = {}", quoted(value))
            }
            Response::Lease { id, ttl_seconds } => {
                write!(f, "answered with {ttl_seconds} s for lease {id:x}")
            }
            Response::LeaseNotFound => write!(f, "answered that the lease has ended"),
            Response::Added { id, list } => write!(f, "added as {id:x} to {list:?}"),
            Response::Members { list } => write!(f, "answered with {list:?}"),
            Response::Rejected { code, text } => write!(f, "refused with code {code}: {text}"),
            Response::Cancelled => write!(f, "cancelled"),
            Response::Unknown => write!(f, "without an answer"),
        }
    }
}
