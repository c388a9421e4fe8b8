//! A member that is not a founder. It starts after it is added and stops after it is removed.

use std::cell::Cell;
use std::rc::Rc;

/// A shared handle. The workload requests a start or stop, and the simulation loop performs it.
#[derive(Debug, Clone)]
pub struct ExtraMember(Rc<State>);

#[derive(Debug)]
struct State {
    number: usize,
    should_run: Cell<bool>,
    running: Cell<bool>,
}

impl ExtraMember {
    pub fn new(number: usize) -> ExtraMember {
        ExtraMember(Rc::new(State {
            number,
            should_run: Cell::new(false),
            running: Cell::new(false),
        }))
    }

    pub fn number(&self) -> usize {
        self.0.number
    }

    pub fn start(&self) {
        self.0.should_run.set(true);
    }

    pub fn stop(&self) {
        self.0.should_run.set(false);
    }

    pub fn is_running(&self) -> bool {
        self.0.running.get()
    }

    /// Takes the pending request, if any: `true` to start the member, `false` to stop it.
    pub fn take_request(&self) -> Option<bool> {
        let should_run = self.0.should_run.get();
        (self.0.running.replace(should_run) != should_run).then_some(should_run)
    }
}
