//! Formats locks: tables for people, JSON for programs.

use std::time::Duration;

use bytes::Bytes;
use holdfast_common::once::LOCK_VALUE;
use serde_json::{Value, json};

use crate::cli::table::aligned;
use holdfast_base::types::text::{MAX_SHOWN_CHARS, escaped, printable, shortened};
use holdfast_lock::inspect::convert::wire_kind;
use holdfast_messages::pb::holdfastpb::{Forced, Kind, Lock, Place};
use holdfast_state_machine::RequestKind;

/// The text for a missing or unknown value.
const PLACEHOLDER: &str = "-";

/// The limit of a place that `holdfast lock --shared` or a library's read lock has taken.
pub const SHARED_LIMIT: u32 = u32::MAX;

/// The holders of `lock`, as far as they are listed.
pub fn holders(lock: &Lock) -> &[Place] {
    if lock.holders.is_empty() { lock.holder.as_slice() } else { &lock.holders }
}

/// Whether other places can hold the lock together with `place`.
pub fn is_shared(place: &Place) -> bool {
    place.limit > 1
}

/// A member that is not upgraded yet sends no kind.
pub fn kind(place: &Place) -> Kind {
    match place.kind() {
        Kind::Unspecified if place.value_omitted == Some(true) => Kind::Election,
        Kind::Unspecified => wire_kind(RequestKind::by_convention(&place.value, !is_shared(place))),
        kind => kind,
    }
}

/// `waits for NAME`, if the request of this holder does. The name is empty if the member does not show it to this user.
pub fn wait_text(place: &Place) -> Option<String> {
    let name = place.waits_for.as_ref()?;
    let shown = if name.is_empty() { "another lock".to_owned() } else { escaped(name) };
    Some(format!("waits for {shown}"))
}

/// The owner of a place, for people. Shows the key if the name is unknown.
pub fn owner_text(place: &Place) -> String {
    match (place.owner.as_str(), place.user.as_str()) {
        ("", "") => format!("key {}", escaped(&place.key)),
        ("", user) => format!("user {}", printable(user)),
        (owner, "") => printable(owner),
        (owner, user) => format!("{} (user {})", printable(owner), printable(user)),
    }
}

/// Aligns `rows`, each with its label. That becomes the last column, if any row has one.
pub fn with_labels(header: &[&str], rows: Vec<(Vec<String>, &str)>) -> String {
    let has_labels = rows.iter().any(|(_, label)| !label.is_empty());
    let header = Vec::from_iter(header.iter().copied().chain(has_labels.then_some("LABEL")));
    let rows = rows.into_iter().map(|(mut cells, label)| {
        cells.extend(has_labels.then(|| or_placeholder(label)));
        cells
    });
    aligned(&header, rows.collect())
}

/// What follows the name of the first holder: ` and 2 others`, or nothing.
pub fn other_holders_text(lock: &Lock) -> String {
    match lock.holding {
        ..=1 => String::new(),
        2 => " and 1 other".to_owned(),
        all => format!(" and {} others", all - 1),
    }
}

/// One line per holder of each lock.
pub fn format_locks(locks: &[Lock]) -> String {
    let rows = locks.iter().flat_map(|lock| holder_rows(lock, |_| lock.waiting.to_string()));
    with_shares("WAITERS", rows.collect())
}

/// One line per holder of each lock, with its number of waiters and the time that the first has waited.
pub fn format_waits(locks: &[Lock]) -> String {
    let rows = locks.iter().flat_map(|lock| {
        let waited = format_duration(lock.waiters.first().map_or(0, |it| it.waited_ms));
        holder_rows(lock, move |_| format!("{} (longest {waited})", lock.waiting))
    });
    with_shares("WAITERS", rows.collect())
}

/// A row, and the place that it shows.
type Row<'a> = (Vec<String>, Option<&'a Place>);

