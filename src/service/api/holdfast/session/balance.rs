//! Decides how many sessions a member asks to move because it has more than its share. It is pure.
//!
//! Each member decides for itself, once in a [`ROUND`]. A client chooses its next member at random, and may be unable to
//! reach the empty one, or unwilling to move. So moves are a *trial*: if they do not reduce the cluster's *surplus*, the
//! sum of what members have beyond their shares, the member rests, and longer each time.

use std::collections::BTreeMap;
use std::time::Duration;

pub(super) const ROUND: Duration = Duration::from_secs(5);

/// A member is overfull with more than this part of its share, and more than [`FEW_SESSIONS`] beyond that share.
const OVERFULL_PERCENT: u64 = 120;
/// So many sessions are not worth a move, and moving them in one round burdens no member.
pub(super) const FEW_SESSIONS: u64 = 5;
/// A round asks this fraction of a member's sessions. That costs about as much as their renewals, and still spreads the
/// sessions of one member over five within two minutes.
const ROUND_DIVISOR: u64 = 14;

/// A trial takes this many rounds, so that slow clients have moved, and this many requests, so that chance does not decide it.
const TRIAL_ROUNDS: u32 = 4;
const TRIAL_REQUESTS: u64 = 40;
/// A trial fails if it needs more requests than this to reduce the surplus by one.
const MAX_REQUESTS_PER_GAIN: u64 = 16;
/// The rests after consecutive failed trials. The last one repeats.
const REST_MINUTES: [u64; 4] = [5, 30, 120, 720];

/// The sessions at the beginning of a round.
pub(super) struct Counts {
    pub own: u64,
    /// Those of `own` whose clients can be asked.
    pub movable: u64,
    /// At each other member that has room for more, by its id.
    pub others: BTreeMap<u64, u64>,
}

#[derive(Default)]
pub(super) struct Balance {
    /// At the beginning of the present trial, or of the rest before it.
    surplus: u64,
    rounds: u32,
    requests: u64,
    failures: usize,
    rests_until: Duration,
    /// The other members in the previous round.
    others: BTreeMap<u64, u64>,
}

impl Balance {
    /// How many sessions to ask in the round that begins at the monotonic time `now`.
    pub fn round(&mut self, counts: &Counts, now: Duration) -> u64 {
        let all = || counts.others.values().copied().chain([counts.own]);
        let share = all().sum::<u64>().div_ceil(counts.others.len() as u64 + 1);
        let surplus = all().map(|count| count.saturating_sub(share)).sum();
        let tolerated = (share * OVERFULL_PERCENT / 100).max(share + FEW_SESSIONS);

        if self.is_new_case(counts, surplus) || all().all(|count| count <= tolerated) {
            *self = Balance { surplus, ..Balance::default() };
        }
        if self.rounds >= TRIAL_ROUNDS && self.requests >= TRIAL_REQUESTS {
            self.end_trial(surplus, now);
        }
        self.others.clone_from(&counts.others);
        if counts.own <= tolerated || now < self.rests_until {
            return 0;
        }
        if self.rounds == 0 {
            self.surplus = surplus;
        }
        let gradual = (counts.own / ROUND_DIVISOR).max(FEW_SESSIONS);
        let requests = gradual.min(counts.movable);
        self.rounds += 1;
        // Not the real number, or the only client that can move would have to make all moves of a trial.
        self.requests += requests.max(FEW_SESSIONS);
        requests
    }

    /// Whether earlier trials prove nothing, because a member has restarted or joined, or many clients have come.
    fn is_new_case(&self, counts: &Counts, surplus: u64) -> bool {
        let is_fresh = |(id, count): (&u64, &u64)| {
            self.others.get(id).is_none_or(|before| *before > 2 * count + FEW_SESSIONS)
        };
        counts.others.iter().any(is_fresh) || surplus > self.surplus * 5 / 4 + FEW_SESSIONS
    }

