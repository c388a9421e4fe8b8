//! How the work of a leader loop or a shard has ended, which decides whether it runs again.
//!
//! The work may return any type, and generic code can read only values whose whole type it names. So the usual results are
//! judged by their errors. For any other, the library knows whether one of its calls has failed just before the return.

use std::any::{Any, type_name};
use std::convert::Infallible;
use std::hash::{BuildHasher, BuildHasherDefault, DefaultHasher};
use std::mem::discriminant;
use std::time::Duration;

use crate::error::Error;
use crate::held::View;

/// Work that ends at once must not keep the cluster busy.
const PAUSE: Duration = Duration::from_secs(1);

type AnyError = dyn std::error::Error;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Outcome {
    Returned,
    Failed,
    /// The work has failed because the cluster was out of reach.
    Outage,
}

impl Outcome {
    /// Judges the `output` of the work of the request `view`.
    pub fn of<T: 'static>(output: &T, view: &View) -> Outcome {
        let outcome = Outcome::judge(output, view.has_met_outage());
        if outcome == Outcome::Outage {
            let text = format_args!("an outage has ended the work of a loop, which queues again");
            view.session.events.emit(log::Level::Warn, "disconnected", text);
        }
        outcome
    }

    fn judge<T: 'static>(output: &T, has_met_outage: bool) -> Outcome {
        if !is_err(output) {
            return Outcome::Returned;
        }
        let error = error_of::<()>(output).or_else(|| error_of::<Infallible>(output));
        if error.map_or(has_met_outage, is_outage) { Outcome::Outage } else { Outcome::Failed }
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
    type_name::<T>().starts_with("core::result::Result<")
        && hasher.hash_one(discriminant(output))
            == hasher.hash_one(discriminant(&Err::<(), ()>(())))
}

/// The error of a `Result<Success, _>`, if that has one of the usual types.
fn error_of<Success: 'static>(output: &dyn Any) -> Option<&AnyError> {
    fn typed<Success: 'static, E: 'static>(output: &dyn Any) -> Option<&E> {
        output.downcast_ref::<Result<Success, E>>()?.as_ref().err()
    }
    (typed::<Success, Error>(output).map(|it| it as &AnyError))
        .or_else(|| typed::<Success, std::io::Error>(output).map(|it| it as &AnyError))
        .or_else(|| typed::<Success, Box<AnyError>>(output).map(|it| &**it))
        .or_else(|| {
            typed::<Success, Box<dyn std::error::Error + Send + Sync>>(output)
                .map(|it| &**it as &AnyError)
        })
}

fn is_outage(error: &AnyError) -> bool {
    std::iter::successors(Some(error), |it| cause_of(*it))
        .any(|it| matches!(it.downcast_ref(), Some(Error::Unavailable(_))))
}

/// The source of an `io::Error` skips the error that it wraps.
fn cause_of(error: &AnyError) -> Option<&AnyError> {
    match error.downcast_ref::<std::io::Error>() {
        Some(wrapper) => Some(wrapper.get_ref()?),
        None => error.source(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[derive(Debug, thiserror::Error)]
    #[error("the report has failed")]
    struct Own(#[source] Error);

    fn outage() -> Error {
        Error::in_doubt("no response in time")
    }

    #[test]
    fn a_usual_result_is_judged_by_its_error_and_the_sources_of_that() {
        let boxed = |error| Err::<(), Box<AnyError>>(Box::new(Own(error)));
        assert_eq!(Outcome::judge(&Err::<(), _>(outage()), false), Outcome::Outage);
        assert_eq!(Outcome::judge(&boxed(outage()), false), Outcome::Outage);
        let wrapped = Err::<Infallible, _>(std::io::Error::other(outage()));
        assert_eq!(Outcome::judge(&wrapped, false), Outcome::Outage);
        assert_eq!(Outcome::judge(&boxed(Error::Closed), true), Outcome::Failed);
    }

    #[test]
    fn another_error_is_an_outage_only_directly_after_one() {
        assert_eq!(Outcome::judge(&Err::<u8, _>(Own(outage())), true), Outcome::Outage);
        assert_eq!(Outcome::judge(&Err::<String, _>("no"), false), Outcome::Failed);
        assert_eq!(Outcome::judge(&Err::<Infallible, _>(7), false), Outcome::Failed);
    }

    #[test]
    fn work_without_an_error_has_returned_even_after_an_outage() {
        assert_eq!(Outcome::judge(&(), true), Outcome::Returned);
        assert_eq!(Outcome::judge(&Some(1), true), Outcome::Returned);
        assert_eq!(Outcome::judge(&Ok::<_, Own>(1), true), Outcome::Returned);
        assert_eq!(Outcome::judge(&Ok::<_, Infallible>("a"), true), Outcome::Returned);
    }
}
