//! Keeps the clients of a process away from other clusters while an isolated [`Member`](crate::testing::Member) runs.
//!
//! A test drops its values in reverse order, so a clean-up that it has declared earlier runs after the member has ended.
//! Other clusters therefore stay out of reach until the test's thread ends. That applies to all threads, because a `Drop`
//! cannot await, and so often gives its calls to another.

use std::io;
use std::sync::atomic::Ordering::SeqCst;
use std::sync::atomic::{AtomicBool, AtomicUsize};
use std::sync::{Mutex, MutexGuard, OnceLock};
use std::thread::{self, ThreadId};

use crate::error::Error;
use crate::flight::locked;

/// Unset outside tests, so that no forked child waits for its mutex.
static MEMBERS: OnceLock<Mutex<Vec<Running>>> = OnceLock::new();
/// The number of open clients of other clusters.
static OUTSIDERS: AtomicUsize = AtomicUsize::new(0);
/// The number of threads that have an [`IsolatedThread`].
static ISOLATED_THREADS: AtomicUsize = AtomicUsize::new(0);

thread_local! {
    static ISOLATED_THREAD: IsolatedThread = IsolatedThread::new();
}

struct Running {
    url: String,
    redirects: bool,
    /// An isolated member stays listed while threads are isolated, so that a client that names it meets an outage.
    has_ended: bool,
    /// That of its test.
    thread: ThreadId,
}

struct IsolatedThread;

impl IsolatedThread {
    fn new() -> IsolatedThread {
        let _members = members();
        ISOLATED_THREADS.fetch_add(1, SeqCst);
        IsolatedThread
    }
}

impl Drop for IsolatedThread {
    fn drop(&mut self) {
        let mut members = members();
        if ISOLATED_THREADS.fetch_sub(1, SeqCst) == 1 {
            members.retain(|member| !member.has_ended);
        }
    }
}

/// Until this thread ends, a new client of another cluster is refused unless a member redirects it.
pub(crate) fn isolate_thread() {
    // This fails only while the thread ends.
    _ = ISOLATED_THREAD.try_with(|_| ());
}

/// Registers a test member. One that `redirects` is refused while a client of another cluster is open.
pub(crate) fn add_member(url: &str, redirects: bool) -> io::Result<()> {
    if redirects && OUTSIDERS.load(SeqCst) > 0 {
        let cause = "a client of another cluster is open, so the test could reach that cluster";
        return Err(io::Error::other(format!("{cause}: start the member before the client")));
    }
    let thread = thread::current().id();
    members().push(Running { url: url.to_owned(), redirects, has_ended: false, thread });
    Ok(())
}

pub(crate) fn remove_member(url: &str) {
    members().retain_mut(|member| {
        member.has_ended |= member.url == url;
        member.redirects || !member.has_ended
    });
}

fn members() -> MutexGuard<'static, Vec<Running>> {
    locked(MEMBERS.get_or_init(Mutex::default))
}

/// The URL that a client must use instead of these endpoints.
pub(crate) fn target(endpoints: &[String]) -> Result<Option<String>, Error> {
    let Some(members) = MEMBERS.get().filter(|_| !are_members(endpoints)) else { return Ok(None) };
    let members = locked(members);
    let targets = Vec::from_iter(members.iter().filter(|it| it.redirects && !it.has_ended));
    let own = targets.iter().rfind(|member| member.thread == thread::current().id());
    match (own, &targets[..]) {
        (Some(member), _) | (None, [member]) => Ok(Some(member.url.clone())),
        (None, []) if ISOLATED_THREADS.load(SeqCst) == 0 => Ok(None),
        (None, []) => {
            let cause = "the member of an isolated test is not running, and the test must not reach another cluster";
            let cure = "call `Member::start_isolated` first, so that the member is dropped last";
            Err(Error::Invalid(format!("{cause}: {cure}")))
        }
        (None, _) => {
            let text = "several test members are running: give this client the endpoint of one";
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
