//! Makes a [`Config`] of the flags: the rules that concern several of them, and the warnings.

use std::ffi::OsString;
use std::num::NonZeroUsize;
use std::path::PathBuf;
use std::time::Duration;

use super::flag::Spec;
use super::ignored::Ignored;
use super::value::{duration, number, whole_number};
use super::{
    Config, ConfigError, InitialClusterState, ListenUrl, Retention, ServerArgs, auth_token,
    cluster, discovery, etcd_flags, flags, log, own_urls, tls, urls,
};
use holdfast_backup::new_cluster::Pause;
use holdfast_base::types::text::escaped;
use holdfast_node::{AuthSettings, AutoCompaction, ChangeRules};

const RECOMMENDED_MAX_REQUEST_BYTES: usize = 10 << 20;
const RECOMMENDED_QUOTA_BYTES: u64 = 8 << 30;

impl ServerArgs {
    /// Checks these flags. Environment variables replace flags that were not given.
    ///
    /// # Errors
    ///
    /// The first invalid flag or variable.
    pub fn check(self) -> Result<Config, ConfigError> {
        let cores = std::thread::available_parallelism().map_or(1, NonZeroUsize::get);
        self.check_with(std::env::vars_os(), cores)
    }

    /// As [`ServerArgs::check`], but continues without each setting that has a wrong value. It stops at a contradiction.
    pub fn check_all(mut self) -> (Option<Config>, Vec<ConfigError>) {
        let mut errors = Vec::new();
        let ignored = match self.merge_sources(std::env::vars_os()) {
            Ok(ignored) => ignored,
            Err(error) => return (None, vec![error]),
        };
        loop {
            match self.check_merged(ignored.clone(), 1) {
                Ok(config) => return (Some(config), errors),
                Err(error) => errors.push(error),
            }
            let wrong = match errors[errors.len() - 1] {
                ConfigError::NotANumber { flag, .. }
                | ConfigError::NotADuration { flag, .. }
                | ConfigError::OutOfRange { flag, .. }
                | ConfigError::NotAChoice { flag, .. } => flag,
                ConfigError::ElectionTooShort { .. } => flags::ELECTION_TIMEOUT.name(),
                ConfigError::NotAHash => flags::ROOT_PASSWORD_HASH.name(),
                _ => return (None, errors),
            };
            if self.given.remove(wrong).is_none() {
                return (None, errors);
            }
        }
    }

    /// [`ServerArgs::check`] with another environment, on a machine with `cores` cores.
    pub fn check_with(
        mut self,
        environment: impl IntoIterator<Item = (OsString, OsString)>,
        cores: usize,
    ) -> Result<Config, ConfigError> {
        let ignored = self.merge_sources(environment)?;
        self.check_merged(ignored, cores)
    }

