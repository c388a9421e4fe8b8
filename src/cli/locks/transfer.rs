//! `elections transfer`: makes a chosen candidate the leader.
//!
//! No place ever overtakes another, so each place ahead of the target is asked to leave, and decides for itself. The
//! leader is asked last, and only while the target is next and alive. So a transfer that fails at a waiting candidate
//! leaves the leader undisturbed.

use std::time::Duration;

use clap::Args;
use serde_json::json;
use tokio::time::{Instant, sleep};
use tonic::Code;

use super::table::{is_shared, owner_text, value_text};
use super::{CommonOptions, LocksError, write};
use crate::cli::client::ClientError;
use crate::cli::client::endpoints::Endpoints;
use crate::cli::duration;
use crate::cli::lock::default_owner;
use crate::cli::output::json_line;
use holdfast_base::types::text::escaped;
use holdfast_messages::pb::holdfastpb::{
    self, CandidatesRequest, CandidatesResponse, Place, RequestReleaseRequest,
    RequestReleaseResponse,
};

/// The beginning of the reason in the release requests of a transfer. `holdfast elect` yields only to these.
pub const REASON: &str = "holdfast elections transfer";

const POLL_INTERVAL: Duration = Duration::from_millis(50);
/// How long a candidate without work to stop may take to yield, and the target to renew its lease.
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(5);
/// The default TTL of a session. A target with at most this one must prove that it lives, by a renewal.
const MAX_AWAITED_TTL_SECONDS: i64 = 30;
/// The maximum number of candidates that an error lists.
const MAX_LISTED: usize = 10;

/// The command line of `elections transfer`.
#[derive(Debug, Clone, Args)]
#[command(after_help = HELP)]
pub struct Options {
    /// Name of the election
    name: String,
    /// Value, owner or token of the candidate, as `holdfast locks show NAME` lists them
    #[arg(long, value_name = "CANDIDATE", value_parser = clap::builder::NonEmptyStringValueParser::new())]
    to: String,
    /// Maximum time that the leader may take to stop its work
    #[arg(long, default_value = "30s", value_parser = duration::parse)]
    wait: Duration,
    #[command(flatten)]
    common: CommonOptions,
}

const HELP: &str = "\
Example:
  holdfast elections transfer primary --to 10.0.0.8:5432

Waiting candidates ahead of the chosen one go to the end of the queue. Then the leader stops its work;
a leading holdfast elect stops its command and exits with 74.

Exit codes: 0 the candidate leads, 1 it does not and standard error says why, 76 cluster unreachable.";

#[derive(Debug, thiserror::Error)]
pub enum TransferError {
    #[error("the election has no candidates")]
    NoCandidates,
    #[error("no candidate has the value, owner or token {wanted}; the candidates are {all}")]
    NoMatch { wanted: String, all: String },
    #[error("several candidates match, so pass the token of one: {0}")]
    Ambiguous(String),
    #[error("{0} cannot lead, because it is shared or its key has lost its lease")]
    CannotLead(String),
    #[error("{0} does not renew its lease, so the leader was not asked")]
    Silent(String),
    #[error("{0} has left the election")]
    Left(String),
    #[error("{who} does not yield: {why}; {state}")]
    Stays { who: String, why: String, state: &'static str },
}

/// A place in the queue, with its value.
#[derive(Debug, Clone)]
struct Candidate {
    place: Place,
    value: bytes::Bytes,
}

impl Candidate {
    /// `host:7 (value 10.0.0.8:5432, token 52)`
    fn text(&self) -> String {
        let (owner, token) = (owner_text(&self.place), self.place.token);
        match self.value.is_empty() {
            true => format!("{owner} (token {token})"),
            false => format!("{owner} (value {}, token {token})", value_text(&self.value)),
        }
    }
}

/// Runs the subcommand, and prints the new leader.
pub(super) async fn run(options: Options) -> Result<(), LocksError> {
    let mut election = Election { endpoints: options.common.cluster.open()?, name: &options.name };
    let target = choose(&election.queue().await?, &options.to)?.clone();
    election.await_renewal(&target).await?;
    loop {
        let ahead = election.ahead_of(&target).await?.0;
        // The waiting candidates yield from the front, so they keep their order.
        let Some(next) = ahead.get(1).or(ahead.first()) else { break };
        election.ask(next, &target, ahead.len() == 1, options.wait).await?;
    }
    let Candidate { place, value } = &target;
    write(match options.common.output.is_json() {
        true => json_line(&json!({
            "name": options.name, "term": place.token, "owner": place.owner,
            "value": String::from_utf8_lossy(value),
        })),
        false => format!("{} leads {}\n", target.text(), escaped(options.name.as_bytes())),
    })
}

/// The one candidate whose value, owner or token is `wanted`.
fn choose<'a>(queue: &'a [Candidate], wanted: &str) -> Result<&'a Candidate, TransferError> {
    let is_wanted = |Candidate { place, value }: &&Candidate| {
        value == wanted || place.owner == wanted || place.token.to_string() == wanted
    };
    match queue.iter().filter(is_wanted).collect::<Vec<_>>()[..] {
        [] if queue.is_empty() => Err(TransferError::NoCandidates),
        [] => {
            let (wanted, all) = (escaped(wanted.as_bytes()), list(queue.iter()));
            Err(TransferError::NoMatch { wanted, all })
        }
        [one] if is_shared(&one.place) || !one.place.live => {
            Err(TransferError::CannotLead(one.text()))
        }
        [one] => Ok(one),
        ref several => Err(TransferError::Ambiguous(list(several.iter().copied()))),
    }
}

