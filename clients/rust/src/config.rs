//! The settings of a client, from etcdctl's variables or from the program.

use std::fmt;
use std::io;
use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use holdfast_common::secrets::{has_secret, shown_address};
use http::Uri;
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::runtime::Handle;

use crate::client::Client;
use crate::dial::{Connector, Tls};
use crate::error::Error;
use crate::hook::{Hook, LockEvent};
use crate::login::Login;
use crate::machine::{Grace, Settings};
use crate::password::Password;
use crate::session::{Clock, Setup};
use crate::system::{boot_time, host_name};

const DEFAULT_PORT: u16 = 2379;
const MAX_OWNER_BYTES: usize = 256;
/// etcd's longest lease is far longer. This keeps sums of times from overflowing.
const MAX_TTL: Duration = Duration::from_secs(u32::MAX as u64);
/// To prefer either would hide that a client does not use the password which its operator changes.
pub const TWO_PASSWORDS: &str = "HOLDFAST_PASSWORD_FILE conflicts with a password in ETCDCTL_USER or ETCDCTL_PASSWORD: set only one";

/// The settings of a [`Client`]. The default is `127.0.0.1:2379`, without TLS or credentials.
///
/// ```no_run
/// # use std::time::Duration;
/// # async fn example() -> Result<(), holdfast_client::Error> {
/// let hf = holdfast_client::Config::default()
///     .endpoints(["db1:2379", "db2:2379", "db3:2379"])
///     .cacert("/etc/holdfast/ca.pem")
///     .ttl(Duration::from_secs(30))
///     .connect()
///     .await?;
/// # Ok(()) }
/// ```
#[derive(Clone)]
#[must_use]
pub struct Config {
    settings: Settings,
    pub(crate) grace: Grace,
    has_default_ttl: bool,
    tls: Tls,
    requires_tls: bool,
    /// The user and its password, or why the file of that cannot be used.
    login: Option<Result<(String, Password), Error>>,
    shared_login: Option<Login>,
    has_listed_order: bool,
    connector: Option<Connector>,
    clock: Clock,
    runtime: Option<Handle>,
    hook: Option<Hook>,
}

impl Default for Config {
    fn default() -> Config {
        let host = host_name();
        Config {
            settings: Settings {
                endpoints: vec!["127.0.0.1:2379".to_owned()],
                owner: format!("{host}:{}", std::process::id()),
                ttl: Duration::from_secs(10),
                grace: Duration::ZERO,
                timeout: Duration::from_secs(10),
                watchdog: None,
                ping_interval: None,
                waiting_ping_interval: None,
                answer_timeout: None,
            },
            grace: Grace::new(|ttl| ttl / 5),
            has_default_ttl: true,
            tls: Tls::default(),
            requires_tls: false,
            login: None,
            shared_login: None,
            has_listed_order: false,
            connector: None,
            clock: Arc::new(boot_time),
            runtime: None,
            hook: None,
        }
    }
}

impl Config {
    /// The defaults, changed by `ETCDCTL_ENDPOINTS`, `ETCDCTL_CACERT`, `ETCDCTL_CERT`, `ETCDCTL_KEY`,
    /// `ETCDCTL_INSECURE_SKIP_TLS_VERIFY`, `ETCDCTL_INSECURE_TRANSPORT`, `ETCDCTL_USER` and `ETCDCTL_PASSWORD`.
    /// `HOLDFAST_ENDPOINT_ORDER` is `listed` or `random`, and `HOLDFAST_PASSWORD_FILE` is the path for
    /// [`Config::login_from_file`]. An empty variable counts as not set.
    ///
    /// # Errors
    ///
    /// [`Error::Invalid`] names the variable that is wrong or missing.
    pub fn from_env() -> Result<Config, Error> {
        Config::from_variables(|name| match std::env::var(name) {
            Err(std::env::VarError::NotUnicode(_)) => Err(invalid(format!("{name} is not UTF-8"))),
            value => Ok(value.ok()),
        })
    }