    fn check_merged(
        &self,
        Ignored { mut warnings, client_security, peer_security }: Ignored,
        cores: usize,
    ) -> Result<Config, ConfigError> {
        if !peer_security.is_empty() {
            return Err(ConfigError::OpenToPeers(escaped(peer_security.join("; ").as_bytes())));
        }
        warnings.extend(etcd_flags::check(self)?);

        let name = self.get(flags::NAME)?;
        let data_dir = match self.get(flags::DATA_DIR)? {
            Some(path) => path,
            None if name.contains('/') => return Err(ConfigError::NameIsPath(name)),
            None => PathBuf::from(format!("{name}.holdfast")),
        };

        if self.text(&flags::LISTEN_CLIENT_URLS).is_some()
            && self.text(&flags::ADVERTISE_CLIENT_URLS).is_none()
        {
            if self.get(flags::CONFIG_FILE)?.is_none() {
                return Err(ConfigError::AdvertiseClientUrlsMissing);
            }
            // As in etcd, which requires the flag on the command line only.
            let Spec { name, default, .. } = flags::ADVERTISE_CLIENT_URLS.spec;
            warnings.push(format!("{name} is not set: clients are told to connect to {default}"));
        }
        let listen_client = self.get(flags::LISTEN_CLIENT_URLS)?;
        let listen_peer = self.get(flags::LISTEN_PEER_URLS)?;
        let listen_metrics = self.get(flags::LISTEN_METRICS_URLS)?;
        let listen_client_http = self.get(flags::LISTEN_CLIENT_HTTP_URLS)?;
        check_listeners(&[
            (flags::LISTEN_CLIENT_URLS.name(), &listen_client),
            (flags::LISTEN_CLIENT_HTTP_URLS.name(), &listen_client_http),
            (flags::LISTEN_PEER_URLS.name(), &listen_peer),
            (flags::LISTEN_METRICS_URLS.name(), &listen_metrics),
        ])?;
        let advertise_client_urls = self.get(flags::ADVERTISE_CLIENT_URLS)?;
        let initial_advertise_peer_urls = self.get(flags::INITIAL_ADVERTISE_PEER_URLS)?;
        for (flag, urls) in [
            (flags::ADVERTISE_CLIENT_URLS.name(), &advertise_client_urls),
            (flags::INITIAL_ADVERTISE_PEER_URLS.name(), &initial_advertise_peer_urls),
        ] {
            for url in urls.iter().filter(|url| urls::is_unspecified(url)) {
                warnings.push(format!("--{flag}: {url} cannot be reached from other machines"));
            }
        }

        let token = self.get(flags::INITIAL_CLUSTER_TOKEN)?;
        let founded_mark = self.folder.as_ref().map(|it| cluster::founded_mark(it, &token));
        // A mark that cannot be examined may exist.
        let is_founded = founded_mark.as_ref().is_some_and(|it| it.try_exists().unwrap_or(true));
        let initial_cluster_state = match self.get(flags::INITIAL_CLUSTER_STATE)? {
            _ if is_founded => InitialClusterState::Existing,
            state => state,
        };
        let default_session_ttl_seconds = self.get(flags::DEFAULT_SESSION_TTL)?;
        let default_ttl = Duration::from_secs(default_session_ttl_seconds.unsigned_abs());
        let change_rules = ChangeRules {
            strict: self.get(flags::STRICT_RECONFIG_CHECK)?,
            max_learners: self.get(flags::MAX_LEARNERS)?,
        };
        let discovery = discovery::check(self)?;
        let single_member = || vec![(name.clone(), initial_advertise_peer_urls.clone())];
        let mut initial_cluster =
            match self.if_given(flags::INITIAL_CLUSTER)?.filter(|_| discovery.is_none()) {
                Some(text) => cluster::initial_cluster(&text, initial_cluster_state)?,
                None => single_member(),
            };
        let bootstrap_error =
            check_membership(&name, &initial_advertise_peer_urls, &initial_cluster).err();
        let mut unmatched_cluster = None;
        if bootstrap_error.is_some() {
            let listed = std::mem::replace(&mut initial_cluster, single_member());
            unmatched_cluster =
                own_urls::may_match(&name, &initial_advertise_peer_urls, &listed).then_some(listed);
        }
        let founders = unmatched_cluster.as_ref().unwrap_or(&initial_cluster);
        warnings.extend(cluster_size_warning(founders.len()));
        let fsync_enabled = !self.get(flags::UNSAFE_NO_FSYNC)?;
        if !fsync_enabled {
            warnings.push(format!(
                "--{}: writes are acknowledged before they are synced to disk; a crash of the machine can \
                 lose acknowledged writes",
                flags::UNSAFE_NO_FSYNC.name()
            ));
        }

        let members = founders.iter().flat_map(|(_, urls)| urls).collect();
        let advertised = advertise_client_urls.iter().chain(&initial_advertise_peer_urls);
        let tls = tls::check(
            self,
            &tls::TlsContext {
                clients: &[listen_client.as_slice(), &listen_client_http].concat(),
                metrics: &listen_metrics,
                peers: &listen_peer,
                members,
                advertised: advertised.collect(),
                data_dir: &data_dir,
            },
            &mut warnings,
        )?;
        let (jwt, unknown) = auth_token::parse(&self.get(flags::AUTH_TOKEN)?)?;
        warnings.extend(unknown.iter().map(|option| auth_token::warning(option)));
        let log = log::check(self, &mut warnings)?;

        let heartbeat_ms = self.get(flags::HEARTBEAT_INTERVAL)?;
        let election_ms = self.get(flags::ELECTION_TIMEOUT)?;
        if election_ms < 5 * heartbeat_ms {
            return Err(ConfigError::ElectionTooShort { election_ms, heartbeat_ms });
        }
        let max_request_bytes = self.get(flags::MAX_REQUEST_BYTES)?;
        if max_request_bytes > RECOMMENDED_MAX_REQUEST_BYTES {
            warnings.push(format!(
                "--max-request-bytes={max_request_bytes} is more than the recommended \
                 {RECOMMENDED_MAX_REQUEST_BYTES}"
            ));
        }
        let quota_bytes = self.get(flags::QUOTA_BACKEND_BYTES)?;
        if let Some(bytes) = quota_bytes.filter(|bytes| *bytes > RECOMMENDED_QUOTA_BYTES) {
            warnings.push(format!(
                "--quota-backend-bytes={bytes} is more than the recommended \
                 {RECOMMENDED_QUOTA_BYTES}: all of it is kept in memory"
            ));
        }
        let keepalive_interval = self.get(flags::GRPC_KEEPALIVE_INTERVAL)?;
        let keepalive_timeout = self.get(flags::GRPC_KEEPALIVE_TIMEOUT)?;

        Ok(Config {
            name,
            data_dir,
            wal_dir: self.get(flags::WAL_DIR)?,
            fsync_enabled,
            force_new_cluster: self.get(flags::FORCE_NEW_CLUSTER)?,
            restore_pause: self
                .if_given(flags::RESTORE_PAUSE)?
                .map_or(Pause::Covering(default_ttl), Pause::Exactly),
            listen_client,
            listen_client_http,
            advertise_client_urls,
            listen_peer,
            initial_advertise_peer_urls,
            initial_cluster,
            discovery,
            initial_cluster_state,
            initial_cluster_token: self.get(flags::INITIAL_CLUSTER_TOKEN)?,
            bootstrap_error,
            unmatched_cluster,
            change_rules,
            heartbeat_interval: Duration::from_millis(heartbeat_ms),
            election_timeout: Duration::from_millis(election_ms),
            snapshot_count: self.get(flags::SNAPSHOT_COUNT)?,
            log,
            max_request_bytes,
            max_txn_ops: self.get(flags::MAX_TXN_OPS)?,
            quota_bytes,
            worker_threads: self
                .if_given(flags::WORKER_THREADS)?
                .unwrap_or(default_worker_threads(cores)),
            listen_metrics,
            auto_compaction: auto_compaction(self)?,
            progress_interval: self.get(flags::WATCH_PROGRESS_NOTIFY_INTERVAL)?,
            max_concurrent_streams: self.get(flags::MAX_CONCURRENT_STREAMS)?,
            // As in etcd, zero in either flag disables both.
            keepalive_interval: Some(keepalive_interval)
                .filter(|interval| !interval.is_zero() && !keepalive_timeout.is_zero()),
            keepalive_timeout,
            extensive_metrics: self.get(flags::METRICS)?,
            slow_apply: self.get(flags::WARNING_APPLY_DURATION)?,
            tls,
            auth: AuthSettings {
                token_ttl: Duration::from_secs(self.get(flags::AUTH_TOKEN_TTL)?),
                bcrypt_cost: self.get(flags::BCRYPT_COST)?,
                jwt: None,
            },
            jwt,
            unlock_rule: self.get(flags::UNLOCK)?,
            lock_prefixes: self.get(flags::METRICS_LOCK_PREFIXES)?,
            watched_jobs: self.get(flags::METRICS_JOBS)?,
            compact_when_full: self.if_given(flags::COMPACT_WHEN_FULL)?,
            holds_version: self.get(flags::HOLD_VERSION)?,
            avoids_leading: self.get(flags::AVOID_LEADING)?,
            root_password_hash: self.if_given(flags::ROOT_PASSWORD_HASH)?,
            founded_mark,
            founders_wait: self.if_given(flags::WAIT_FOR_FOUNDERS)?,
            default_session_ttl_seconds,
            json: self.get(flags::ENABLE_GRPC_GATEWAY)?,
            ui: self.get(flags::UI)?,
            allowed_hosts: self.get(flags::HOST_WHITELIST)?,
            cors: self.get(flags::CORS)?,
            error_without_logins: (!client_security.is_empty()).then(|| {
                ConfigError::OpenToClients(escaped(client_security.join("; ").as_bytes()))
            }),
            warnings,
        })
    }
}