/// The rows of the holders, or one row for a lock without any. `last` makes the last cell of each.
fn holder_rows<'a>(lock: &'a Lock, last: impl Fn(Option<&Place>) -> String) -> Vec<Row<'a>> {
    let listed = holders(lock).iter().map(Some).map(|it| (row(lock, it, &last(it)), it));
    let mut rows: Vec<Row> = listed.collect();
    let unlisted = lock.holding - rows.len() as i64;
    if rows.is_empty() || unlisted > 0 {
        let mut cells = row(lock, None, &last(None));
        if unlisted > 0 {
            cells[1] = format!("({unlisted} more)");
        }
        rows.push((cells, None));
    }
    rows
}

/// Aligns `rows`, whose last column is `last`. Weights and slots follow if any of the places is shared.
fn with_shares(last: &str, rows: Vec<Row>) -> String {
    let mut header = vec!["NAME", "HOLDER", "ADDRESS", "LEASE", "LEFT", "HELD", "TOKEN", last];
    let has_shares = rows.iter().any(|(_, place)| place.is_some_and(is_shared));
    if has_shares {
        header.extend(["WEIGHT", "SLOT"]);
    }
    let extended = rows.into_iter().map(|(mut cells, place)| {
        if has_shares {
            let slot = place.filter(|place| is_shared(place)).and_then(|place| place.slot);
            let shares = [place.map(weight_text), slot.map(|slot| slot.to_string())];
            cells.extend(shares.map(|cell| cell.unwrap_or_else(|| PLACEHOLDER.to_owned())));
        }
        (cells, place.map_or("", |place| &place.label))
    });
    with_labels(&header, extended.collect())
}

fn weight_text(place: &Place) -> String {
    match (place.weight, place.limit) {
        _ if !is_shared(place) => "exclusive".to_owned(),
        (1, SHARED_LIMIT) => "shared".to_owned(),
        (weight, limit) => format!("{weight}/{limit}"),
    }
}

/// One line per election, with its leader and the proclaimed value.
pub fn format_elections(elections: &[(Lock, Bytes)]) -> String {
    let header =
        ["NAME", "LEADER", "ADDRESS", "LEASE", "LEFT", "LEADS", "TERM", "WAITING", "VALUE"];
    let rows = elections.iter().map(|(lock, value)| {
        let mut row = row(lock, lock.holder.as_ref(), &lock.waiting.to_string());
        row.push(or_placeholder(&value_text(value)));
        (row, lock.holder.as_ref().map_or("", |place| &place.label))
    });
    with_labels(&header, rows.collect())
}

/// One line per place in the queue of a lock. Below them are requests to release the lock, forced releases, and
/// the proclaimed value.
pub fn format_places(lock: &Lock, value: &Bytes) -> String {
    let mut rows = holder_rows(lock, |place| match place {
        Some(place) if place.waits_for.is_some() => position_text(place),
        _ => lock.holder.as_ref().map_or(PLACEHOLDER, |_| "holder").to_owned(),
    });
    for place in &lock.waiters {
        rows.push((row(lock, Some(place), &position_text(place)), Some(place)));
    }
    let mut table = with_shares("POSITION", rows);
    if lock.holders.is_empty() && value == LOCK_VALUE {
        table += "this job runs once for each id, and its waiters are standbys\n";
    } else if lock.holders.is_empty() && !value.is_empty() {
        table += &format!("value: {}\n", value_text(value));
    }
    let has_value = |place: &&Place| !place.value.is_empty() && place.value != LOCK_VALUE;
    for place in lock.holders.iter().chain(&lock.waiters).filter(has_value) {
        table += &format!("value of token {}: {}\n", place.token, value_text(&place.value));
    }
    for place in holders(lock).iter().chain(&lock.waiters) {
        let Some(asked) = &place.asked else { continue };
        if is_shared(place) || place.position > 0 {
            table += &format!("token {} was ", place.token);
        }
        let told = if asked.told { "told" } else { "not told yet" };
        let (by, reason) = (or_placeholder(&asked.by), or_placeholder(&asked.reason));
        table +=
            &format!("asked for by {by} {} ago, {told}: {reason}\n", format_duration(asked.age_ms));
    }
    for forced in &lock.forced {
        let (by, owner, reason) = (
            releaser(forced),
            or_placeholder(&forced.owner) + &super::waiting::label_text(&forced.label),
            or_placeholder(&forced.reason),
        );
        let (token, ago) = (forced.token, format_duration(forced.age_ms));
        table += &format!("token {token} was taken from {owner} by {by} {ago} ago: {reason}\n");
    }
    table
}