    fn from_variables(
        read: impl Fn(&str) -> Result<Option<String>, Error>,
    ) -> Result<Config, Error> {
        let text = |name: &str| {
            Ok::<_, Error>(read(&format!("ETCDCTL_{name}"))?.filter(|value| !value.is_empty()))
        };
        let flag = |name: &str| match text(name)?.map(|value| value.to_lowercase()).as_deref() {
            None => Ok(None),
            Some("1" | "t" | "true") => Ok(Some(true)),
            Some("0" | "f" | "false") => Ok(Some(false)),
            Some(_) => Err(invalid(format!("ETCDCTL_{name} must be true or false"))),
        };
        let mut config = Config::default();
        if let Some(list) = text("ENDPOINTS")? {
            config = config.endpoints(list.split(',').map(str::trim).filter(|it| !it.is_empty()));
        }
        config.has_listed_order = match read("HOLDFAST_ENDPOINT_ORDER")?.as_deref() {
            None | Some("" | "random") => false,
            Some("listed") => true,
            Some(_) => return Err(invalid("HOLDFAST_ENDPOINT_ORDER must be listed or random")),
        };
        config.tls.cacert = text("CACERT")?.map(PathBuf::from);
        config.tls.skip_verify = flag("INSECURE_SKIP_TLS_VERIFY")? == Some(true);
        config.requires_tls = flag("INSECURE_TRANSPORT")? == Some(false);
        config = match (text("CERT")?, text("KEY")?) {
            (Some(cert), Some(key)) => config.identity(cert, key),
            (None, None) => config,
            _ => return Err(invalid("set both ETCDCTL_CERT and ETCDCTL_KEY, or neither")),
        };
        let Some(user) = text("USER")? else { return Ok(config) };
        if let Some(path) = read("HOLDFAST_PASSWORD_FILE")?.filter(|path| !path.is_empty()) {
            if text("PASSWORD")?.is_some() || user.contains(':') {
                return Err(invalid(TWO_PASSWORDS));
            }
            return Ok(config.login_from_file(user, path));
        }
        match (text("PASSWORD")?, user.split_once(':')) {
            (Some(password), _) => Ok(config.login(user, password)),
            (None, Some((name, password))) => Ok(config.login(name, password)),
            (None, None) => {
                Err(invalid("ETCDCTL_USER needs ETCDCTL_PASSWORD or HOLDFAST_PASSWORD_FILE"))
            }
        }
    }

    /// The members, as `HOST:PORT` or with `http://` or `https://`. The default port is 2379. An endpoint without
    /// a scheme uses TLS if a setting for TLS is given.
    pub fn endpoints(mut self, endpoints: impl IntoIterator<Item = impl Into<String>>) -> Config {
        self.settings.endpoints = endpoints.into_iter().map(Into::into).collect();
        self
    }

    /// Tries the endpoints and their addresses in their order, and ignores requests to move for balance. By default the
    /// order is random, so that clients spread over the members.
    pub fn listed_order(mut self, is_listed: bool) -> Config {
        self.has_listed_order = is_listed;
        self
    }

    /// A PEM file with the CAs to trust instead of the system's. It is read for each connection.
    pub fn cacert(mut self, path: impl Into<PathBuf>) -> Config {
        self.tls.cacert = Some(path.into());
        self
    }

    /// PEM files with this client's certificate and key. They are read for each connection.
    pub fn identity(mut self, cert: impl Into<PathBuf>, key: impl Into<PathBuf>) -> Config {
        self.tls.identity = Some((cert.into(), key.into()));
        self
    }

    /// Uses TLS, but accepts any certificate. Any server can then impersonate a member.
    pub fn insecure_skip_tls_verify(mut self) -> Config {
        self.tls.skip_verify = true;
        self
    }

