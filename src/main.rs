//! The `holdfast` program: a member of a cluster, or one of the client commands.

use std::ffi::OsString;
use std::io::{self, IsTerminal, Write};
use std::os::unix::process::CommandExt;
use std::process::{self, ExitCode};
use std::sync::Arc;

use clap::{CommandFactory, FromArgMatches, Parser, Subcommand};
use clap_complete::Shell;
use holdfast::{allocator, cli};
use holdfast_base::clock::SystemClock;
use holdfast_base::metrics::use_huge_pages;
use holdfast_common::secrets::hide;
use holdfast_server::config::{
    self, CommandLine, Config, ENVIRONMENT_HELP, InvokedAs, ServerArgs, one_line,
};
use holdfast_server::process::{self as server, ServerError};
use holdfast_server::telemetry;
use rustix::fs::Mode;
use rustix::process::umask;

#[global_allocator]
static ALLOCATOR: mimalloc::MiMalloc = mimalloc::MiMalloc;

/// Locks, leader election and replicated configuration for etcd clients.
#[derive(Parser)]
#[command(
    name = "holdfast",
    version,
    args_conflicts_with_subcommands = true,
    override_usage = "holdfast COMMAND [OPTIONS]\n       holdfast [SERVER FLAGS]",
    after_help = HELP
)]
struct Arguments {
    #[command(flatten)]
    server: ServerArgs,
    #[command(subcommand)]
    command: Option<Command>,
}

const GROUPS: [(&str, &[&str]); 6] = [
    ("Locks and elections", &["lock", "elect", "reap", "locks", "elections", "runs"]),
    ("Keys", &["put", "get", "del", "watch", "lease", "compact"]),
    ("Users", &["user", "role", "auth", "usage"]),
    (
        "Cluster",
        &[
            "init",
            "check",
            "server",
            "status",
            "health",
            "verify",
            "version",
            "member",
            "move-leader",
            "alarm",
        ],
    ),
    ("Backups", &["snapshot", "restore", "compare"]),
    ("Tools", &["demo", "bench", "completion"]),
];

const HELP: &str = "\
Without a command it runs a server, by default a cluster of one on 127.0.0.1:2379 in default.holdfast/.
Commands find the cluster by --endpoints or ETCDCTL_ENDPOINTS, and read etcdctl's other variables too.

Examples:
  holdfast demo                          a temporary cluster to watch in a browser
  holdfast lock deploy -- ./deploy.sh    run a command while holding a lock
  holdfast COMMAND --help                flags, variables and more examples";

#[derive(Subcommand)]
#[allow(clippy::large_enum_variant, reason = "only one value exists")]
enum Command {
    /// Run a member of a cluster, with etcd's flags
    #[command(after_help = ENVIRONMENT_HELP)]
    Server(Box<ServerArgs>),
    #[command(flatten)]
    Client(cli::Command),
    /// Run a member without files until standard input ends; the libraries start it for your tests
    #[command(
        hide = true,
        after_help = "It prints its endpoint, and reads the lines `take NAME_IN_HEX`, `interrupt` and `resume`.\n\n\
        Example:\n  holdfast test-member"
    )]
    TestMember,
    /// Print a shell completion script
    #[command(
        after_help = "Example:\n  holdfast completion bash > /etc/bash_completion.d/holdfast"
    )]
    Completion {
        /// The shell
        shell: Shell,
    },
}

/// The command line. The server's flags are accepted without `server`, and shown in its help only.
fn command_line() -> clap::Command {
    let line = without_values_of_variables(Arguments::command().mut_args(|flag| flag.hide(true)));
    let commands = grouped_commands(&line);
    let title = line.get_styles().get_header();
    let template = format!(
        "{{about}}\n\n{{usage-heading}} {{usage}}\n\n{commands}{title}Options:{title:#}\n{{options}}{{after-help}}"
    );
    line.help_template(template)
}

/// Any variable may hold a secret by mistake, and people paste `--help` into reports.
fn without_values_of_variables(line: clap::Command) -> clap::Command {
    line.mut_args(|flag| flag.hide_env_values(true)).mut_subcommands(without_values_of_variables)
}

/// The commands as `--help` lists them. clap has headings only for flags.
fn grouped_commands(line: &clap::Command) -> String {
    let (title, literal) = (line.get_styles().get_header(), line.get_styles().get_literal());
    let mut text = String::new();
    for (heading, names) in GROUPS {
        text += &format!("{title}{heading}:{title:#}\n");
        for name in names {
            let about = line.find_subcommand(name).and_then(clap::Command::get_about);
            let about = about.expect("each listed command exists and has a description");
            text += &format!("  {literal}{name:11}{literal:#}  {about}\n");
        }
        text.push('\n');
    }
    text
}

