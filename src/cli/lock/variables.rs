//! What a holder receives with its grant: the variables of a job, or the output without one.

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use holdfast_client::{Grant, Place};
use serde_json::json;

use super::options::{MAX_NAMES, Mode};
use crate::cli::output::json_line;

/// The variables that the job gains. Those that an outer lock may have set and this one does not, have no value.
pub fn for_job(grant: &Grant, mode: &Mode) -> Vec<(String, Option<String>)> {
    let (places, token) = (grant.places(), grant.token());
    let common = [
        ("ETCD_LOCK_KEY", String::from_utf8_lossy(&places[0].key).into_owned()),
        ("ETCD_LOCK_REV", grant.revision().to_string()),
        ("HOLDFAST_TOKEN", token.to_string()),
        ("HOLDFAST_FENCE_HEADER", header(&places, token)),
    ];
    let each = (0..MAX_NAMES).flat_map(|at| {
        let (place, suffix) =
            (places.get(at), if at == 0 { String::new() } else { format!("_{}", at + 1) });
        let slotted = place.filter(|_| matches!(mode, Mode::Semaphore { .. }));
        [
            (format!("HOLDFAST_FENCE{suffix}"), place.map(|place| fence(place, token))),
            (format!("HOLDFAST_FLOOR{suffix}"), place.map(|place| place.floor.to_string())),
            (format!("HOLDFAST_SLOT{suffix}"), slotted.map(|place| place.slot.to_string())),
        ]
    });
    common.map(|(name, value)| (name.to_owned(), Some(value))).into_iter().chain(each).collect()
}

/// The further variables of `--once`. An inner lock without that flag passes them on.
pub fn for_attempt(id: &str, attempt: u32) -> [(String, Option<String>); 2] {
    [("HOLDFAST_ONCE_ID", id.to_owned()), ("HOLDFAST_ONCE_ATTEMPT", attempt.to_string())]
        .map(|(name, value)| (name.to_owned(), Some(value)))
}

/// The key and the fence of each name: two lines, or one of JSON.
pub fn output(grant: &Grant, is_json: bool) -> String {
    let (places, token) = (grant.places(), grant.token());
    let lines = |place: &Place| {
        let (key, fence) = (String::from_utf8_lossy(&place.key), fence(place, token));
        match is_json {
            true => json_line(&json!({
                "name": String::from_utf8_lossy(&place.name), "key": key, "token": token,
                "revision": grant.revision(), "fence": fence, "floor": place.floor, "slot": place.slot,
                "fence_header": header(&places, token),
            })),
            false => format!("{key}\n{fence}\n"),
        }
    };
    places.iter().map(lines).collect()
}

fn fence(place: &Place, token: i64) -> String {
    format!("{}={token}", String::from_utf8_lossy(&place.name))
}

/// One line of an HTTP header with the fences of all `places`, which have the same limit. Only the binary form can
/// carry several fences, and any name.
fn header(places: &[Place], token: i64) -> String {
    let shared = if places[0].limit > 1 { "-shared" } else { "" };
    match places {
        [one] if one.name.iter().all(u8::is_ascii_graphic) => {
            format!("holdfast-fence{shared}: {}", fence(one, token))
        }
        _ => {
            let fences: Vec<_> =
                places.iter().map(|it| STANDARD.encode(fence(it, token))).collect();
            format!("holdfast-fence{shared}-bin: {}", fences.join(","))
        }
    }
}
