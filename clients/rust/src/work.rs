//! Who makes a request: its role, its place in the source, and the work that it is part of.
//!
//! The library polls the work of `run`, `lead` and `shards` itself. So a request that is made during such a poll belongs
//! to that work, on any executor. The library cannot tell this for a spawned task, or for the guard of `acquire`.

use std::cell::RefCell;
use std::panic::Location;
use std::sync::Arc;

use bytes::Bytes;

use crate::error::Error;
use crate::held::Held;
use crate::session::Session;

thread_local! {
    /// The holds whose work this thread is polling, the outermost first.
    static POLLED: RefCell<Vec<Held>> = const { RefCell::new(Vec::new()) };
}

/// What a request is for.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub(crate) enum Role {
    /// A drain lets its work finish, and a long wait is logged.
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

/// Passes on the result of a call, and notes an outage for the work that has made it.
pub(crate) fn note_result<T>(result: Result<T, Error>) -> Result<T, Error> {
    if let Err(Error::Unavailable(_)) = result {
        // This fails only while the thread ends, when it polls no work.
        _ = POLLED
            .try_with(|polled| polled.borrow().iter().for_each(|it| it.view.note_outage(true)));
    }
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

    held.view.note_outage(false);
    let pushed = POLLED.try_with(|polled| polled.borrow_mut().push(held.clone()));
    let _polling = pushed.ok().map(|()| Polling);
    poll()
}
