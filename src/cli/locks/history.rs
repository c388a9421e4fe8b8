//! `locks history` and `locks losses`: who has held a lock or waited for it, and how that ended.

use serde_json::{Value, json};

use super::table::{format_duration, or_placeholder, releaser_text, with_labels};
use super::{LocksError, write};
use crate::cli::client::endpoints::Endpoints;
use crate::cli::notice;
use crate::cli::output::json_line;
use holdfast_base::types::text::escaped;
use holdfast_messages::pb::holdfastpb::past_place::End;
use holdfast_messages::pb::holdfastpb::{
    HistoryRequest, HistoryResponse, PastPlace, RecentRequest, RecentResponse,
};
use holdfast_state_machine::{EndedBy, GiveUpCause};

/// Prints the newest `limit` places that have left the queue `name`. Zero: all that are kept.
pub(super) async fn print(
    endpoints: &mut Endpoints,
    name: &str,
    limit: u32,
    is_json: bool,
) -> Result<(), LocksError> {
    let request = HistoryRequest { name: name.to_owned().into(), limit };
    let history: HistoryResponse =
        endpoints.call("/holdfast.v1.Inspector/History", request).await?;
    if is_json {
        let line = |place| json_line(&place_json(name, place, &history));
        return write(history.places.iter().map(line).collect());
    }
    if history.places.is_empty() {
        notice::print("this lock has no history; `holdfast locks show` shows its current holder");
    }
    write(format(&history))
}

/// Prints the latest losses of the locks under `prefix`.
pub(super) async fn print_losses(
    endpoints: &mut Endpoints,
    prefix: String,
    is_json: bool,
) -> Result<(), LocksError> {
    let request = RecentRequest { prefix: prefix.into(), only_losses: true };
    let RecentResponse { locks, now_ms, now_unix_ms } =
        endpoints.call("/holdfast.v1.Journal/Recent", request).await?;
    let now = HistoryResponse { now_ms, now_unix_ms, ..HistoryResponse::default() };
    let holders = locks.iter().filter_map(|it| Some((&it.name, it.holder.as_ref()?)));
    // A member that is not upgraded yet sends releases too.
    let losses = holders.filter(|(_, place)| loss(place).is_some());
    if is_json {
        let lines = losses.map(|(name, place)| {
            json_line(&place_json(&String::from_utf8_lossy(name), place, &now))
        });
        return write(lines.collect());
    }
    let rows = losses
        .map(|(name, place)| ([vec![escaped(name)], row(place, &now)].concat(), &place.label[..]));
    write(with_labels(&[&["NAME"], &HEADER[..]].concat(), rows.collect()))
}

const HEADER: [&str; 7] = ["TOKEN", "OWNER", "ADDRESS", "WAITED", "HELD", "ENDED", "HOW"];

fn format(history: &HistoryResponse) -> String {
    let rows = history.places.iter().map(|place| (row(place, history), &place.label[..]));
    with_labels(&HEADER, rows.collect())
}

fn row(place: &PastPlace, history: &HistoryResponse) -> Vec<String> {
    let owner = match (place.owner.as_str(), place.user.as_str()) {
        (one, "") | ("", one) => or_placeholder(one),
        (owner, user) => format!("{owner} ({user})"),
    };
    let held = place.granted.then(|| format_duration(place.held_ms));
    vec![
        place.token.to_string(),
        owner,
        or_placeholder(&place.client),
        format_duration(place.waited_ms),
        or_placeholder(&held.unwrap_or_default()),
        ended(place, history),
        how(place),
    ]
}

/// Cluster time leaves outages out, so it is only a lower bound.
fn age_ms(place: &PastPlace, history: &HistoryResponse) -> i64 {
    place
        .ended_unix_ms
        .map_or(0, |at| history.now_unix_ms - at)
        .max(history.now_ms - place.ended_at_ms)
}

fn ended(place: &PastPlace, history: &HistoryResponse) -> String {
    let time = place.ended_unix_ms.map(|at| {
        format!("{:.19}Z, ", holdfast_base::clock::Rfc3339(at.unsigned_abs()).to_string())
    });
    format!("{}{} ago", time.unwrap_or_default(), format_duration(age_ms(place, history)))
}

/// The cause, as in the log and the metric, if a holder has lost its lock.
fn loss(place: &PastPlace) -> Option<&str> {
    let cause = match place.end() {
        // The lack of a lease explains an expiry, and is no cause of its own in logs and metrics.
        End::Expired if !["", EndedBy::NO_LEASE].contains(&&*place.reason) => &place.reason,
        End::Expired => "expired",
        End::Revoked if is_by_other_user(place) => "revoked",
        End::Forced => "forced",
        End::ReleasedByOther => "released_by_other",
        End::Deleted => "deleted",
        End::Detached => "detached",
        End::Released | End::Revoked | End::Abandoned | End::Unknown => return None,
    };
    place.granted.then_some(cause)
}

