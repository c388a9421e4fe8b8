//! TLS configurations that are rebuilt from their files regularly.

use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use tokio::time::Instant;

use super::TlsError;

/// New files apply to new connections after at most this time.
const RELOAD_INTERVAL: Duration = Duration::from_secs(10);

type Make<C> = dyn Fn() -> Result<C, TlsError> + Send + Sync;

pub struct Reloading<C> {
    make: Arc<Make<C>>,
    /// The current configuration, and when its files were read.
    newest: Arc<Mutex<(Instant, Arc<C>)>>,
}

impl<C: Send + Sync + 'static> Reloading<C> {
    /// # Errors
    ///
    /// Errors of `make`, which reads the files.
    pub fn new(
        make: impl Fn() -> Result<C, TlsError> + Send + Sync + 'static,
    ) -> Result<Reloading<C>, TlsError> {
        let newest = Arc::new(Mutex::new((Instant::now(), Arc::new(make()?))));
        Ok(Reloading { make: Arc::new(make), newest })
    }

    /// Returns a configuration from files that were read some seconds ago at most. If the files are invalid,
    /// logs an error and returns the previous configuration.
    pub async fn get(&self) -> Arc<C> {
        let former = {
            let mut newest = lock(&self.newest);
            if newest.0.elapsed() < RELOAD_INTERVAL {
                return newest.1.clone();
            }
            // Other callers use the current configuration meanwhile.
            newest.0 = Instant::now();
            newest.1.clone()
        };
        match self.renew().await {
            Ok(made) => made,
            Err(error) => {
                tracing::error!(
                    error,
                    "cannot load the new TLS files; still using the previous ones"
                );
                former
            }
        }
    }

    /// Reloads the files. Completes even if the caller is dropped.
    #[allow(clippy::disallowed_methods, reason = "files are read; simulations have no TLS")]
    async fn renew(&self) -> Result<Arc<C>, String> {
        let (make, newest) = (self.make.clone(), self.newest.clone());
        let renewing = tokio::task::spawn_blocking(move || {
            let made = Arc::new(make()?);
            lock(&newest).1 = made.clone();
            Ok(made)
        });
        match renewing.await {
            Ok(made) => made.map_err(|error: TlsError| error.to_string()),
            Err(error) => Err(error.to_string()),
        }
    }
}

fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}
