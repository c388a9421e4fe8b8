//! Small helpers for mutexes and signals.

use std::sync::{Mutex, MutexGuard, PoisonError};

use tokio::sync::watch;

/// Returns once `signal` is true, or its sender was dropped.
pub async fn until_true(signal: &mut watch::Receiver<bool>) {
    let _ = signal.wait_for(|value| *value).await;
}

/// Locks `mutex`. Ignores poisoning, so the holder must not panic in the middle of a change.
pub fn locked<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}
