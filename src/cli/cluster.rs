//! Options for the connection to a cluster. The environment variables are those of etcdctl, so its settings
//! work here, too.

use std::path::PathBuf;
use std::time::Duration;

use clap::{Arg, Args, ValueEnum};

use crate::cli::client::ClientError;
use crate::cli::client::endpoints::Endpoints;
use crate::cli::duration;
use crate::cli::login::LoginOptions;

const DEFAULT_ENDPOINT: &str = "127.0.0.1:2379";
/// The default of etcdctl.
const DEFAULT_COMMAND_TIMEOUT: Duration = Duration::from_secs(5);

#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum)]
enum EndpointOrder {
    // An empty variable counts as not set.
    #[value(alias = "")]
    Random,
    Listed,
}

/// The options of all commands that connect to members.
#[derive(Debug, Clone, Args)]
#[command(mut_args = under_own_heading)]
pub struct ClusterOptions {
    /// File with lines NAME=VALUE, such as ETCDCTL_ENDPOINTS. They replace the variables of this command and its job,
    /// and flags override them. Repeatable
    #[arg(long, value_name = "PATH")]
    env_file: Vec<PathBuf>,

    /// Client URLs of the members, comma-separated [default: 127.0.0.1:2379]
    #[arg(long, env = "ETCDCTL_ENDPOINTS", value_delimiter = ',')]
    endpoints: Vec<String>,

    /// Order in which lock and elect try the endpoints. Other commands always keep the listed order
    #[arg(long, env = "HOLDFAST_ENDPOINT_ORDER", value_name = "ORDER", default_value = "random")]
    endpoint_order: EndpointOrder,

    /// Timeout for connecting to a member, as in 500ms, 2s
    #[arg(long, env = "ETCDCTL_DIAL_TIMEOUT", default_value = "2s", value_parser = duration::parse)]
    dial_timeout: Duration,

    /// Time without any reachable member after which the command gives up, as in 500ms, 5s [default: 5s; none for
    /// lock and elect once they wait]
    #[arg(long, env = "ETCDCTL_COMMAND_TIMEOUT", value_parser = duration::parse)]
    pub command_timeout: Option<Duration>,

    #[command(flatten)]
    pub login: LoginOptions,
}

/// Lists the flags of [`ClusterOptions`] apart from a command's own, unless the command has chosen their heading.
///
/// clap passes all flags that the command has so far, and its `next_help_heading` would also apply to the later ones.
fn under_own_heading(flag: Arg) -> Arg {
    const FLAGS: [&str; 13] = [
        "env_file",
        "endpoints",
        "endpoint_order",
        "dial_timeout",
        "command_timeout",
        "user",
        "password",
        "password_file",
        "cacert",
        "cert",
        "key",
        "insecure_skip_tls_verify",
        "insecure_transport",
    ];
    if flag.get_help_heading().is_none() && FLAGS.contains(&flag.get_id().as_str()) {
        flag.help_heading("Connection")
    } else {
        flag
    }
}

impl ClusterOptions {
    /// The endpoints that the user has set. May be empty.
    pub fn given(&self) -> Vec<String> {
        let given = self.endpoints.iter().map(|endpoint| endpoint.trim());
        given.filter(|endpoint| !endpoint.is_empty()).map(str::to_owned).collect()
    }

    /// As [`ClusterOptions::given`], or the default.
    pub fn endpoints(&self) -> Vec<String> {
        let given = self.given();
        if given.is_empty() { vec![DEFAULT_ENDPOINT.to_owned()] } else { given }
    }

    /// Opens all endpoints, to be used in turn as one cluster.
    ///
    /// # Errors
    ///
    /// As [`Endpoints::new`] and [`LoginOptions::login`].
    pub fn open(&self) -> Result<Endpoints, ClientError> {
        self.open_only(&self.endpoints())
    }

    /// As [`ClusterOptions::open`], for some of the endpoints.
    pub fn open_only(&self, endpoints: &[String]) -> Result<Endpoints, ClientError> {
        let mut opened = self.open_without_login(endpoints)?;
        opened.is_one_cluster = true;
        Ok(opened.with_login(self.login.login()?))
    }

    /// As [`ClusterOptions::open_only`], without a login or a census.
    pub fn open_without_login(&self, endpoints: &[String]) -> Result<Endpoints, ClientError> {
        let mut opened = Endpoints::new(endpoints, &self.login.tls, self.dial_timeout)?;
        opened.has_listed_order = self.endpoint_order == EndpointOrder::Listed;
        Ok(opened.with_timeout(self.time_limit()))
    }

    pub fn time_limit(&self) -> Duration {
        self.command_timeout.unwrap_or(DEFAULT_COMMAND_TIMEOUT)
    }
}

#[cfg(test)]
mod tests {
    use clap::{CommandFactory, Parser};

    use super::*;
    use crate::cli::tests::parse_without_variables;

    #[derive(Parser)]
    struct Line {
        #[command(flatten)]
        options: ClusterOptions,
        #[arg(long)]
        own: bool,
    }

    #[test]
    fn the_help_lists_all_flags_of_the_connection_apart() {
        for flag in Line::command().get_arguments() {
            let expected = (flag.get_id() != "own").then_some("Connection");
            assert_eq!(flag.get_help_heading(), expected, "{}", flag.get_id());
        }
    }

    #[test]
    fn without_an_endpoint_the_local_member_is_asked() {
        for (arguments, expected) in [
            (&["x"][..], &[DEFAULT_ENDPOINT][..]),
            (&["x", "--endpoints", ""], &[DEFAULT_ENDPOINT]),
            (&["x", "--endpoints", "a:1, b:2,"], &["a:1", "b:2"]),
        ] {
            let line = parse_without_variables::<Line>(arguments).expect("valid");
            assert_eq!(line.options.endpoints(), expected, "{arguments:?}");
        }
    }
}