    /// Authenticates as this user, and again whenever the auth token expires.
    pub fn login(mut self, user: impl Into<String>, password: impl Into<String>) -> Config {
        self.login = Some(Ok((user.into(), Password::from(password.into()))));
        self.shared_login = None;
        self
    }

    /// Authenticates with the first line of a file. It is read now, for each authentication, and every 2 s, so the
    /// password can change while locks are held. A pipe is read only now. [`Config::build`] reports a file that cannot
    /// be used.
    pub fn login_from_file(mut self, user: impl Into<String>, path: impl AsRef<Path>) -> Config {
        self.login = Some(match Password::from_file(path.as_ref()) {
            Ok(password) => Ok((user.into(), password)),
            Err(problem) => Err(invalid(format!("the password file {problem}"))),
        });
        self.shared_login = None;
        self
    }

    /// Uses this login with its token.
    pub(crate) fn sharing(mut self, login: Option<Login>) -> Config {
        self.login = login.as_ref().map(|it| Ok((it.user.clone(), it.passwords().given.clone())));
        self.shared_login = login;
        self
    }

    /// How others see this client in a queue, in at most 256 bytes. The default is `HOST:PID`.
    pub fn owner(mut self, owner: impl Into<String>) -> Config {
        self.settings.owner = owner.into();
        self
    }

    /// How long the locks of a dead client stay. It is rounded up to whole seconds, and to the cluster's minimum. By
    /// default the cluster chooses: 30 s, unless its members have `--holdfast-default-session-ttl`.
    pub fn ttl(mut self, ttl: Duration) -> Config {
        self.settings.ttl = ttl;
        self.has_default_ttl = false;
        self
    }

    /// How long cancelled work may take to stop: without renewals, a lock counts as lost this long before its lease
    /// can end. The default is a fifth of the granted TTL, and the most is half.
    pub fn grace(self, grace: Duration) -> Config {
        Config { grace: Grace::new(move |_| grace), ..self }
    }

    /// The time limit of calls that wait for no other client, such as connecting, a try and a put. The default is
    /// 10 s.
    pub fn timeout(mut self, timeout: Duration) -> Config {
        self.settings.timeout = timeout;
        self
    }

    /// Makes a holder lose its lock unless it calls [`progress`](crate::Grant::progress) this often. Cancelled work
    /// that neither returns nor reports progress for a TTL, or for `limit` if that is longer, has its lock released.
    /// Other locks of the client are not affected.
    pub fn watchdog(mut self, limit: Duration) -> Config {
        self.settings.watchdog = Some(limit);
        self
    }

    /// Calls `hook` when a lock is requested, when its wait ends, and when its hold ends. That includes the requests of
    /// `once`, `lead` and `shards`, but not the memberships of groups. A client has one hook, so this replaces an earlier one.
    ///
    /// The hook runs in the task that polls the request or drops its last guard, so it sees the current span. A slow one
    /// delays that task, but neither a renewal nor the next holder. A panic, or a label of more than 256 bytes, changes
    /// nothing for the request, and logs `holdfast_client::hook` at most once a minute.
    ///
    /// `docs/examples/rust/telemetry.rs` connects the hook to OpenTelemetry and Prometheus.
    ///
    /// ```
    /// # fn current_request_id() -> String { String::new() }
    /// use holdfast_client::{Config, LockPhase};
    ///
    /// let config = Config::default().on_lock(|event| match (event.phase, &event.obstacle) {
    ///     (LockPhase::Requested, _) if event.label.is_empty() => event.label = current_request_id(),
    ///     (LockPhase::Waited, Some(obstacle)) => println!("waited {:?}: {obstacle}", event.waited),
    ///     _ => {}
    /// });
    /// ```
    pub fn on_lock(mut self, hook: impl Fn(&mut LockEvent) + Send + Sync + 'static) -> Config {
        self.hook = Some(Arc::new(hook));
        self
    }

    /// Renews more often than every quarter of the TTL, or every 15 s.
    pub fn ping_interval(mut self, interval: Duration) -> Config {
        self.settings.ping_interval = Some(interval);
        self
    }

