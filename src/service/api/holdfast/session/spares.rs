//! Decides which sessions are asked to keep a *spare* connection to another member. It is pure.
//!
//! When a member fails, the handshakes of its clients cost the others more than all else, and must be over before the
//! locks end. A spare moves that work to a quiet time. The member sets the pace and the number, so a client needs no policy.

use std::time::Duration;

use holdfast_rpc::pb::holdfastpb::session_response::KeepSpare;

/// Even members with a tenth of a core take fewer sessions than this over in time.
pub(super) const CROWD: u64 = 64;
/// Each session is asked once in so many rounds, which is a minute. A client drops its spare after 150 s without that.
const ROUNDS: u64 = 12;
/// Two members with a tenth of a core each take one session with a spare over in this time.
const SPREAD_PER_SESSION: Duration = Duration::from_millis(10);
/// A client receives no news of its locks while it waits to attach.
const MAX_SPREAD: Duration = Duration::from_secs(4);

/// How many of this member's `movable` sessions should have a spare.
///
/// Members receive about as many spares as they ask for, so `own_limit` is what this one could keep. `rooms` has the number
/// of further sessions that each other voter can take, and protects a smaller member.
pub(super) fn count(movable: u64, own_limit: u64, rooms: &[u64]) -> u64 {
    // One survivor would have no quorum.
    if movable < CROWD || rooms.len() < 2 {
        return 0;
    }
    let senders = rooms.len() as u64;
    rooms.iter().map(|room| room / senders).fold(movable.min(own_limit), u64::min)
}

/// Whether the stream with this `key` is asked in this `round`.
pub(super) fn is_due(key: u64, round: u64) -> bool {
    key % ROUNDS == round % ROUNDS
}

/// The request to each of this member's `movable` sessions.
pub(super) fn request(movable: u64) -> KeepSpare {
    let spread = MAX_SPREAD.min(SPREAD_PER_SESSION * movable as u32);
    KeepSpare { spread_ms: spread.as_millis() as u32 }
}

#[cfg(test)]
mod tests {
    use super::super::movable::KEY_STEP;
    use super::*;

    #[test]
    fn only_a_crowd_gets_spares_and_only_as_many_as_all_members_have_room_for() {
        assert_eq!(count(500, 900, &[5_000, 5_000]), 500);
        assert_eq!(count(500, 300, &[5_000, 5_000]), 300);
        assert_eq!(count(500, 900, &[5_000, 200]), 100);
        assert_eq!(count(500, 900, &[5_000, 5_000, 5_000, 200]), 50);
        assert_eq!(count(500, 900, &[5_000]), 0);
        assert_eq!(count(CROWD - 1, 900, &[5_000, 5_000]), 0);
    }

    #[test]
    fn the_rounds_ask_about_equally_many_streams() {
        let keys = (0..100 * ROUNDS).map(|number| number.wrapping_mul(KEY_STEP));
        for round in 0..ROUNDS {
            let asked = keys.clone().filter(|key| is_due(*key, round)).count();
            assert!((80..120).contains(&asked), "{asked} in round {round}");
        }
    }
}
