//! Work that its callers share, and that continues when they give up.

use std::sync::{Mutex, MutexGuard, PoisonError};

use futures::FutureExt;
use futures::future::{BoxFuture, Shared, WeakShared};

type Work<T> = BoxFuture<'static, T>;

pub(crate) struct Flight<T>(Option<WeakShared<Work<T>>>);

impl<T> Default for Flight<T> {
    fn default() -> Flight<T> {
        Flight(None)
    }
}

impl<T: Clone + Send + Sync + 'static> Flight<T> {
    pub fn running(&self) -> Option<Shared<Work<T>>> {
        self.0.as_ref()?.upgrade().filter(|work| work.peek().is_none())
    }

    /// The running work, or else `work` in a new task.
    pub fn or_start(&mut self, work: impl Future<Output = T> + Send + 'static) -> Shared<Work<T>> {
        self.running().unwrap_or_else(|| {
            let shared = work.boxed().shared();
            self.0 = shared.downgrade();
            tokio::spawn(shared.clone());
            shared
        })
    }
}

/// No code of the application runs under the mutexes of this crate, so their data are sound even after a panic.
pub(crate) fn locked<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}
