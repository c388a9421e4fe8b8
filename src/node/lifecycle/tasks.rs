//! The background tasks of a member.
//!
//! The cluster relies on each of them: they end leases, confirm reads, purge the log. A member without one of
//! them would appear healthy. So if a task panics, the member stops, and the others take over.

use std::any::type_name;
use std::panic::AssertUnwindSafe;

use futures::FutureExt;
use futures::future::BoxFuture;
use tokio::sync::watch;
use tokio::task::JoinSet;

use holdfast_sled_store::panic_message;

/// Tasks that run until [`Tasks::shutdown`], or until this is dropped.
#[derive(Default)]
pub struct Tasks {
    running: JoinSet<()>,
    /// The name of a task that has panicked, and the reason.
    fault: watch::Sender<Option<String>>,
}

impl Tasks {
    pub fn spawn<T: Future<Output = ()> + Send + 'static>(&mut self, task: T) {
        // Boxed, so that the runtime's code is not compiled for each task.
        self.running.spawn(supervise(name::<T>(), task.boxed(), self.fault.clone()));
    }

    /// Becomes `Some` when the member must stop.
    pub fn watch_fault(&self) -> watch::Receiver<Option<String>> {
        self.fault.subscribe()
    }

    /// Cancels all tasks.
    pub async fn shutdown(&mut self) {
        self.running.shutdown().await;
    }
}

async fn supervise(
    name: &'static str,
    task: BoxFuture<'static, ()>,
    fault: watch::Sender<Option<String>>,
) {
    if let Err(panic) = AssertUnwindSafe(task).catch_unwind().await {
        let reason = format!("background task {name} panicked: {}", panic_message(&*panic));
        fault.send_replace(Some(reason));
    }
}

/// The function that the future `T` comes from.
fn name<T>() -> &'static str {
    let path = type_name::<T>().trim_end_matches("::{{closure}}");
    path.rsplit("::").next().unwrap_or(path)
}

#[cfg(test)]
mod tests {
    use super::*;

    async fn ends() {}

    async fn fails() {
        panic!("a bug");
    }

    #[tokio::test]
    async fn a_task_that_panics_is_a_fault_and_one_that_returns_is_not() {
        let mut tasks = Tasks::default();
        let mut fault = tasks.watch_fault();
        tasks.spawn(ends());
        tasks.spawn(std::future::pending());
        while tasks.running.len() > 1 {
            tasks.running.join_next().await;
        }
        assert_eq!(*fault.borrow_and_update(), None);
        tasks.spawn(fails());
        let reason = fault.wait_for(Option::is_some).await.expect("a fault").clone();
        assert_eq!(reason.as_deref(), Some("background task fails panicked: a bug"));
        tasks.shutdown().await;
    }
}