fn parse(words: &[OsString]) -> Result<Arguments, clap::Error> {
    let mut matches = match_words(command_line(), words);
    let with_files = match &matches {
        Ok(matches) => matches,
        // An env file may have the variable that is missing, or replace the one that is wrong.
        Err(_) => &match_words(command_line().ignore_errors(true), words)?,
    };
    // SAFETY: no other threads exist yet.
    let loaded = unsafe { cli::load_env_files(with_files) };
    if loaded.map_err(|reason| clap::Error::raw(clap::error::ErrorKind::Io, reason))? {
        matches = match_words(command_line(), words);
    }
    Arguments::from_arg_matches(&matches?).map_err(|error| error.format(&mut command_line()))
}

fn match_words(
    mut line: clap::Command,
    words: &[OsString],
) -> Result<clap::ArgMatches, clap::Error> {
    if is_offline_init(words) {
        // All its variables are for connecting, so a malformed one must not stop it.
        line = line.mut_subcommand("init", |init| init.mut_args(|flag| flag.env(None)));
    }
    line.try_get_matches_from(words)
}

/// Whether `words` run `init` without a connection. Its help does not count, because that lists the variables.
fn is_offline_init(words: &[OsString]) -> bool {
    let needs_variables = |word: &OsString| {
        let word = word.to_string_lossy();
        matches!(word.split('=').next(), Some("--update" | "--recover" | "--help" | "-h"))
    };
    words.get(1).is_some_and(|command| command == "init") && !words.iter().any(needs_variables)
}

fn complete(shell: Shell) -> ExitCode {
    let mut script = Vec::new();
    clap_complete::generate(shell, &mut command_line(), "holdfast", &mut script);
    print(&script)
}

fn print(text: &[u8]) -> ExitCode {
    io::stdout().write_all(text).map_or_else(exit_with_error, |()| ExitCode::SUCCESS)
}

/// Prints the version in the format that scripts expect from `etcd --version`.
fn print_etcd_version() -> ExitCode {
    let (etcd, own) = (holdfast_etcd_api::version::ETCD_VERSION, env!("CARGO_PKG_VERSION"));
    print(format!("etcd Version: {etcd}\nHoldfast Version: {own}\n").as_bytes())
}

/// Keeps sled from running the program `sync`. It writes out all file systems of the machine, and hangs if one
/// of them hangs. The state's own files are synced when it is opened (`sled_store/sled.rs`). Neither a member nor
/// a command that opens a state runs other programs.
fn hide_sync_program() {
    // SAFETY: no other threads exist yet. `/dev/null` is a file, so it cannot contain programs.
    unsafe { std::env::set_var("PATH", "/dev/null") }
}

/// Makes a static program look up host names only in `/etc/hosts` and DNS, which are built into its C library.
///
/// It would otherwise load the plug-ins that `/etc/nsswitch.conf` names, and with them the host's C library. If that is
/// another version than ours, the process crashes.
fn avoid_name_service_plugins() {
    #[cfg(all(target_os = "linux", target_env = "gnu", target_feature = "crt-static"))]
    {
        use std::ffi::{c_char, c_int};
        unsafe extern "C" {
            fn __nss_configure_lookup(database: *const c_char, sources: *const c_char) -> c_int;
        }
        // SAFETY: both strings end with a zero, and no other thread exists that could look up a name.
        let result = unsafe { __nss_configure_lookup(c"hosts".as_ptr(), c"files dns".as_ptr()) };
        assert_eq!(result, 0, "the C library has this database and these sources");
    }
}

fn main() -> ExitCode {
    avoid_name_service_plugins();
    allocator::delay_memory_purge();
    // A member enables huge pages later, once its data would fill several of them: `node/memory/huge_pages.rs`.
    use_huge_pages(false);
    // SAFETY: no other threads exist yet.
    unsafe { cli::remove_empty_env_vars() }
    let CommandLine { words, invoked_as } =
        config::command_line(cli::move_flags_behind_command(std::env::args_os().collect()));
    if invoked_as == InvokedAs::OtherEtcdctl {
        return exit_with_error(
            "when called as etcdctl, this binary supports only `endpoint health`; run etcd's own etcdctl \
             for others",
        );
    }
    if invoked_as == InvokedAs::Etcd && words.get(2).is_some_and(|word| word == "--version") {
        return print_etcd_version();
    }
    let arguments = match parse(&words) {
        Ok(arguments) => arguments,
        Err(error) if !error.use_stderr() => error.exit(),
        Err(error) => {
            let first = words.get(1).map(|first| first.as_encoded_bytes()).unwrap_or_default();
            let is_server = first.starts_with(b"-");
            let help = if is_server { "see holdfast server --help" } else { "see --help" };
            if let Some(hint) = hint(first, words.get(2), &error) {
                return exit_with_error(
                    one_line(&error).replace("see --help for what is accepted", hint),
                );
            }
            return exit_with_error(one_line(&error).replace("see --help", help));
        }
    };
    let server = match arguments.command {
        Some(Command::Client(cli::Command::Lock(_) | cli::Command::Elect(_)))
            if words.iter().position(|word| word == "--") == Some(words.len() - 1) =>
        {
            return exit_with_error(
                "no command follows `--`; to hold the lock without one, leave `--` out",
            );
        }
        Some(Command::Client(command)) => {
            use cli::Command::{Import, Restore, Snapshot};
            if matches!(command, Restore(_) | Import(_) | Snapshot(_)) {
                hide_sync_program();
            }
            use_huge_pages(true);
            return cli::run(command);
        }
        Some(Command::Completion { shell }) => return complete(shell),
        Some(Command::TestMember) => return test_member(),
        Some(Command::Server(server)) => *server,
        None => {
            if words.len() == 1 && io::stderr().is_terminal() {
                eprintln!(
                    "holdfast: starting a server; run `holdfast --help` to list the other commands"
                );
            }
            arguments.server
        }
    };
    match server.check() {
        Ok(config) => serve(config),
        Err(error) => exit_with_error(error),
    }
}