    fn end_trial(&mut self, surplus: u64, now: Duration) {
        let ended = std::mem::replace(self, Balance { surplus, ..Balance::default() });
        let gain = ended.surplus.saturating_sub(surplus);
        if gain * MAX_REQUESTS_PER_GAIN < ended.requests {
            let minutes = REST_MINUTES[ended.failures.min(REST_MINUTES.len() - 1)];
            self.failures = ended.failures + 1;
            self.rests_until = now + Duration::from_secs(60 * minutes);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use holdfast_state::clock::{Entropy, SeededEntropy};

    /// Members with the policy, and clients that move to a random one of the first `known` members.
    struct Model {
        sessions: Vec<u64>,
        policies: Vec<Balance>,
        known: usize,
        obeying_percent: u64,
        entropy: SeededEntropy,
        now: Duration,
    }

    impl Model {
        fn new(sessions: &[u64], seed: u64) -> Model {
            Model {
                sessions: sessions.to_vec(),
                policies: sessions.iter().map(|_| Balance::default()).collect(),
                known: sessions.len(),
                obeying_percent: 100,
                entropy: SeededEntropy::new(seed),
                now: Duration::ZERO,
            }
        }

        fn move_one(&mut self, from: usize) {
            let step = 1 + self.entropy.random_u64() as usize % (self.known - 1);
            self.sessions[from] -= 1;
            self.sessions[(from + step) % self.known] += 1;
        }

        fn restart(&mut self, member: usize) {
            (0..self.sessions[member]).for_each(|_| self.move_one(member));
            self.policies[member] = Balance::default();
        }

        /// Returns the number of requests. All members decide before any client has moved.
        fn run(&mut self, seconds: u64) -> u64 {
            let mut total = 0;
            for _ in 0..seconds / ROUND.as_secs() {
                self.now += ROUND;
                let seen = self.sessions.clone();
                for member in 0..seen.len() {
                    let mut others = BTreeMap::from_iter((0..).zip(seen.clone()));
                    let own = others.remove(&(member as u64)).unwrap();
                    let counts = Counts { own, movable: own, others };
                    let requests = self.policies[member].round(&counts, self.now);
                    assert!(requests <= 5.max(own / 10), "{requests} of {own} at once");
                    total += requests;
                    for _ in 0..requests {
                        if self.entropy.random_u64() % 100 < self.obeying_percent {
                            self.move_one(member);
                        }
                    }
                }
            }
            total
        }

        fn is_balanced(&self) -> bool {
            let (total, members) = (self.sessions.iter().sum::<u64>(), self.sessions.len() as u64);
            self.sessions.iter().all(|count| 10 * count * members <= 13 * total)
        }
    }

    #[test]
    fn two_minutes_after_a_rolling_restart_the_sessions_are_balanced_and_then_stay() {
        for (total, seeds) in [(90, 200), (1_500, 20), (50_000, 2)] {
            for (members, seed) in (0..seeds).flat_map(|seed| [(3, seed), (5, seed)]) {
                let mut model = Model::new(&vec![total / members as u64; members], seed);
                for member in 0..members {
                    model.run(seed % 4 * 10);
                    model.restart(member);
                }
                let requests = model.run(115);
                assert!(model.is_balanced(), "seed {seed}: {:?}", model.sessions);
                assert!(requests < total, "seed {seed}: {requests} requests for {total}");
                assert_eq!(model.run(60), 0, "seed {seed}: {:?}", model.sessions);
            }
        }
    }

    #[test]
    fn the_sessions_of_one_member_spread_within_two_minutes() {
        for sessions in [&[90, 0, 0][..], &[50_000, 0, 0], &[50_000, 0, 0, 0, 0]] {
            let mut model = Model::new(sessions, 1);
            model.run(115);
            assert!(model.is_balanced(), "{:?}", model.sessions);
        }
    }

    #[test]
    fn small_and_nearly_even_fleets_are_never_asked() {
        for sessions in [&[8, 0, 0][..], &[15, 15, 0], &[1_200, 900, 900], &[50_000]] {
            assert_eq!(Model::new(sessions, 1).run(600), 0, "{sessions:?}");
        }
    }

    #[test]
    fn a_fleet_that_cannot_be_balanced_is_left_in_peace() {
        for total in [90, 50_000] {
            let blind = Model { known: 2, ..Model::new(&[total / 2, total / 2, 0], 1) };
            let unwilling = Model { obeying_percent: 0, ..Model::new(&[total, 0, 0], 1) };
            for mut model in [blind, unwilling] {
                let requests = model.run(4 * 3_600);
                assert!((1..=5 * total).contains(&requests), "{requests} for {total}");
                assert_eq!(model.run(8 * 3_600), 0);
            }
        }
    }

    #[test]
    fn a_rest_ends_when_another_member_restarts() {
        let mut model = Model { obeying_percent: 0, ..Model::new(&[400, 250, 250], 1) };
        model.run(3_600);
        model.obeying_percent = 100;
        assert_eq!(model.run(60), 0);
        model.restart(2);
        model.run(115);
        assert!(model.is_balanced(), "{:?}", model.sessions);
    }
}