    /// Renews at least this often while a request waits. Members of 0.9.0 send waiters no heartbeats, so with a long
    /// TTL, a waiter then notices a silent one sooner.
    pub fn waiting_ping_interval(mut self, interval: Duration) -> Config {
        self.settings.waiting_ping_interval = Some(interval);
        self
    }

    /// How long a member may take to connect, or to respond to a renewal, before the client tries another too. It grows
    /// while all members are slower. The default for a renewal is a sixth of the TTL.
    pub fn answer_timeout(mut self, timeout: Duration) -> Config {
        self.settings.answer_timeout = Some(timeout);
        self
    }

    /// Opens connections with this function, which gets an endpoint's URL and is also responsible for TLS.
    ///
    /// It should give up a host that does not accept within seconds. The client allows up to a minute, because an
    /// overloaded member can delay the handshake.
    pub fn connector<F, S>(mut self, connect: impl Fn(Uri) -> F + Send + Sync + 'static) -> Config
    where
        F: Future<Output = io::Result<S>> + Send + 'static,
        S: AsyncRead + AsyncWrite + Send + Unpin + 'static,
    {
        let connector = Connector::new(move |url, _| connect(url));
        self.connector = Some(Connector { takes_address: false, ..connector });
        self
    }

    /// As [`Config::connector`], but the client looks the host up, and passes each of its addresses in turn.
    pub fn address_connector<F, S>(
        mut self,
        connect: impl Fn(Uri, SocketAddr) -> F + Send + Sync + 'static,
    ) -> Config
    where
        F: Future<Output = io::Result<S>> + Send + 'static,
        S: AsyncRead + AsyncWrite + Send + Unpin + 'static,
    {
        self.connector = Some(Connector::new(connect));
        self
    }

    /// Replaces `CLOCK_BOOTTIME`, for tests. The clock must not go back, and must count suspension.
    pub fn clock(mut self, clock: impl Fn() -> Duration + Send + Sync + 'static) -> Config {
        self.clock = Arc::new(clock);
        self
    }

    /// Runs the session on this runtime instead of a thread of its own. A program that blocks the runtime then loses
    /// its locks, and a forked child needs a new client. Call [`Client::close`] before the runtime ends, or the locks
    /// stay taken for a TTL.
    ///
    /// Calls, listings and watches still run on another thread, which all such clients share. If the application also
    /// sets a connector, they run on this runtime, where large ones can delay renewals.
    pub fn runtime(mut self, runtime: Handle) -> Config {
        self.runtime = Some(runtime);
        self
    }

    /// Creates the client and opens its session.
    ///
    /// # Errors
    ///
    /// Those of [`Config::build`] and [`Client::ready`].
    pub async fn connect(self) -> Result<Client, Error> {
        let client = self.build()?;
        client.ready().await?;
        Ok(client)
    }

    /// Creates a client that connects when it is first used.
    ///
    /// # Errors
    ///
    /// [`Error::Invalid`] for a wrong setting, or a file for TLS or the password that cannot be used.
    pub fn build(mut self) -> Result<Client, Error> {
        if let Some(member) = crate::redirect::target(&self.settings.endpoints)? {
            self.settings.endpoints = vec![member];
            self.connector = None;
        }
        self.settings.grace = self.grace.for_ttl(self.settings.ttl);
        check(&self.settings)?;
        let scheme = if self.requires_tls || self.tls != Tls::default() { "https" } else { "http" };
        let urls = urls(&self.settings.endpoints, scheme)?;
        // The streams of the application's connector may work only on its runtime, as in a simulation.
        let has_worker = self.runtime.is_none() || self.connector.is_none();
        let connector = self.connector.map_or_else(|| self.tls.connector(&urls), Ok)?;
        Client::start(Setup {
            settings: self.settings,
            grace: self.grace,
            has_default_ttl: self.has_default_ttl,
            urls,
            scheme,
            connector,
            login: self.login.transpose()?,
            shared_login: self.shared_login,
            has_listed_order: self.has_listed_order,
            clock: self.clock,
            runtime: self.runtime,
            has_worker,
            hook: self.hook,
        })
    }
}

impl fmt::Debug for Config {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        let endpoints = Vec::from_iter(self.settings.endpoints.iter().map(|it| shown_address(it)));
        let mut fields = formatter.debug_struct("Config");
        fields.field("endpoints", &endpoints).field("ttl", &self.settings.ttl);
        fields
            .field("tls", &self.tls)
            .field("has_login", &self.login.is_some())
            .finish_non_exhaustive()
    }
}

