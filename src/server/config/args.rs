//! The server's flags before any checks, and the corresponding environment variables.

use std::collections::BTreeMap;
use std::ffi::OsString;

use clap::{ArgMatches, Command, FromArgMatches};
use holdfast_common::secrets::hide;

use super::flag::{Flag, Spec};
use super::{ConfigError, etcd_flags, flags};

/// The section of the help text about environment variables.
pub const ENVIRONMENT_HELP: &str = "\
Every flag can also be set in the environment: --initial-cluster as ETCD_INITIAL_CLUSTER,
--holdfast-worker-threads as HOLDFAST_WORKER_THREADS. Flags take precedence.";

/// All flags of a member, with those of etcd that have no effect.
pub(super) fn all() -> impl Iterator<Item = &'static Spec> {
    [flags::GENERAL, flags::DISCOVERY, flags::LOG, flags::TLS]
        .into_iter()
        .flatten()
        .chain(etcd_flags::all())
}

/// The unchecked flags of the server, for use in a command that also has subcommands. As in etcd, the last value of a
/// repeated flag is used.
#[derive(Debug, Clone, Default)]
pub struct ServerArgs {
    /// The text of each flag that was given, by its name.
    pub(super) given: BTreeMap<&'static str, String>,
    /// The folder of a portable `--config-file`, once that is read.
    pub(super) folder: Option<std::path::PathBuf>,
}

impl clap::Args for ServerArgs {
    fn augment_args(command: Command) -> Command {
        command.args_override_self(true).args(all().map(Spec::arg))
    }

    fn augment_args_for_update(command: Command) -> Command {
        ServerArgs::augment_args(command)
    }
}

impl FromArgMatches for ServerArgs {
    fn from_arg_matches(matches: &ArgMatches) -> Result<ServerArgs, clap::Error> {
        let given = all()
            .filter_map(|flag| Some((flag.name, matches.get_one::<String>(flag.name)?.clone())));
        Ok(ServerArgs { given: given.collect(), folder: None })
    }

    fn update_from_arg_matches(&mut self, matches: &ArgMatches) -> Result<(), clap::Error> {
        self.given.append(&mut ServerArgs::from_arg_matches(matches)?.given);
        Ok(())
    }
}

/// All flags of a member, for commands that create its data directory. The help shows those that affect it.
#[derive(Debug, Clone, Default, clap::Args)]
#[command(mut_args = describe_for_new_data_dir)]
pub struct MemberArgs {
    #[command(flatten)]
    server: ServerArgs,
}

/// What a tool has left in the path of a data directory, which would begin an empty one. Other values fail by themselves.
fn remains_of_env_file(flag: &str, value: &str) -> Option<&'static str> {
    // A member may have run with a path that exists all along.
    if ![flags::DATA_DIR.name(), flags::WAL_DIR.name()].contains(&flag)
        || std::path::Path::new(value).exists()
    {
        return None;
    }
    let found = [
        (value.contains('\r'), "a carriage return"),
        (value.starts_with(['"', '\'']), "quotes"),
        (value.trim() != value, "spaces at an end"),
        (value.contains(" #"), "a comment"),
    ];
    found.into_iter().find_map(|(is_there, problem)| is_there.then_some(problem))
}

fn describe_for_new_data_dir(arg: clap::Arg) -> clap::Arg {
    let shown = [
        flags::CONFIG_FILE.name(),
        flags::NAME.name(),
        flags::INITIAL_ADVERTISE_PEER_URLS.name(),
        flags::INITIAL_CLUSTER.name(),
        flags::INITIAL_CLUSTER_TOKEN.name(),
        flags::RESTORE_PAUSE.name(),
    ];
    match arg.get_long() {
        Some(name) if name == flags::DATA_DIR.name() => {
            arg.help("Its data directory [default: NAME.holdfast]")
        }
        Some(name) if !shown.contains(&name) => arg.hide(true),
        _ => arg,
    }
}

