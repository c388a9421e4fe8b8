//! TLS configurations that are rebuilt from their files regularly.

use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use tokio::time::Instant;

use super::TlsError;

/// New files apply to new connections after at most this time.
const RELOAD_INTERVAL: Duration = Duration::from_secs(10);

type Loader<C> = dyn Fn() -> Result<C, TlsError> + Send + Sync;

pub struct ReloadingConfig<C> {
    load: Arc<Loader<C>>,
    /// The current configuration, and when its files were read.
    current: Arc<Mutex<(Instant, Arc<C>)>>,
}

impl<C: Send + Sync + 'static> ReloadingConfig<C> {
    /// # Errors
    ///
    /// Errors of `load`, which reads the files.
    pub fn new(
        load: impl Fn() -> Result<C, TlsError> + Send + Sync + 'static,
    ) -> Result<ReloadingConfig<C>, TlsError> {
        let current = Arc::new(Mutex::new((Instant::now(), Arc::new(load()?))));
        Ok(ReloadingConfig { load: Arc::new(load), current })
    }

    /// Returns a configuration from files that were read at most [`RELOAD_INTERVAL`] ago. If the files are invalid,
    /// logs an error and returns the previous configuration.
    pub async fn get(&self) -> Arc<C> {
        let previous = {
            let mut current = lock(&self.current);
            if current.0.elapsed() < RELOAD_INTERVAL {
                return current.1.clone();
            }
            // Other callers use the current configuration meanwhile.
            current.0 = Instant::now();
            current.1.clone()
        };
        match self.reload().await {
            Ok(config) => config,
            Err(error) => {
                tracing::error!(
                    error,
                    "cannot load the new TLS files; still using the previous ones"
                );
                previous
            }
        }
    }

    /// Reloads the files. Completes even if the caller is dropped.
    #[allow(clippy::disallowed_methods, reason = "files are read; simulations have no TLS")]
    async fn reload(&self) -> Result<Arc<C>, String> {
        let (load, current) = (self.load.clone(), self.current.clone());
        let task = tokio::task::spawn_blocking(move || {
            let config = Arc::new(load()?);
            lock(&current).1 = config.clone();
            Ok(config)
        });
        match task.await {
            Ok(config) => config.map_err(|error: TlsError| error.to_string()),
            Err(error) => Err(error.to_string()),
        }
    }
}

fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}
