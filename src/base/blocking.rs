//! Runs work that blocks, on the disk or on the processor, outside the async runtime.

use std::io;

/// Runs `work` on a blocking thread. If `simulated`, runs it directly, because a simulation has one thread.
///
/// # Errors
///
/// The error of `work`, or one that says that it panicked or that the runtime is shutting down.
#[allow(clippy::disallowed_methods, reason = "a simulation does not get here")]
pub async fn blocking<T: Send + 'static>(
    simulated: bool,
    work: impl FnOnce() -> io::Result<T> + Send + 'static,
) -> io::Result<T> {
    if simulated { work() } else { tokio::task::spawn_blocking(work).await? }
}