/// What a user of etcdctl probably wants.
fn hint(command: &[u8], next: Option<&OsString>, error: &clap::Error) -> Option<&'static str> {
    let is_word = error
        .get(clap::error::ContextKind::InvalidArg)
        .is_some_and(|it| !it.to_string().starts_with('-'));
    Some(match command {
        b"lock" | b"elect"
            if is_word && error.kind() == clap::error::ErrorKind::UnknownArgument =>
        {
            "put `--` before the command to run"
        }
        b"snapshot" if next.is_some_and(|it| it == "restore") => "use `holdfast restore`",
        b"endpoint" => "use `holdfast status` or `holdfast health`",
        b"txn" | b"defrag" | b"make-mirror" => {
            "only etcdctl has this command, and it works with Holdfast"
        }
        _ => return None,
    })
}

fn test_member() -> ExitCode {
    let ended = cli::runtime(1).map_err(Into::into).and_then(|runtime| {
        let ended = runtime.block_on(server::run_test_member());
        // Dropping it would wait for the next line of input.
        std::mem::forget(runtime);
        ended
    });
    ended.map_or_else(exit_with_error, |()| ExitCode::SUCCESS)
}

fn exit_with_error(reason: impl std::fmt::Display) -> ExitCode {
    eprintln!("holdfast: {}", hide(&reason.to_string()));
    ExitCode::from(2)
}

fn serve(config: Config) -> ExitCode {
    hide_sync_program();
    // The server restricts the umask, and a restart must begin with the operator's again. Only setting it reveals it.
    let inherited_umask = umask(Mode::RWXG | Mode::RWXO);
    umask(inherited_umask);
    if let Err(error) = telemetry::init(&config.log, Arc::new(SystemClock::new())) {
        return exit_with_error(error);
    }
    tracing::info!(
        data_dir = %config.data_dir.display(),
        name = %config.name,
        version = env!("CARGO_PKG_VERSION"),
        "starting with this data directory"
    );
    if cfg!(debug_assertions) {
        tracing::warn!(
            "this is a debug build, which is many times slower than it could be: for real use, build with \
             `cargo build --release`"
        );
    }
    for warning in &config.warnings {
        tracing::warn!("{warning}");
    }
    allocator::spawn_memory_thread();
    let runtime = match cli::runtime(config.worker_threads) {
        Ok(runtime) => runtime,
        Err(error) => return exit_after_log(error),
    };
    let code = match runtime.block_on(server::run(config)) {
        Ok(()) => {
            telemetry::drain();
            ExitCode::SUCCESS
        }
        Err(ServerError::Restart) => {
            telemetry::drain();
            umask(inherited_umask);
            let error = re_exec();
            tracing::error!(%error, "automatic restart failed; start this member again");
            exit_after_log(ServerError::Restart)
        }
        Err(error) => {
            // The reason is the last line.
            telemetry::flush_repeats();
            tracing::error!("{error}");
            exit_after_log(error)
        }
    };
    // Dropping it would wait for name look-ups, which can hang.
    runtime.shutdown_background();
    code
}

/// Like [`exit_with_error`]. Prints nothing if the log is blocked, because that could keep the process from ending.
fn exit_after_log(reason: impl std::fmt::Display) -> ExitCode {
    if telemetry::drain() { exit_with_error(reason) } else { ExitCode::from(2) }
}

/// Replaces this process by a new one of the same program, with the same PID, arguments and environment. Returns
/// only if that fails.
fn re_exec() -> io::Error {
    let mut words = std::env::args_os();
    // Linux's link leads to this program even if its file was replaced.
    let path = if cfg!(target_os = "linux") {
        Ok("/proc/self/exe".into())
    } else {
        std::env::current_exe()
    };
    let mut program = match path {
        Ok(path) => process::Command::new(path),
        Err(error) => return error,
    };
    if let Some(name) = words.next() {
        program.arg0(name);
    }
    program.args(words).exec()
}