fn invalid(text: impl Into<String>) -> Error {
    Error::Invalid(text.into())
}

fn check(settings: &Settings) -> Result<(), Error> {
    let Settings { ttl, grace, .. } = *settings;
    let times = [
        ("ttl", Some(ttl)),
        ("timeout", Some(settings.timeout)),
        ("watchdog", settings.watchdog),
        ("ping_interval", settings.ping_interval),
        ("waiting_ping_interval", settings.waiting_ping_interval),
        ("answer_timeout", settings.answer_timeout),
    ];
    if let Some((name, _)) = times.iter().find(|(_, time)| *time == Some(Duration::ZERO)) {
        Err(invalid(format!("{name} must not be zero")))
    } else if ttl > MAX_TTL {
        Err(invalid(format!("ttl must be at most {MAX_TTL:?}")))
    } else if grace > ttl / 2 {
        Err(invalid(format!(
            "a grace of {grace:?} needs a ttl of at least twice that, not {ttl:?}"
        )))
    } else if settings.owner.len() > MAX_OWNER_BYTES {
        Err(invalid(format!("owner must have at most {MAX_OWNER_BYTES} bytes")))
    } else {
        Ok(())
    }
}

pub(crate) fn urls(endpoints: &[String], default_scheme: &str) -> Result<Vec<Uri>, Error> {
    if endpoints.is_empty() {
        return Err(invalid("pass at least one endpoint"));
    }
    // A comma in a password splits its URL, so no part is shown before all are checked.
    if endpoints.iter().any(|it| it.contains('@')) {
        return Err(invalid("an endpoint must not contain credentials: set ETCDCTL_USER"));
    }
    if endpoints.iter().any(|it| has_secret(it)) {
        return Err(invalid("an endpoint is a key or a token: write HOST:PORT"));
    }
    let numbered = endpoints.iter().zip(1..);
    numbered.map(|(endpoint, number)| url(endpoint, number, default_scheme)).collect()
}

