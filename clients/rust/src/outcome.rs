//! How the work of a leader loop or a shard has ended, which decides whether it runs again.
//!
//! The work may return any type, and may have wrapped the library's error in any way. Generic code cannot look into that.
//! But it can tell an `Err`, and the library knows how the latest call of the work has ended.

use std::any::type_name;
use std::hash::{BuildHasher, BuildHasherDefault, DefaultHasher};
use std::mem::discriminant;
use std::time::Duration;

use crate::held::View;

/// Work that ends at once must not keep the cluster busy.
const PAUSE: Duration = Duration::from_secs(1);
/// Work has so long to clean up after a call has failed. A later error is its own.
const CLEANUP_TIME: Duration = Duration::from_secs(5);

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Outcome {
    Returned,
    Failed,
    /// The work has failed because the cluster was out of reach.
    Outage,
}

impl Outcome {
    /// Judges the `output` of the work of the request `view`.
    pub fn of<T>(output: &T, view: &View) -> Outcome {
        let outcome = Outcome::judge(output, view.since_outage());
        if outcome == Outcome::Outage {
            let text = format_args!("an outage has ended the work of a loop, which queues again");
            view.session.events.emit(log::Level::Warn, "disconnected", text);
        }
        outcome
    }

    fn judge<T>(output: &T, since_outage: Option<Duration>) -> Outcome {
        match is_err(output) {
            false => Outcome::Returned,
            true if since_outage.is_some_and(|it| it <= CLEANUP_TIME) => Outcome::Outage,
            true => Outcome::Failed,
        }
    }
}

/// Waits before the work of the request `view` runs again, unless the client closes first.
pub(crate) async fn pause_before_next(view: &View) {
    let session = view.session.clone();
    let pause = async move { tokio::time::timeout(PAUSE, session.closing()).await };
    // The next request reports a close.
    _ = view.session.spawn(pause).join().await;
}

/// Whether `output` is an `Err` of any type. Discriminants of different types can be compared only by their hashes.
fn is_err<T>(output: &T) -> bool {
    let hasher = BuildHasherDefault::<DefaultHasher>::default();
    let path = type_name::<Result<(), ()>>().split_inclusive('<').next();
    type_name::<T>().split_inclusive('<').next() == path
        && hasher.hash_one(discriminant(output))
            == hasher.hash_one(discriminant(&Err::<(), ()>(())))
}

#[cfg(test)]
mod tests {
    use std::convert::Infallible;

    use super::*;
    use crate::Error;

    const JUST_NOW: Option<Duration> = Some(Duration::ZERO);

    #[test]
    fn an_error_of_any_type_is_an_outage_only_soon_after_one() {
        fn check<T>(output: &T) {
            let outcomes =
                [JUST_NOW, Some(2 * CLEANUP_TIME), None].map(|it| Outcome::judge(output, it));
            assert_eq!(outcomes, [Outcome::Outage, Outcome::Failed, Outcome::Failed]);
        }
        check(&Err::<(), _>(Error::in_doubt("no response in time")));
        check(&Err::<String, Box<dyn std::error::Error>>(Error::Closed.into()));
        check(&Err::<Infallible, _>(&String::new()));
    }

    #[test]
    fn work_without_an_error_has_returned_even_after_an_outage() {
        assert_eq!(Outcome::judge(&(), JUST_NOW), Outcome::Returned);
        assert_eq!(Outcome::judge(&Some(1), JUST_NOW), Outcome::Returned);
        assert_eq!(Outcome::judge(&Ok::<_, Error>(1), JUST_NOW), Outcome::Returned);
        assert_eq!(Outcome::judge(&Ok::<_, Infallible>("a"), JUST_NOW), Outcome::Returned);
    }
}
