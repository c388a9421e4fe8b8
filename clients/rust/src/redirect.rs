//! Keeps the clients of a process away from other clusters while an isolated [`Member`](crate::testing::Member) runs.

use std::io;
use std::sync::atomic::Ordering::SeqCst;
use std::sync::atomic::{AtomicBool, AtomicUsize};
use std::sync::{Mutex, OnceLock};
use std::thread::{self, ThreadId};

use crate::error::Error;
use crate::flight::locked;

/// Unset outside tests, so that no forked child waits for its mutex.
static MEMBERS: OnceLock<Mutex<Vec<Running>>> = OnceLock::new();
/// The number of open clients of other clusters.
static OUTSIDERS: AtomicUsize = AtomicUsize::new(0);

struct Running {
    url: String,
    redirects: bool,
    /// That of its test.
    thread: ThreadId,
}

/// Registers a test member. One that `redirects` is refused while a client of another cluster is open.
pub(crate) fn add_member(url: &str, redirects: bool) -> io::Result<()> {
    if redirects && OUTSIDERS.load(SeqCst) > 0 {
        let cause = "a client of another cluster is open, so the test could reach that cluster";
        return Err(io::Error::other(format!("{cause}: start the member before the client")));
    }
    let member = Running { url: url.to_owned(), redirects, thread: thread::current().id() };
    locked(MEMBERS.get_or_init(Mutex::default)).push(member);
    Ok(())
}

pub(crate) fn remove_member(url: &str) {
    locked(MEMBERS.get_or_init(Mutex::default)).retain(|member| member.url != url);
}

/// The URL that a client must use instead of these endpoints.
pub(crate) fn target(endpoints: &[String]) -> Result<Option<String>, Error> {
    let Some(members) = MEMBERS.get().filter(|_| !are_members(endpoints)) else { return Ok(None) };
    let members = locked(members);
    let targets = Vec::from_iter(members.iter().filter(|member| member.redirects));
    let own = targets.iter().rfind(|member| member.thread == thread::current().id());
    match (own, &targets[..]) {
        (Some(member), _) | (None, [member]) => Ok(Some(member.url.clone())),
        (None, []) => Ok(None),
        (None, _) => {
            let text = "several test members are running: pass this client the endpoint of one";
            Err(Error::Invalid(text.to_owned()))
        }
    }
}

fn are_members(endpoints: &[String]) -> bool {
    let Some(members) = MEMBERS.get().map(locked) else { return false };
    endpoints.iter().all(|it| members.iter().any(|member| address(&member.url) == address(it)))
}

fn address(endpoint: &str) -> &str {
    endpoint.trim_start_matches("http://")
}

/// Counts its client among those of other clusters, from `note` until `forget`.
#[derive(Default)]
pub(crate) struct Outsider(AtomicBool);

impl Outsider {
    pub fn note(&self, endpoints: &[String]) {
        if !are_members(endpoints) && !self.0.swap(true, SeqCst) {
            OUTSIDERS.fetch_add(1, SeqCst);
        }
    }

    pub fn forget(&self) {
        if self.0.swap(false, SeqCst) {
            OUTSIDERS.fetch_sub(1, SeqCst);
        }
    }
}