/// An error names the endpoint's `number` in its list, because it may have to hide the endpoint.
fn url(endpoint: &str, number: usize, default_scheme: &str) -> Result<Uri, Error> {
    let (scheme, address) = endpoint.split_once("://").unwrap_or((default_scheme, endpoint));
    let url = format!("{scheme}://{address}").parse::<Uri>().ok().filter(|url| {
        let is_host_only = url.host() == url.authority().map(|it| it.as_str());
        matches!(scheme, "http" | "https")
            && url.host().is_some_and(|host| !host.is_empty())
            && (url.port().is_some() || is_host_only)
    });
    let url = url.and_then(|url| match url.port() {
        Some(_) => Some(url),
        None => format!("{scheme}://{}:{DEFAULT_PORT}", url.host()?).parse().ok(),
    });
    url.ok_or_else(|| {
        let endpoint = shown_address(endpoint);
        invalid(format!(
            "endpoint {endpoint:?}: write HOST:PORT, perhaps after http:// or https:// (number {number} of the list)"
        ))
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    fn from(variables: &[(&str, &str)]) -> Result<Config, Error> {
        Config::from_variables(|name| {
            let found = variables.iter().find(|(it, _)| name.trim_start_matches("ETCDCTL_") == *it);
            Ok(found.map(|(_, value)| (*value).to_owned()))
        })
    }

    #[test]
    fn variables_mean_what_they_mean_to_etcdctl() {
        let config = from(&[("ENDPOINTS", "a:1, b:2,"), ("USER", "app:se:cret"), ("CACERT", "")]);
        let config = config.unwrap();
        assert_eq!(config.settings.endpoints, ["a:1", "b:2"]);
        assert_eq!(config.login, Some(Ok(("app".into(), "se:cret".to_owned().into()))));
        assert_eq!(config.tls, Tls::default());
        assert!(!format!("{config:?}").contains("cret"));
        let config = from(&[("USER", "a:b"), ("PASSWORD", "c"), ("INSECURE_TRANSPORT", "False")]);
        assert_eq!(config.clone().unwrap().login, Some(Ok(("a:b".into(), "c".to_owned().into()))));
        assert!(config.unwrap().requires_tls);
    }

    #[test]
    fn wrong_settings_are_named() {
        let cases = [
            (from(&[("USER", "app")]), "ETCDCTL_PASSWORD"),
            (from(&[("CERT", "cert")]), "ETCDCTL_KEY"),
            (from(&[("INSECURE_SKIP_TLS_VERIFY", "maybe")]), "true or false"),
            (from(&[("ENDPOINTS", ",")]), "one endpoint"),
            (from(&[("CACERT", "/missing/ca")]), "/missing/ca"),
            (Ok(Config::default().ttl(Duration::ZERO)), "ttl must"),
            (Ok(Config::default().ttl(Duration::MAX)), "ttl must"),
            (Ok(Config::default().grace(Duration::from_secs(6))), "twice"),
        ];
        for (config, expected) in cases {
            let error = config.and_then(Config::build).unwrap_err();
            assert!(matches!(&error, Error::Invalid(text) if text.contains(expected)), "{error}");
        }
    }

    #[test]
    fn an_endpoint_is_a_host_and_a_port() {
        assert_eq!(url("[::1]:2379", 1, "https").unwrap(), "https://[::1]:2379/");
        assert_eq!(url("http://a:1", 1, "https").unwrap(), "http://a:1/");
        assert_eq!(url("https://a", 1, "http").unwrap(), "https://a:2379/");
        assert_eq!(url("[::1]", 1, "http").unwrap(), "http://[::1]:2379/");
        for wrong in ["", "unix://a:1", "a:port", "a:65536", ":1", "a b:1", "user:secret@a:1"] {
            let error = urls(&[wrong.to_owned()], "http").expect_err(wrong);
            assert!(!error.to_string().contains("secret"));
        }
    }

    #[test]
    fn a_secret_in_the_wrong_variable_is_not_shown() {
        let pem = "-----BEGIN PRIVATE KEY-----\nsecret\n-----END PRIVATE KEY-----";
        let encoded = format!("LS0t{}", "secret".repeat(12));
        let file = concat!(env!("CARGO_MANIFEST_DIR"), "/Cargo.toml");
        for secret in [pem, &encoded, "eyJsecret.secret.secret", "a secret", "http://a:secret,1@b"]
        {
            for variables in [
                &[("ENDPOINTS", secret)][..],
                &[("CACERT", secret)],
                &[("CERT", secret), ("KEY", secret), ("INSECURE_SKIP_TLS_VERIFY", "1")],
                &[("CERT", file), ("KEY", secret), ("INSECURE_SKIP_TLS_VERIFY", "1")],
                &[("USER", "app"), ("HOLDFAST_PASSWORD_FILE", secret)],
                &[("USER", &secret.replace(':', ""))],
                &[("INSECURE_TRANSPORT", secret)],
                &[("HOLDFAST_ENDPOINT_ORDER", secret)],
            ] {
                let config = from(variables);
                let error = config.clone().and_then(Config::build).unwrap_err();
                let text = format!("{config:?} {error}");
                assert!(!text.contains("secret"), "{text}");
            }
        }
    }
}
