//! Watches the certificates in use: reloads their files, publishes when they expire, and logs that.

use std::collections::{BTreeMap, BTreeSet};
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use tokio::signal::unix::Signal;

use super::listeners::{Listener, Listeners, Protocols};
use super::{ServerError, check, on_another_thread};
use crate::config::Config;
use crate::tls::{Acceptor, Connector, Expiry, RELOAD_INTERVAL, SelfSigned, Side};
use holdfast_base::clock::Clock;
use holdfast_base::sync::locked;
use holdfast_base::sync::until_true;
use holdfast_node::{CertificateExpiry, Node};

/// The seconds after which a warning about a certificate is repeated.
const REMINDER_SECONDS: u64 = 86_400;

/// Everything that uses certificates in a member.
pub(super) struct Certificates {
    ports: [Port; 2],
    self_signed: Vec<SelfSigned>,
    known: BTreeMap<PathBuf, Known>,
}

/// The client port or the peer port. Its files are reloaded together, unless they have a new fault.
struct Port {
    side: Option<Side>,
    acceptor: Option<Arc<Acceptor>>,
    connector: Option<Arc<Connector>>,
    /// The faults of the files in use. They may be harmless, if the others have other settings.
    tolerated: BTreeSet<String>,
    refused: BTreeSet<String>,
    /// Only for the client port. Members verify each other by their own settings, so there it is a fault.
    origins: Option<Origins>,
}

struct Origins {
    in_use: Origin,
    on_disk: Origin,
}

/// The authority of a certificate.
#[derive(Clone)]
struct Origin {
    issuer: Option<String>,
    is_foreign: bool,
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
        let [clients, peers] = check::sides(config);
        let origin = clients.as_ref().map(Origin::read);
        let origins = origin.map(|it| Origins { in_use: it.clone(), on_disk: it });
        let clients = Port::new(clients, listeners.clients.iter().chain(&listeners.http), None);
        let ports =
            [Port { origins, ..clients }, Port::new(peers, listeners.peers.iter(), connector)];
        let self_signed = config.tls.self_signed.clone();
        let this = Certificates { ports, self_signed, known: BTreeMap::new() };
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
    pub fn watch(mut self, node: Arc<Node>, mut hangups: Signal) {
        let mut pause = self.publish(&node);
        tokio::spawn(async move {
            let mut stopping = node.replica.stopping();
            loop {
                tokio::select! {
                    () = tokio::time::sleep(pause), if !self.known.is_empty() || self.ports[1].connector.is_some() => {}
                    Some(()) = hangups.recv() => {
                        crate::telemetry::reopen_files();
                        tracing::info!("received SIGHUP: reopening the log, and reloading certificates");
                    }
                    () = until_true(&mut stopping) => return,
                }
                self.reload().await;
                let has_refused_files = self.ports.iter().any(|port| !port.refused.is_empty());
                locked(&node.certificates).has_refused_files = has_refused_files;
                pause = self.publish(&node);
            }
        });
    }

    async fn reload(&mut self) {
        for certificate in self.self_signed.clone() {
            if let Err(error) = on_another_thread(async move || certificate.ensure()).await {
                tracing::error!(%error, "cannot renew a self-signed certificate");
            }
        }
        for port in &mut self.ports {
            port.reload().await;
        }
    }

    /// Of several uses of a file, returns the one that ends first.
    fn in_use(&self) -> BTreeMap<PathBuf, Expiry> {
        let mut all = Vec::new();
        for Port { acceptor, connector, .. } in &self.ports {
            all.extend(acceptor.iter().flat_map(|it| it.config.certificates()));
            all.extend(connector.iter().flat_map(|it| it.config.certificates()));
        }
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
        locked(&node.certificates).expiries = published.collect();
        let origins = self.ports[0].origins.as_ref();
        node.drift.set_foreign_certificate(origins.is_some_and(|it| it.on_disk.is_foreign));
        let left = in_use.values().filter_map(|expiry| expiry.expires_at.checked_sub(now)).min();
        for (file, expiry) in in_use {
            let first = || Known { expiry: expiry.clone(), reported: None };
            self.known.entry(file).or_insert_with(first).report(expiry, now);
        }
        left.map_or(RELOAD_INTERVAL, |left| RELOAD_INTERVAL.min(Duration::from_secs(left + 1)))
    }
}

impl Port {
    fn new<'a>(
        side: Option<Side>,
        mut listeners: impl Iterator<Item = &'a Listener>,
        connector: Option<Arc<Connector>>,
    ) -> Port {
        let acceptor = listeners.find_map(|listener| match &listener.protocols {
            Protocols::Tls(tls) | Protocols::Both(tls) => Some(tls.clone()),
            Protocols::Plain => None,
        });
        acceptor.as_deref().inspect(|it| it.config.manage());
        connector.as_deref().inspect(|it| it.config.manage());
        let tolerated = side.as_ref().map(Side::faults).unwrap_or_default();
        for fault in &tolerated {
            tracing::warn!(fault, "others may refuse this member's certificate");
        }
        Port { side, acceptor, connector, tolerated, refused: BTreeSet::new(), origins: None }
    }

    async fn reload(&mut self) {
        let side = self.side.clone();
        let faults =
            on_another_thread(async move || side.as_ref().map(Side::faults).unwrap_or_default())
                .await;
        // A certificate that expires while it is in use has its own messages, and must not hold back other files.
        let in_use = self.acceptor.iter().flat_map(|it| it.config.certificates());
        let now = holdfast_base::clock::SystemClock::new().wall_ms() / 1_000;
        let has_expired = in_use.take(1).any(|own| own.has_expired(now));
        let mut refused = &faults - &self.tolerated;
        refused.retain(|fault| !(has_expired && fault.contains("expired")));
        for error in refused.difference(&self.refused) {
            tracing::error!(error, "cannot load the new TLS files; still using the previous ones");
        }
        self.refused = refused;
        if self.refused.is_empty() && self.accept_origin(has_expired).await {
            self.tolerated = faults;
            if let Some(acceptor) = &self.acceptor {
                acceptor.config.reload().await;
            }
            if let Some(connector) = &self.connector {
                connector.config.reload().await;
            }
        }
    }

    /// Returns whether to load the certificate on disk, which must not shut out clients that can connect now.
    async fn accept_origin(&mut self, has_expired: bool) -> bool {
        let (Some(origins), Some(side)) = (&mut self.origins, self.side.clone()) else {
            return true;
        };
        let found = on_another_thread(async move || Origin::read(&side)).await;
        let before = std::mem::replace(&mut origins.on_disk, found.clone());
        if found.is_foreign && !origins.in_use.is_foreign && !has_expired {
            if !before.is_foreign {
                tracing::error!(
                    issuer = found.issuer,
                    "ca.crt lacks the CA of the certificate for clients; using the previous files until a restart"
                );
            }
            return false;
        }
        if found.issuer != origins.in_use.issuer {
            tracing::warn!(
                issuer = found.issuer,
                previous = origins.in_use.issuer,
                "the new certificate for clients has another issuer: clients that do not trust it cannot connect"
            );
        }
        origins.in_use = found;
        true
    }
}

impl Origin {
    fn read(side: &Side) -> Origin {
        Origin { issuer: side.issuer(), is_foreign: side.has_foreign_authority() }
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