fn list<'a>(candidates: impl ExactSizeIterator<Item = &'a Candidate>) -> String {
    let more = (candidates.len() > MAX_LISTED).then(|| "...".to_owned());
    candidates.take(MAX_LISTED).map(Candidate::text).chain(more).collect::<Vec<_>>().join(", ")
}

struct Election<'a> {
    endpoints: Endpoints,
    name: &'a str,
}

impl Election<'_> {
    /// The leader, and the first 1,000 waiting candidates.
    async fn queue(&mut self) -> Result<Vec<Candidate>, LocksError> {
        let request = CandidatesRequest { name: self.name.to_owned().into() };
        let response: CandidatesResponse =
            self.endpoints.call("/holdfast.v1.Elections/Candidates", request).await?;
        let candidate =
            |holdfastpb::Candidate { place, value }| Some(Candidate { place: place?, value });
        Ok(response.leader.into_iter().chain(response.waiting).filter_map(candidate).collect())
    }

    /// The places ahead of `target`, and its own present state.
    async fn ahead_of(
        &mut self,
        target: &Candidate,
    ) -> Result<(Vec<Candidate>, Place), LocksError> {
        let mut queue = self.queue().await?;
        queue.retain(|it| it.place.token <= target.place.token);
        let own = queue.pop_if(|it| it.place.token == target.place.token);
        Ok((queue, own.ok_or_else(|| TransferError::Left(target.text()))?.place))
    }

    /// Waits for a sign of life, because a killed candidate keeps its place until its lease expires. One with a longer
    /// TTL than the default may not be due to renew: it passes if at least half of its lease is left.
    async fn await_renewal(&mut self, target: &Candidate) -> Result<(), LocksError> {
        let deadline = Instant::now() + RESPONSE_TIMEOUT;
        let mut left_ms = target.place.left_ms;
        loop {
            let (ahead, own) = self.ahead_of(target).await?;
            let is_renewed = own.left_ms > std::mem::replace(&mut left_ms, own.left_ms);
            if ahead.is_empty() || is_renewed {
                return Ok(());
            }
            if Instant::now() >= deadline {
                if own.left_ms <= own.ttl_seconds.saturating_mul(500) {
                    return Err(TransferError::Silent(target.text()).into());
                }
                if own.ttl_seconds > MAX_AWAITED_TTL_SECONDS {
                    return Ok(());
                }
            }
            sleep(POLL_INTERVAL).await;
        }
    }

    /// Asks `candidate` to leave, and waits until it has. The leader may take `wait` for that.
    async fn ask(
        &mut self,
        candidate: &Candidate,
        target: &Candidate,
        is_leader: bool,
        wait: Duration,
    ) -> Result<(), LocksError> {
        let token = candidate.place.token;
        let request = RequestReleaseRequest {
            name: self.name.to_owned().into(),
            token,
            by: default_owner(),
            reason: format!("{REASON} to token {}", target.place.token),
        };
        let asked = self
            .endpoints
            .call::<RequestReleaseResponse>("/holdfast.v1.Locks/RequestRelease", request);
        let mut is_told = match asked.await {
            // It has just left, or is a waiter that cannot be asked.
            Err(ClientError::Refused(status)) if status.code() == Code::FailedPrecondition => false,
            asked => asked?.told,
        };
        let began = Instant::now();
        let is_asked = |it: &Candidate| it.place.token == token;
        while let Some(asked) = self.ahead_of(target).await?.0.into_iter().find(is_asked) {
            // A holder over HTTP receives the request only with its next renewal.
            is_told |= asked.place.asked.is_some_and(|it| it.told);
            let limit = if is_leader && is_told { wait } else { wait.min(RESPONSE_TIMEOUT) };
            if began.elapsed() >= limit {
                let why = match is_told {
                    true => format!("it was asked {limit:?} ago"),
                    false => {
                        "the request has not reached it, as with etcdctl or a process that has ended"
                            .to_owned()
                    }
                };
                let state = match is_leader {
                    true => "it still leads, but may yield later",
                    false => "the leader was not asked",
                };
                return Err(TransferError::Stays { who: candidate.text(), why, state }.into());
            }
            sleep(POLL_INTERVAL).await;
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_candidate_is_named_by_value_owner_or_token_if_that_is_unambiguous() {
        let queue = [(5, "a", "x"), (6, "b", "x"), (7, "c", "6"), (8, "d", "y")];
        let mut queue = queue.map(|(token, owner, value)| Candidate {
            place: Place { token, owner: owner.into(), live: true, ..Place::default() },
            value: value.into(),
        });
        for (wanted, token) in [("b", 6), ("5", 5), ("y", 8)] {
            assert_eq!(choose(&queue, wanted).unwrap().place.token, token);
        }
        for wanted in ["x", "6"] {
            assert!(matches!(choose(&queue, wanted), Err(TransferError::Ambiguous(_))));
        }
        assert!(matches!(choose(&queue, "z"), Err(TransferError::NoMatch { .. })));
        queue[3].place.limit = 2;
        assert!(matches!(choose(&queue, "y"), Err(TransferError::CannotLead(_))));
    }
}
