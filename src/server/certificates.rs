//! Watches the certificates in use: reloads their files, publishes when they expire, and logs that.

use std::collections::BTreeMap;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use super::listeners::{Listeners, Protocols};
use super::{ServerError, on_another_thread};
use crate::clock::Clock;
use crate::config::Config;
use crate::node::{CertificateExpiry, Node, until_true};
use crate::tls::{Acceptor, Connector, Expiry, RELOAD_INTERVAL, SelfSigned};

/// The seconds after which a warning about a certificate is repeated.
const REMINDER_SECONDS: u64 = 86_400;

/// Everything that uses certificates in a member.
pub(super) struct Certificates {
    acceptors: Vec<Arc<Acceptor>>,
    connector: Option<Arc<Connector>>,
    self_signed: Vec<SelfSigned>,
    known: BTreeMap<PathBuf, Known>,
}

struct Known {
    expiry: Expiry,
    /// When its end was last logged, and whether it had expired then.
    reported: Option<(u64, bool)>,
}

impl Certificates {
    /// # Errors
    ///
    /// If the other members would refuse this one, because its certificate has expired.
    pub fn new(
        config: &Config,
        listeners: &Listeners,
        connector: Option<Arc<Connector>>,
        clock: &dyn Clock,
    ) -> Result<Certificates, ServerError> {
        let mut acceptors: Vec<Arc<Acceptor>> = Vec::new();
        for listener in listeners.clients.iter().chain(&listeners.http).chain(&listeners.peers) {
            if let Protocols::Tls(tls) | Protocols::Both(tls) = &listener.protocols
                && !acceptors.iter().any(|known| Arc::ptr_eq(known, tls))
            {
                acceptors.push(tls.clone());
            }
        }
        let self_signed = config.tls.self_signed.clone();
        let this = Certificates { acceptors, connector, self_signed, known: BTreeMap::new() };
        let others_connect_by_tls = config.initial_cluster.len() > 1
            && config.initial_advertise_peer_urls.iter().all(|url| url.starts_with("https:"));
        if let Some(peers) = config.tls.peers.as_ref().filter(|_| others_connect_by_tls)
            && let Some(own) = this.in_use().remove(&peers.identity.cert)
            && own.has_expired(clock.wall_ms() / 1_000)
        {
            return Err(ServerError::CertificateExpired { date: own.date(), file: own.file });
        }
        Ok(this)
    }

    /// Publishes the certificates now, and again whenever they change, until `node` stops.
    pub fn watch(mut self, node: Arc<Node>) {
        if self.acceptors.is_empty() && self.connector.is_none() {
            return;
        }
        let mut pause = self.publish(&node);
        tokio::spawn(async move {
            let mut stopping = node.stopping();
            loop {
                tokio::select! {
                    () = tokio::time::sleep(pause) => self.reload().await,
                    () = until_true(&mut stopping) => return,
                }
                pause = self.publish(&node);
            }
        });
    }

    async fn reload(&self) {
        for certificate in self.self_signed.clone() {
            if let Err(error) = on_another_thread(async move || certificate.ensure()).await {
                tracing::error!(%error, "cannot renew a self-signed certificate");
            }
        }
        for acceptor in &self.acceptors {
            acceptor.reload().await;
        }
        if let Some(connector) = &self.connector {
            connector.reload().await;
        }
    }

    /// Of several uses of a file, returns the one that ends first.
    fn in_use(&self) -> BTreeMap<PathBuf, Expiry> {
        let accepting = self.acceptors.iter().flat_map(|acceptor| acceptor.certificates());
        let connecting = self.connector.iter().flat_map(|connector| connector.certificates());
        let mut all: Vec<Expiry> = accepting.chain(connecting).collect();
        all.sort_by_key(|expiry| std::cmp::Reverse(expiry.expires_at));
        all.into_iter().map(|expiry| (expiry.file.clone(), expiry)).collect()
    }

    /// Returns the time until the next check.
    fn publish(&mut self, node: &Node) -> Duration {
        let now = node.clock().wall_ms() / 1_000;
        let in_use = self.in_use();
        let published = in_use.values().map(|expiry| CertificateExpiry {
            file: expiry.file.display().to_string(),
            subject: expiry.subject.clone(),
            expires_at: expiry.expires_at,
            warn_at: expiry.warn_at,
        });
        node.set_certificates(published.collect());
        let left = in_use.values().filter_map(|expiry| expiry.expires_at.checked_sub(now)).min();
        for (file, expiry) in in_use {
            let first = || Known { expiry: expiry.clone(), reported: None };
            self.known.entry(file).or_insert_with(first).report(expiry, now);
        }
        left.map_or(RELOAD_INTERVAL, |left| RELOAD_INTERVAL.min(Duration::from_secs(left + 1)))
    }
}

impl Known {
    /// Logs what has changed, now that the file has `expiry`.
    fn report(&mut self, expiry: Expiry, now: u64) {
        let (file, subject, expires) = (expiry.file.display(), &expiry.subject, expiry.date());
        if expiry.digest != self.expiry.digest {
            tracing::info!(%file, subject, expires, "a certificate was reloaded");
            self.reported = None;
        }
        let has_expired = expiry.has_expired(now);
        let is_reported = self
            .reported
            .is_some_and(|(at, had)| had == has_expired && now.abs_diff(at) < REMINDER_SECONDS);
        if now >= expiry.warn_at && !is_reported {
            self.reported = Some((now, has_expired));
            if has_expired {
                tracing::error!(
                    %file, subject, expires,
                    "a certificate has expired: new connections fail until the file is replaced"
                );
            } else {
                tracing::warn!(%file, subject, expires, "a certificate expires soon: replace the file");
            }
        }
        self.expiry = expiry;
    }
}
