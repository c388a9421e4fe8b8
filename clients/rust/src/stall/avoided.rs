//! The members that have stalled lately. One that does so again and again would otherwise delay calls each time.

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use crate::flight::locked;
use crate::session::Clock;
use crate::system::boot_time;

const FIRST_TIME: Duration = Duration::from_secs(30);
/// The time doubles up to this, and a stall is forgotten after as long.
const MAX_TIME: Duration = Duration::from_secs(600);
/// The session and the calls may each notice one stall.
const SAME_STALL: Duration = Duration::from_secs(2);

/// An endpoint, and one of its addresses if it has several.
pub(crate) type Member = (String, Option<SocketAddr>);

pub(crate) struct Avoided {
    clock: Clock,
    /// The latest stall of each member, and how long it is avoided from then on.
    stalls: Mutex<BTreeMap<Member, (Duration, Duration)>>,
}

impl Default for Avoided {
    fn default() -> Avoided {
        Avoided::new(Arc::new(boot_time))
    }
}

impl Avoided {
    pub fn new(clock: Clock) -> Avoided {
        Avoided { clock, stalls: Mutex::default() }
    }

    pub fn note_stall(&self, member: Member) {
        let (now, mut stalls) = ((self.clock)(), locked(&self.stalls));
        stalls.retain(|_, (at, _)| now < *at + MAX_TIME);
        let time = match stalls.get(&member) {
            None => FIRST_TIME,
            Some((at, _)) if now < *at + SAME_STALL => return,
            Some((_, time)) => MAX_TIME.min(2 * *time),
        };
        stalls.insert(member, (now, time));
    }

    pub fn contains(&self, member: &Member) -> bool {
        let stall = locked(&self.stalls).get(member).copied();
        stall.is_some_and(|(at, time)| (self.clock)() < at + time)
    }
}

#[cfg(test)]
mod tests {
    use tokio::time::{Instant, sleep};

    use super::*;

    #[tokio::test(start_paused = true)]
    async fn each_stall_doubles_the_time_until_ten_minutes_pass_without_one() {
        let start = Instant::now();
        let (avoided, member) =
            (Avoided::new(Arc::new(move || start.elapsed())), ("a".to_owned(), None));
        let mut times = Vec::new();
        for _ in 0..7 {
            let began = Instant::now();
            avoided.note_stall(member.clone());
            avoided.note_stall(member.clone());
            assert!(!avoided.contains(&("b".to_owned(), None)));
            while avoided.contains(&member) {
                sleep(Duration::from_secs(10)).await;
            }
            times.push(began.elapsed().as_secs());
        }
        assert_eq!(times, [30, 60, 120, 240, 480, 600, 30]);
    }
}