/// The position of a place that waits, and the time since it has joined the queue.
fn position_text(place: &Place) -> String {
    let waited = format_duration(place.waited_ms.saturating_add(place.held_ms));
    match place.inferred {
        true => place.position.to_string(),
        false => format!("{} (waits {waited})", place.position),
    }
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
fn row(lock: &Lock, place: Option<&Place>, last: &str) -> Vec<String> {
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
            let holds = place.position == 0 || place.slot.is_some();
            let held = (holds && !place.inferred).then(|| format_duration(place.held_ms));
            row.extend([
                or_placeholder(&owner),
                or_placeholder(&place.client),
                format!("{:x}", place.lease),
                if place.ttl_seconds > 0 {
                    format_duration(place.left_ms)
                } else {
                    PLACEHOLDER.to_owned()
                },
                wait_text(place).or(held).unwrap_or_else(|| PLACEHOLDER.to_owned()),
                place.token.to_string(),
            ]);
        }
    }
    row.push(last.to_owned());
    row
}

/// A lock as one line of JSON.
pub fn json(lock: &Lock) -> Value {
    let holder_json = |place: &Place| {
        let mut json = place_json(place);
        if let Some(name) = &place.waits_for {
            json["waits_for"] = String::from_utf8_lossy(name).into();
        }
        json
    };
    json!({
        "name": String::from_utf8_lossy(&lock.name),
        "holder": lock.holder.as_ref().map(holder_json),
        "holders": holders(lock).iter().map(holder_json).collect::<Vec<_>>(),
        "holding": lock.holding,
        "held_weight": lock.held_weight,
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
    let mut json = json!({
        "position": place.position,
        "owner": place.owner,
        "label": place.label,
        "kind": match kind(place) {
            Kind::Election => "election",
            Kind::Once => "once",
            Kind::Lock | Kind::Unspecified => "lock",
        },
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
        "weight": place.weight,
        "limit": place.limit,
        "slot": place.slot,
    });
    if !place.value.is_empty() {
        json["value"] = String::from_utf8_lossy(&place.value).into();
    }
    json
}

fn forced_json(forced: &Forced) -> Value {
    json!({
        "token": forced.token,
        "owner": forced.owner,
        "label": forced.label,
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

pub fn value_text(value: &Bytes) -> String {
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
    fn shared_holders_have_a_line_each_with_weight_and_slot() {
        let mut lock = held();
        let first = Place { weight: 2, limit: 5, slot: Some(0), ..lock.holder.clone().unwrap() };
        let second = Place { position: 1, token: 43, slot: Some(1), ..first.clone() };
        let second = Place { weight: 1, limit: SHARED_LIMIT, value: "b".into(), ..second };
        (lock.holders, lock.holding, lock.held_weight) = (vec![first, second], 2, 3);
        lock.waiters[0].position = 2;
        assert_eq!(
            format_places(&lock, &Bytes::new()),
            "NAME  HOLDER  ADDRESS     LEASE  LEFT  HELD   TOKEN  POSITION        WEIGHT     SLOT\n\
             jobs  me      10.0.0.1:5  1f     8.2s  1m23s  42     holder          2/5        0\n\
             jobs  me      10.0.0.1:5  1f     8.2s  1m23s  43     holder          shared     1\n\
             jobs  a?b     10.0.0.1:5  1f     8.2s  -      50     2 (waits 1.5s)  exclusive  -\n\
             value of token 43: b\n"
        );
        lock.holding = 30;
        assert_eq!(other_holders_text(&lock), " and 29 others");
        assert!(format_locks(&[lock]).lines().nth(3).unwrap().starts_with("jobs  (28 more)"));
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
        let lock = json(&held());
        assert_eq!(lock["holders"], json!([lock["holder"]]));
        assert_eq!(lock["waiters"][0]["token"], 50);
        assert!(!lock.to_string().contains('\n'));
    }

    #[test]
    fn durations_are_printed_in_a_suitable_unit() {
        assert_eq!([900, 61_000, 7_500_000].map(format_duration), ["0.9s", "1m01s", "2h05m"]);
    }
}
