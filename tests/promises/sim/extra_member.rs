//! A member that is not a founder. It starts after it is added and stops after it is removed.

use std::cell::Cell;
use std::rc::Rc;

/// A shared handle. The workload requests a start or stop, and the simulation loop performs it.
#[derive(Debug, Clone)]
pub struct ExtraMember(Rc<State>);

#[derive(Debug)]
struct State {
    number: usize,
    wanted: Cell<bool>,
    runs: Cell<bool>,
}

impl ExtraMember {
    pub fn new(number: usize) -> ExtraMember {
        ExtraMember(Rc::new(State { number, wanted: Cell::new(false), runs: Cell::new(false) }))
    }

    pub fn number(&self) -> usize {
        self.0.number
    }

    pub fn start(&self) {
        self.0.wanted.set(true);
    }

    pub fn stop(&self) {
        self.0.wanted.set(false);
    }

    pub fn runs(&self) -> bool {
        self.0.runs.get()
    }

    /// Whether it has to be started or stopped now.
    pub fn take_request(&self) -> Option<bool> {
        let wanted = self.0.wanted.get();
        (self.0.runs.replace(wanted) != wanted).then_some(wanted)
    }
}
