//! Stands in for `wrapper.rs` on other systems than Linux. A job is refused there before its lock is requested.

use std::ffi::OsString;
use std::future::Pending;
use std::io;

use tokio::sync::watch;

use super::{HoldState, Kind, Outcome, Signals, StopPolicy};

/// No value of this type exists.
pub enum Job {}

impl Job {
    pub fn prepare(_: &[OsString], _: StopPolicy, _: Kind) -> io::Result<Job> {
        Err(io::Error::new(
            io::ErrorKind::Unsupported,
            "this needs Linux, where all its processes can be stopped when the lock is lost; run it in a \
             Linux container, use a client library, or leave out the command to hold the lock until Ctrl-C",
        ))
    }

    pub fn reaper(&self) -> io::Result<Pending<()>> {
        match *self {}
    }

    pub async fn guard_ended(&self) -> io::Error {
        match *self {}
    }

    pub async fn run(
        &mut self,
        _: Vec<(String, Option<String>)>,
        _: watch::Receiver<HoldState>,
        _: &mut Signals,
    ) -> Outcome {
        match *self {}
    }

    pub async fn clear_failed(&self) -> bool {
        match *self {}
    }
}