fn check_listeners(listeners: &[(&'static str, &[ListenUrl])]) -> Result<(), ConfigError> {
    for (at, (other, theirs)) in listeners.iter().enumerate() {
        for (one, ours) in &listeners[..at] {
            if let Some(shared) =
                theirs.iter().find(|url| ours.iter().any(|our| our.address.overlaps(&url.address)))
            {
                let address = shared.address.to_string();
                return Err(ConfigError::SharedListener { one, other, address });
            }
        }
    }
    Ok(())
}

/// The mode decides whether a number without a unit means hours or revisions.
fn auto_compaction(args: &ServerArgs) -> Result<Option<AutoCompaction>, ConfigError> {
    let mode = args.get(flags::AUTO_COMPACTION_MODE)?;
    let text = args.get(flags::AUTO_COMPACTION_RETENTION)?;
    let with_example = |default| Spec { default, ..flags::AUTO_COMPACTION_RETENTION.spec };
    Ok(match mode {
        _ if text.is_empty() => None,
        Retention::Revisions => {
            let keep = number::<i64, 0, { i64::MAX as u64 }>(&with_example("1000"), &text)?;
            (keep > 0).then_some(AutoCompaction::Revision(keep))
        }
        Retention::Time => {
            let with_unit = whole_number(&text).map_or(text, |hours| format!("{hours}h"));
            let keep = duration(&with_example("1h"), &with_unit)?;
            (!keep.is_zero()).then_some(AutoCompaction::Periodic(keep))
        }
    })
}

/// The list must contain this member with exactly the URLs that it advertises, because every member derives
/// this member's id from them.
fn check_membership(
    name: &str,
    advertised: &[String],
    initial_cluster: &[(String, Vec<String>)],
) -> Result<(), ConfigError> {
    let Some((_, in_cluster)) = initial_cluster.iter().find(|(listed, _)| listed == name) else {
        let listed: Vec<&str> = initial_cluster.iter().map(|(name, _)| name.as_str()).collect();
        return Err(ConfigError::NotListed {
            name: name.to_owned(),
            listed: escaped(listed.join(",").as_bytes()),
        });
    };
    if in_cluster.len() != advertised.len()
        || in_cluster.iter().any(|url| !advertised.contains(url))
    {
        return Err(ConfigError::PeerUrlsDiffer {
            name: name.to_owned(),
            in_cluster: in_cluster.join(","),
            advertised: advertised.join(","),
        });
    }
    Ok(())
}

fn cluster_size_warning(members: usize) -> Option<String> {
    if members.is_multiple_of(2) {
        Some(format!(
            "a cluster of {members} survives no more failures than one of {}; use an odd number",
            members - 1
        ))
    } else if members > 7 {
        Some(format!("a cluster of {members} commits writes slowly; use 3, 5 or 7 members"))
    } else {
        None
    }
}

/// On machines with few cores one thread is faster than several, because clients and the disk need the other
/// cores. Measured on two cores.
fn default_worker_threads(cores: usize) -> usize {
    // A machine can have more cores than the flag allows threads.
    if cores <= 4 { 1 } else { (cores / 2).min(1_024) }
}
