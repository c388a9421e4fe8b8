//! TLS configurations that are rebuilt from their files regularly.

use std::sync::{Arc, Mutex};
use std::time::Duration;

use tokio::time::Instant;

use super::{Expiry, TlsError};
use holdfast_base::sync::locked;

/// New files apply to new connections after at most this time.
pub const RELOAD_INTERVAL: Duration = Duration::from_secs(10);

/// A configuration, and the certificates in it.
pub type Loaded<C> = (C, Vec<Expiry>);

type Loader<C> = dyn Fn() -> Result<Loaded<C>, TlsError> + Send + Sync;

pub struct ReloadingConfig<C> {
    load: Arc<Loader<C>>,
    current: Arc<Mutex<Current<C>>>,
}

struct Current<C> {
    config: Arc<C>,
    certificates: Vec<Expiry>,
    /// When the last attempt to read the files began.
    read_at: Instant,
    /// Whether only `reload` reads them.
    is_managed: bool,
}

impl<C: Send + Sync + 'static> ReloadingConfig<C> {
    /// # Errors
    ///
    /// Errors of `load`, which reads the files.
    pub fn new(
        load: impl Fn() -> Result<Loaded<C>, TlsError> + Send + Sync + 'static,
    ) -> Result<ReloadingConfig<C>, TlsError> {
        let (config, certificates) = load()?;
        let current = Current {
            config: Arc::new(config),
            certificates,
            read_at: Instant::now(),
            is_managed: false,
        };
        Ok(ReloadingConfig { load: Arc::new(load), current: Arc::new(Mutex::new(current)) })
    }

    /// Returns a configuration from files that were read at most [`RELOAD_INTERVAL`] ago, if they were valid.
    pub async fn get(&self) -> Arc<C> {
        let is_outdated = {
            let current = locked(&self.current);
            !current.is_managed && current.read_at.elapsed() >= RELOAD_INTERVAL
        };
        if is_outdated {
            self.reload().await;
        }
        locked(&self.current).config.clone()
    }

    /// Leaves all reloads to the caller, which checks the files first.
    pub fn manage(&self) {
        locked(&self.current).is_managed = true;
    }

    /// The certificates of the current configuration: this member's own, if it has one, and then its authorities.
    pub fn certificates(&self) -> Vec<Expiry> {
        locked(&self.current).certificates.clone()
    }

    /// Reloads the files. If they are invalid, logs an error and keeps the configuration. Completes even if the
    /// caller is dropped.
    #[allow(clippy::disallowed_methods, reason = "files are read; simulations have no TLS")]
    pub async fn reload(&self) {
        // Other callers use the current configuration meanwhile.
        locked(&self.current).read_at = Instant::now();
        let (load, current) = (self.load.clone(), self.current.clone());
        let task = tokio::task::spawn_blocking(move || {
            let (config, certificates) = load().map_err(|error| error.to_string())?;
            let mut current = locked(&current);
            (current.config, current.certificates) = (Arc::new(config), certificates);
            Ok(())
        });
        if let Err(error) = task.await.unwrap_or_else(|error| Err(error.to_string())) {
            tracing::error!(error, "cannot load the new TLS files; still using the previous ones");
        }
    }
}
