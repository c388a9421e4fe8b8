//! Formats locks: tables for people, JSON for programs.

use std::time::Duration;

use bytes::Bytes;
use serde_json::{Value, json};

use crate::cli::table::aligned;
use crate::pb::holdfastpb::{Forced, Lock, Place};
use crate::types::text::{MAX_SHOWN_CHARS, escaped, printable, shortened};

/// The text for a missing or unknown value.
const PLACEHOLDER: &str = "-";

/// One line per lock, with its holder.
pub fn format_locks(locks: &[Lock]) -> String {
    let header = ["NAME", "HOLDER", "ADDRESS", "LEASE", "LEFT", "HELD", "TOKEN", "WAITERS"];
    let rows = locks.iter().map(|lock| row(lock, lock.holder.as_ref(), lock.waiting.to_string()));
    aligned(&header, rows.collect())
}

/// One line per election, with its leader and the proclaimed value.
pub fn format_elections(elections: &[(Lock, Bytes)]) -> String {
    let header =
        ["NAME", "LEADER", "ADDRESS", "LEASE", "LEFT", "LEADS", "TERM", "WAITING", "VALUE"];
    let rows = elections.iter().map(|(lock, value)| {
        let mut row = row(lock, lock.holder.as_ref(), lock.waiting.to_string());
        row.push(value_text(value));
        row
    });
    aligned(&header, rows.collect())
}

/// One line per place in the queue of a lock. Below them are requests to release the lock, forced releases, and
/// the proclaimed value.
pub fn format_places(lock: &Lock, value: &Bytes) -> String {
    let header = ["NAME", "HOLDER", "ADDRESS", "LEASE", "LEFT", "HELD", "TOKEN", "POSITION"];
    let holder = lock.holder.as_ref();
    let mut rows = vec![row(lock, holder, holder.map_or(PLACEHOLDER, |_| "holder").to_owned())];
    for place in &lock.waiters {
        let waits = match place.inferred {
            true => place.position.to_string(),
            false => format!("{} (waits {})", place.position, format_duration(place.waited_ms)),
        };
        rows.push(row(lock, Some(place), waits));
    }
    let mut table = aligned(&header, rows);
    if !value.is_empty() {
        table += &format!("value: {}\n", value_text(value));
    }
    if let Some(asked) = holder.and_then(|holder| holder.asked.as_ref()) {
        let told = if asked.told { "told" } else { "not told yet" };
        let (by, reason) = (or_placeholder(&asked.by), or_placeholder(&asked.reason));
        table +=
            &format!("asked for by {by} {} ago, {told}: {reason}\n", format_duration(asked.age_ms));
    }
    for forced in &lock.forced {
        let (by, owner, reason) =
            (releaser(forced), or_placeholder(&forced.owner), or_placeholder(&forced.reason));
        let (token, ago) = (forced.token, format_duration(forced.age_ms));
        table += &format!("token {token} was taken from {owner} by {by} {ago} ago: {reason}\n");
    }
    table
}

fn releaser(forced: &Forced) -> String {
    releaser_text(&forced.by, &forced.user, &forced.by_client)
}

/// Who released a lock by force: the given name, and the user and address that the cluster recorded.
pub fn releaser_text(by: &str, user: &str, client: &str) -> String {
    let known = [("user ", user), ("at ", client)];
    let known = known.iter().filter(|(_, what)| !what.is_empty());
    let known = known.map(|(kind, what)| format!("{kind}{}", printable(what)));
    match known.collect::<Vec<_>>().join(" ") {
        known if known.is_empty() => or_placeholder(by),
        known => format!("{} ({known})", or_placeholder(by)),
    }
}

/// A table row with the name of the lock, the details of one place, and `last`.
fn row(lock: &Lock, place: Option<&Place>, last: String) -> Vec<String> {
    let mut row = vec![escaped(&lock.name)];
    match place {
        None => row.extend([PLACEHOLDER; 6].map(str::to_owned)),
        Some(place) => {
            let owner = match (place.inferred, place.owner.as_str(), place.user.as_str()) {
                (true, ..) => "(inferred)".to_owned(),
                (false, "", user) => user.to_owned(),
                (false, owner, "") => owner.to_owned(),
                (false, owner, user) => format!("{owner} ({user})"),
            };
            let known = |time: String| if place.inferred { PLACEHOLDER.to_owned() } else { time };
            let holds = place.position == 0;
            row.extend([
                or_placeholder(&owner),
                or_placeholder(&place.client),
                format!("{:x}", place.lease),
                if place.ttl_seconds > 0 {
                    format_duration(place.left_ms)
                } else {
                    PLACEHOLDER.to_owned()
                },
                if holds { known(format_duration(place.held_ms)) } else { PLACEHOLDER.to_owned() },
                place.token.to_string(),
            ]);
        }
    }
    row.push(last);
    row
}

/// A lock as one line of JSON.
pub fn json(lock: &Lock) -> Value {
    json!({
        "name": String::from_utf8_lossy(&lock.name),
        "holder": lock.holder.as_ref().map(place_json),
        "waiters": lock.waiters.iter().map(place_json).collect::<Vec<_>>(),
        "waiting": lock.waiting,
        "forced": lock.forced.iter().map(forced_json).collect::<Vec<_>>(),
    })
}

