//! Who makes a request: its role, its place in the source, and the work that it is part of.
//!
//! The library polls the work of `run`, `lead` and `shards` itself. So a request that is made during such a poll belongs
//! to that work, on any executor. The library cannot tell this for a spawned task, or for the guard of `acquire`.

use std::cell::RefCell;
use std::panic::Location;
use std::sync::Arc;

use bytes::Bytes;

use crate::error::Error;
use crate::events::shown_name;
use crate::held::Held;
use crate::pb::holdfast::session_request::Want;
use crate::pb::holdfast::session_response::Held as Place;
use crate::request::Request;
use crate::session::Session;

thread_local! {
    /// The holds whose work this thread is polling, the outermost first.
    static POLLED: RefCell<Vec<Held>> = const { RefCell::new(Vec::new()) };
}

/// What a request is for.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub(crate) enum Role {
    /// A drain lets its work finish, and a long wait is logged, as is a hold that blocks others.
    #[default]
    Job,
    /// A job that is expected to wait long, as a command does.
    PatientJob,
    /// A call of `once`. It waits long for another's run, and even a plain close lets its work finish.
    Once,
    /// A leader loop, a shard or a membership. It waits for as long as another has it, and its work has no end.
    Standby,
}

pub(crate) struct Origin {
    pub role: Role,
    pub site: &'static Location<'static>,
    pub enclosing: Enclosing,
}

/// The holds of one client under which the calling code runs.
#[derive(Default)]
pub(crate) struct Enclosing {
    pub names: Vec<Bytes>,
    pub has_job: bool,
}

impl Enclosing {
    pub fn here(session: &Arc<Session>) -> Enclosing {
        let mut enclosing = Enclosing::default();
        // This fails only while the thread ends, when it polls no work.
        _ = POLLED.try_with(|polled| {
            for held in polled.borrow().iter().filter(|it| Arc::ptr_eq(&it.view.session, session)) {
                enclosing.names.extend_from_slice(&held.ticket.names);
                enclosing.has_job |= held.ticket.role != Role::Standby;
            }
        });
        enclosing
    }
}

/// Fails if `request` would wait for ever for the holds whose work makes it.
pub(crate) fn refuse_deadlock(request: &Request) -> Result<(), Error> {
    let holds = POLLED.try_with(|polled| polled.borrow().clone()).unwrap_or_default();
    if request.wish.wait.is_some() || holds.is_empty() {
        return Ok(());
    }
    let cluster = request.client.session()?.route.home();
    let is_in_the_way = |held: &&Held| held.valid() && held.view.session.route.home() == cluster;
    let places = Vec::from_iter(holds.iter().filter(is_in_the_way).flat_map(|held| held.places()));
    match request.wish.wants.iter().find(|want| is_blocked(want, &places)) {
        None => Ok(()),
        Some(want) => Err(Error::Invalid(format!(
            "the enclosing work holds {}, and locks are not reentrant: pass its guard to the inner code",
            shown_name(&want.name)
        ))),
    }
}

/// Whether `want` cannot hold beside `places`.
fn is_blocked(want: &Want, places: &[Place]) -> bool {
    let own = || places.iter().filter(|place| place.name == want.name);
    let weight = own().map(|place| u64::from(place.weight)).sum::<u64>() + u64::from(want.weight);
    own().map(|place| place.limit).min().is_some_and(|limit| weight > limit.min(want.limit).into())
}

/// Passes on the result of a call, and notes it for the work that has made it.
pub(crate) fn note_result<T>(result: Result<T, Error>) -> Result<T, Error> {
    // This fails only while the thread ends, when it polls no work.
    _ = POLLED
        .try_with(|polled| polled.borrow().iter().for_each(|it| it.view.note_result(&result)));
    result
}

/// Calls `poll` as the work of `held`.
pub(crate) fn as_work_of<T>(held: &Held, poll: impl FnOnce() -> T) -> T {
    struct Polling;

    impl Drop for Polling {
        fn drop(&mut self) {
            POLLED.with_borrow_mut(Vec::pop);
        }
    }

    let pushed = POLLED.try_with(|polled| polled.borrow_mut().push(held.clone()));
    let _polling = pushed.ok().map(|()| Polling);
    poll()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_request_that_cannot_fit_beside_the_enclosing_holds_is_blocked() {
        let (lock, read) = ((1, 1), (1, u32::MAX));
        for (held, wanted, expected) in [
            (&[lock][..], lock, true),
            (&[lock], read, true),
            (&[read], lock, true),
            (&[read], read, false),
            (&[(1, 3), (1, 3)], (1, 3), false),
            (&[(1, 3), (1, 3)], (2, 3), true),
            (&[], (2, 1), false),
        ] {
            let place =
                |&(weight, limit)| Place { name: "x".into(), weight, limit, ..Place::default() };
            let (places, (weight, limit)) = (Vec::from_iter(held.iter().map(place)), wanted);
            let want = Want { name: "x".into(), weight, limit, ..Want::default() };
            assert_eq!(is_blocked(&want, &places), expected, "{held:?} {wanted:?}");
            assert!(!is_blocked(&Want { name: "y".into(), ..want }, &places));
        }
    }
}