impl From<MemberArgs> for ServerArgs {
    fn from(member: MemberArgs) -> ServerArgs {
        member.server
    }
}

impl ServerArgs {
    /// The value of `flag`, or its default.
    pub(super) fn get<T>(&self, flag: Flag<T>) -> Result<T, ConfigError> {
        (flag.parse)(&flag.spec, self.text(&flag).unwrap_or(flag.spec.default))
    }

    /// The value of a flag that has no fixed default, if it was given.
    pub(super) fn if_given<T>(&self, flag: Flag<T>) -> Result<Option<T>, ConfigError> {
        self.text(&flag).map(|text| (flag.parse)(&flag.spec, text)).transpose()
    }

    pub(super) fn text<T>(&self, flag: &Flag<T>) -> Option<&str> {
        self.given.get(flag.name()).map(String::as_str)
    }

    /// Fills flags that were not given from their variables in `environment`. As in etcd, an empty variable
    /// counts as not set.
    ///
    /// # Errors
    ///
    /// A variable of etcd or Holdfast that is not valid UTF-8.
    pub(super) fn fill_from(
        &mut self,
        environment: impl IntoIterator<Item = (OsString, OsString)>,
    ) -> Result<(), ConfigError> {
        let mut variables = BTreeMap::new();
        for (variable, value) in environment {
            // A name that is not valid UTF-8 belongs to no flag.
            let Ok(variable) = variable.into_string() else { continue };
            if let Some(name) =
                variable.strip_prefix('\u{feff}').filter(|it| it.starts_with("ETCD_"))
            {
                return Err(ConfigError::Garbled {
                    variable: name.to_owned(),
                    problem: "a byte order mark before its name",
                });
            }
            let ours = variable.starts_with("ETCD_") || variable.starts_with("HOLDFAST_");
            if !ours || value.is_empty() {
                continue;
            }
            match value.into_string() {
                Ok(value) => variables.insert(variable, value),
                Err(_) => return Err(ConfigError::NotUnicode(variable)),
            };
        }
        for flag in all() {
            let found = flag.names().find_map(|name| variables.remove(&variable(name)));
            let Some(value) = found.filter(|_| !self.given.contains_key(flag.name)) else {
                continue;
            };
            if let Some(problem) = remains_of_env_file(flag.name, &value) {
                return Err(ConfigError::Garbled { variable: variable(flag.name), problem });
            }
            self.given.insert(flag.name, value);
        }
        Ok(())
    }
}

/// The flag with this name, or old name.
pub(super) fn named(name: &str) -> Option<&'static Spec> {
    all().find(|flag| flag.names().any(|known| known == name))
}

/// The flag of each variable, including those with old names.
pub(super) fn flags_by_variable() -> BTreeMap<String, &'static str> {
    all().flat_map(|flag| flag.names().map(|name| (variable(name), flag.name))).collect()
}

/// The environment variable that corresponds to `flag`.
pub(super) fn variable(flag: &str) -> String {
    let upper = flag.to_ascii_uppercase().replace('-', "_");
    if flag.starts_with("holdfast-") { upper } else { format!("ETCD_{upper}") }
}

/// Formats an error of the command-line parser as one line. Not for help and version texts.
pub fn one_line(error: &clap::Error) -> String {
    // Before lines are dropped, because only its first line marks a key as one.
    let text = hide(&error.render().to_string()).into_owned();
    let message: Vec<&str> = text
        .lines()
        .map(str::trim)
        .take_while(|line| !line.starts_with("Usage:") && !line.starts_with("For more"))
        // Drop clap's tips on how to pass the unknown flag as a value.
        .filter(|line| !line.is_empty() && !line.starts_with("tip: to pass"))
        .collect();
    let message = message.join(" ");
    let message = message.strip_prefix("error: ").unwrap_or(&message);
    format!("{message}; see --help for what is accepted")
}