fn is_by_other_user(place: &PastPlace) -> bool {
    !place.user.is_empty() && !place.by_user.is_empty() && place.user != place.by_user
}

/// The client that has ended the place, if it is known.
fn caller(place: &PastPlace) -> Option<String> {
    match (place.by_user.as_str(), place.by_client.as_str()) {
        ("", "") => None,
        ("", client) => Some(client.to_owned()),
        (user, "") => Some(format!("user {user}")),
        (user, client) => Some(format!("user {user} at {client}")),
    }
}

fn how(place: &PastPlace) -> String {
    let taker = releaser_text(&place.by, &place.by_user, &place.by_client);
    let by = caller(place).map(|caller| format!(" by {caller}")).unwrap_or_default();
    let end = match place.end() {
        End::Released | End::Revoked if !place.granted && by.is_empty() => "gave up",
        End::Released if !place.granted => &format!("gave up: its queue entry was removed{by}"),
        End::Released => &place
            .exit_code
            .map_or(format!("released{by}"), |code| format!("released{by}, exit code {code}")),
        End::Revoked if is_by_other_user(place) => &format!("lost: its lease was revoked{by}"),
        End::Revoked if !place.granted => &format!("gave up: its lease was revoked{by}"),
        End::Revoked => &format!("released: its lease was revoked{by}"),
        End::Expired if place.reason == EndedBy::CRASHED && place.granted => {
            "lost: its process crashed"
        }
        End::Expired if place.reason == EndedBy::CRASHED => "its process crashed while waiting",
        End::Expired if place.reason == EndedBy::NO_LEASE => "expired: the caller passed no lease",
        End::Expired => match GiveUpCause::from_name(&place.reason) {
            Some(GiveUpCause::Unconfirmed) => "lost: no renewal was confirmed in time",
            Some(GiveUpCause::Watchdog) => "lost: its watchdog saw no progress",
            None => "expired",
        },
        End::Forced => &format!("forced by {taker}: {}", place.reason),
        End::ReleasedByOther => {
            &format!("released by another client: {}", caller(place).unwrap_or(taker))
        }
        End::Deleted => &format!("its key was deleted{by}"),
        End::Detached => "its key was overwritten",
        End::Abandoned => "disconnected while waiting",
        End::Unknown => "unknown",
    };
    if !place.asked {
        return end.to_owned();
    }
    let (by, reason) = (or_placeholder(&place.asked_by), or_placeholder(&place.asked_reason));
    format!("{end}; asked for by {by}: {reason}")
}

fn place_json(name: &str, place: &PastPlace, history: &HistoryResponse) -> Value {
    let asked = place.asked.then(|| json!({ "by": place.asked_by, "reason": place.asked_reason }));
    json!({
        "name": name,
        "token": place.token,
        "owner": place.owner,
        "label": place.label,
        "user": place.user,
        "client": place.client,
        "weight": place.weight,
        "limit": place.limit,
        "slot": place.slot,
        "granted": place.granted,
        "waited_ms": place.waited_ms,
        "held_ms": place.held_ms,
        "ended_at_ms": place.ended_at_ms,
        "ended_unix_ms": place.ended_unix_ms,
        "age_ms": age_ms(place, history),
        "exit_code": place.exit_code,
        "end": place.end().as_str_name().to_ascii_lowercase(),
        "loss": loss(place),
        "by": place.by,
        "reason": place.reason,
        "by_user": place.by_user,
        "by_client": place.by_client,
        "asked": asked,
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_place_is_one_line_that_says_how_it_ended() {
        let waiter = PastPlace {
            token: 9,
            owner: "a\nb".into(),
            waited_ms: 1_500,
            ended_at_ms: 9_000,
            end: End::Revoked.into(),
            ..PastPlace::default()
        };
        let holder = PastPlace {
            token: 7,
            owner: "me".into(),
            user: "u".into(),
            granted: true,
            held_ms: 61_000,
            end: End::Forced.into(),
            by: "ops".into(),
            by_user: "root".into(),
            reason: "\x1bstuck".into(),
            ..PastPlace::default()
        };
        let places = vec![waiter, holder];
        assert_eq!(
            format(&HistoryResponse { places, now_ms: 9_500, ..HistoryResponse::default() }),
            "TOKEN  OWNER   ADDRESS  WAITED  HELD   ENDED     HOW\n\
             9      a?b     -        1.5s    -      0.5s ago  gave up\n\
             7      me (u)  -        0.0s    1m01s  9.5s ago  forced by ops (user root): ?stuck\n"
        );
    }
}
