//! How long a caller outlasts an alarm, such as that of a full store, before its work.

use std::time::Duration;

use holdfast_common::once::Plan;
use log::Level;
use tokio::time::sleep;

use crate::client::Client;
use crate::error::Error;
use crate::machine::with_jitter;

/// How long a call is repeated during an alarm. A compaction may end that soon, but otherwise it needs an operator.
pub(super) const MAX_REFUSED: Duration = Duration::from_secs(60);
/// A pause is as long as the alarm has lasted, within these limits. Each refusal costs the cluster an entry.
const MIN_PAUSE: Duration = Duration::from_millis(100);
const MAX_PAUSE: Duration = Duration::from_secs(2);

/// The limits of one wait for the lock. Its times are on the client's clock.
#[derive(Debug)]
pub struct Patience {
    deadline: Duration,
    lasts_whole_wait: bool,
    /// The first of the present series of refusals.
    refused_at: Option<Duration>,
}

impl Patience {
    /// For a wait of which so much is `left`. A caller that `has_chosen` its wait, or has a retry pause, outlasts an
    /// alarm for all of it.
    pub fn new(client: &Client, plan: &Plan, left: Duration, has_chosen: bool) -> Patience {
        Patience {
            deadline: client.now().saturating_add(left),
            lasts_whole_wait: has_chosen || plan.retry_pause.is_some(),
            refused_at: None,
        }
    }

    /// The time until which refusals are repeated even after [`MAX_REFUSED`].
    pub(super) fn at_least_until(&self) -> Duration {
        if self.lasts_whole_wait { self.deadline } else { Duration::ZERO }
    }

    /// Repeats `acquire` while an alarm refuses it.
    ///
    /// # Errors
    ///
    /// The last error of `acquire`, or [`Error::Closed`].
    pub async fn outlast_alarms<T, F: Future<Output = Result<T, Error>>>(
        &mut self,
        client: &Client,
        plan: &Plan,
        acquire: impl Fn() -> F,
    ) -> Result<T, Error> {
        let session = client.session()?;
        loop {
            let refusal = match acquire().await {
                Err(error) if error.is_alarm() => error,
                other => {
                    self.refused_at = None;
                    return other;
                }
            };
            let (now, is_news) = (client.now(), self.refused_at.is_none());
            let Some(pause) = self.pause_after_refusal(now) else { return Err(refusal) };
            if is_news {
                let text = format_args!("{plan} cannot start yet, and keeps trying: {refusal}");
                session.events.emit(Level::Warn, "refused", text);
            }
            let mut pausing = session.spawn(async move { sleep(pause).await });
            tokio::select! {
                biased;
                () = session.closing() => return Err(Error::Closed),
                paused = pausing.join() => paused?,
            }
        }
    }

    /// `None` if the caller gives up.
    fn pause_after_refusal(&mut self, now: Duration) -> Option<Duration> {
        let since = *self.refused_at.get_or_insert(now);
        let end = self.at_least_until().max(since + MAX_REFUSED).min(self.deadline);
        let left = end.checked_sub(now).filter(|left| !left.is_zero())?;
        let pause = (now - since).clamp(MIN_PAUSE, MAX_PAUSE);
        Some(with_jitter(pause, now).min(left))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The second in which a caller gives up, if it is refused from the second 10 on.
    fn gives_up_at(deadline_seconds: u64, lasts_whole_wait: bool) -> u64 {
        let deadline = Duration::from_secs(deadline_seconds);
        let mut patience = Patience { deadline, lasts_whole_wait, refused_at: None };
        let mut now = Duration::from_secs(10);
        while let Some(pause) = patience.pause_after_refusal(now) {
            assert!(pause <= MAX_PAUSE);
            now += pause;
        }
        now.as_secs()
    }

    #[test]
    fn an_alarm_is_outlasted_for_a_minute_or_the_whole_wait_but_never_beyond_it() {
        assert_eq!(gives_up_at(3_600, false), 70);
        assert_eq!(gives_up_at(3_600, true), 3_600);
        assert_eq!(gives_up_at(15, true), 15);
        assert_eq!(gives_up_at(10, true), 10);
    }
}
