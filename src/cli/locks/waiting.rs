//! Shows on a terminal which client holds the lock that a command waits for.

use std::convert::Infallible;
use std::time::Duration;

use super::get;
use super::table::{self, owner_text};
use crate::cli::client::endpoints::Endpoints;
use crate::cli::notice;
use holdfast_base::types::text::escaped;
use holdfast_messages::pb::holdfastpb::Lock;

/// Shorter waits show nothing.
const INITIAL_DELAY: Duration = Duration::from_secs(1);
const INTERVAL: Duration = Duration::from_secs(5);

/// Prints on standard error who holds the first of `names` that `owner` waits for: after a second, and whenever the
/// holder or the position has changed. Never returns.
pub async fn show(mut endpoints: Endpoints, names: &[String], owner: &str) -> Infallible {
    let mut last_shown = None;
    tokio::time::sleep(INITIAL_DELAY).await;
    loop {
        for name in names {
            // Errors are reported at the end of the wait.
            let Ok(lock) = get(&mut endpoints, name).await else { break };
            let is_own = table::holders(&lock).iter().any(|holder| holder.owner == owner);
            let Some(holder) = lock.holder.as_ref().filter(|_| !is_own) else { continue };
            let waiters_ahead =
                lock.waiters.iter().position(|waiter| waiter.owner == owner).unwrap_or(0);
            let state = Some((name, holder.token, waiters_ahead, table::wait_text(holder)));
            if last_shown != state {
                let name = escaped(name.as_bytes());
                let text = text(&lock, waiters_ahead);
                notice::print(format_args!("waiting for {name}: {text}"));
                last_shown = state;
            }
            break;
        }
        tokio::time::sleep(INTERVAL).await;
    }
}

/// What follows the name of a holder: ` (label "TEXT")`, or nothing.
pub fn label_text(label: &str) -> String {
    match label {
        "" => String::new(),
        _ => format!(" (label \"{}\")", escaped(label.as_bytes())),
    }
}

/// `held by HOST:PID for 12.0s, 2 others before you`
fn text(lock: &Lock, waiters_ahead: usize) -> String {
    let Some(holder) = &lock.holder else { return String::new() };
    let mut text = format!("held by {}", owner_text(holder));
    if holder.owner.is_empty() && !holder.client.is_empty() {
        text += &format!(" at {}", holder.client);
    }
    text += &label_text(&holder.label);
    if let Some(wait) = table::wait_text(holder) {
        text += &format!(" (which still {wait})");
    } else if !holder.inferred {
        text += &format!(" for {}", table::format_duration(holder.held_ms));
    }
    text += &table::other_holders_text(lock);
    match waiters_ahead {
        0 => {}
        1 => text += ", 1 other before you",
        _ => text += &format!(", {waiters_ahead} others before you"),
    }
    text
}

#[cfg(test)]
mod tests {
    use super::*;
    use holdfast_messages::pb::holdfastpb::Place;

    #[test]
    fn a_waiter_sees_the_holder_and_its_own_position() {
        let place = Place { owner: "vm:7".into(), held_ms: 12_000, ..Place::default() };
        let key = Place { inferred: true, key: "a/1f".into(), ..Place::default() };
        let client = "10.0.0.1:5".to_owned();
        let recipe = Place { inferred: false, client, held_ms: 2_000, ..key.clone() };
        let labelled = Place { label: "order\n7".into(), ..place.clone() };
        for (holder, waiters_ahead, expected) in [
            (&labelled, 0, r#"held by vm:7 (label "order\n7") for 12.0s"#),
            (&place, 0, "held by vm:7 for 12.0s"),
            (&place, 1, "held by vm:7 for 12.0s, 1 other before you"),
            (&key, 2, "held by key a/1f, 2 others before you"),
            (&recipe, 0, "held by key a/1f at 10.0.0.1:5 for 2.0s"),
        ] {
            let lock = Lock { holder: Some(holder.clone()), ..Lock::default() };
            assert_eq!(text(&lock, waiters_ahead), expected);
        }
        let lock = Lock {
            holder: Some(Place { waits_for: Some("b".into()), ..place }),
            ..Lock::default()
        };
        assert_eq!(text(&lock, 0), "held by vm:7 (which still waits for b)");
    }
}