fn place_json(place: &Place) -> Value {
    let asked = place.asked.as_ref().map(|asked| {
        json!({
            "by": asked.by, "reason": asked.reason, "age_ms": asked.age_ms, "told": asked.told,
        })
    });
    json!({
        "position": place.position,
        "owner": place.owner,
        "user": place.user,
        "client": place.client,
        "key": String::from_utf8_lossy(&place.key),
        "token": place.token,
        "lease": format!("{:x}", place.lease),
        "live": place.live,
        "inferred": place.inferred,
        "ttl_seconds": place.ttl_seconds,
        "left_ms": place.left_ms,
        "waited_ms": place.waited_ms,
        "held_ms": place.held_ms,
        "held_since_unix_ms": place.held_since_unix_ms,
        "asked": asked,
    })
}

fn forced_json(forced: &Forced) -> Value {
    json!({
        "token": forced.token,
        "owner": forced.owner,
        "client": forced.client,
        "by": forced.by,
        "reason": forced.reason,
        "age_ms": forced.age_ms,
        "user": forced.user,
        "by_client": forced.by_client,
        "released": forced.released,
    })
}

pub fn or_placeholder(text: &str) -> String {
    if text.is_empty() { PLACEHOLDER.to_owned() } else { printable(text) }
}

fn value_text(value: &Bytes) -> String {
    printable(&shortened(&String::from_utf8_lossy(value), MAX_SHOWN_CHARS))
}

/// Formats milliseconds in a suitable unit.
pub fn format_duration(ms: i64) -> String {
    let time = Duration::from_millis(u64::try_from(ms).unwrap_or(0));
    match time.as_secs() {
        0..60 => format!("{}.{}s", time.as_secs(), time.subsec_millis() / 100),
        seconds @ 60..3_600 => format!("{}m{:02}s", seconds / 60, seconds % 60),
        seconds => format!("{}h{:02}m", seconds / 3_600, seconds / 60 % 60),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn held() -> Lock {
        let holder = Place {
            key: "jobs/1f".into(),
            token: 42,
            lease: 0x1f,
            live: true,
            owner: "me".into(),
            client: "10.0.0.1:5".into(),
            ttl_seconds: 10,
            left_ms: 8_290,
            held_ms: 83_000,
            ..Place::default()
        };
        let waiter = Place { position: 1, token: 50, waited_ms: 1_500, ..holder.clone() };
        let waiters = vec![Place { held_ms: 0, owner: "a\x1bb".into(), ..waiter }];
        Lock { name: "jobs".into(), holder: Some(holder), waiters, waiting: 1, ..Lock::default() }
    }

    #[test]
    fn a_lock_is_one_line_under_aligned_titles() {
        let free = Lock { name: "x".into(), ..Lock::default() };
        assert_eq!(
            format_locks(&[held(), free]),
            "NAME  HOLDER  ADDRESS     LEASE  LEFT  HELD   TOKEN  WAITERS\n\
             jobs  me      10.0.0.1:5  1f     8.2s  1m23s  42     1\n\
             x     -       -           -      -     -      -      0\n"
        );
    }

    #[test]
    fn the_places_of_a_lock_follow_its_holder() {
        assert_eq!(
            format_places(&held(), &"host:1".into()),
            "NAME  HOLDER  ADDRESS     LEASE  LEFT  HELD   TOKEN  POSITION\n\
             jobs  me      10.0.0.1:5  1f     8.2s  1m23s  42     holder\n\
             jobs  a?b     10.0.0.1:5  1f     8.2s  -      50     1 (waits 1.5s)\n\
             value: host:1\n"
        );
        assert_eq!(
            format_elections(&[(held(), "host:1".into())]),
            "NAME  LEADER  ADDRESS     LEASE  LEFT  LEADS  TERM  WAITING  VALUE\n\
             jobs  me      10.0.0.1:5  1f     8.2s  1m23s  42    1        host:1\n"
        );
    }

    #[test]
    fn users_are_shown_beside_names_and_instead_of_them() {
        let mut lock = held();
        let holder = |lock: &Lock| {
            let table = format_locks(std::slice::from_ref(lock));
            table.lines().nth(1).unwrap().split("  ").nth(1).unwrap().trim().to_owned()
        };
        let place = lock.holder.as_mut().unwrap();
        place.user = "alice".into();
        assert_eq!(holder(&lock), "me (alice)");
        lock.holder.as_mut().unwrap().owner = String::new();
        assert_eq!(holder(&lock), "alice");
        let by_client = "10.0.0.9:7".to_owned();
        let forced = Forced { user: "bob".into(), by_client, ..Forced::default() };
        assert_eq!(releaser(&forced), "- (user bob at 10.0.0.9:7)");
        assert_eq!(releaser(&Forced { by: "ops".into(), ..Forced::default() }), "ops");
    }

    #[test]
    fn inferred_locks_are_marked_and_have_no_times() {
        let holder = Place { token: 7, lease: 0x1f, inferred: true, ..Place::default() };
        let lock = Lock { name: "a".into(), holder: Some(holder), ..Lock::default() };
        let table = format_locks(&[lock]);
        let row: Vec<&str> = table.lines().nth(1).unwrap().split_whitespace().collect();
        assert_eq!(row, ["a", "(inferred)", "-", "1f", "-", "-", "7", "0"]);
    }

    #[test]
    fn an_absent_holder_is_null_in_json() {
        let lock = json(&Lock { name: "a".into(), ..Lock::default() });
        assert_eq!(lock["holder"], Value::Null);
        assert_eq!(json(&held())["waiters"][0]["token"], 50);
        assert!(!json(&held()).to_string().contains('\n'));
    }

    #[test]
    fn durations_are_printed_in_a_suitable_unit() {
        assert_eq!([900, 61_000, 7_500_000].map(format_duration), ["0.9s", "1m01s", "2h05m"]);
    }
}
