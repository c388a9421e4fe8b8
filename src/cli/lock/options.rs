//! The command lines of `lock` and `elect`.

use std::ffi::OsString;
use std::time::Duration;

use clap::{Args, value_parser};
use holdfast_common::once::Plan;

use super::label::LabelOption;
use super::once::{self, OnceOptions};
use super::template;
use crate::cli::cluster::ClusterOptions;
use crate::cli::duration;
use crate::cli::job::{OnLost, StopPolicy};
use crate::cli::locks::SHARED_LIMIT;
use crate::cli::output::OutputOptions;
use holdfast_base::types::text::escaped;

/// The cluster's limit for the names of one request.
pub const MAX_NAMES: usize = 16;
const MAX_TTL_SECONDS: u64 = 9_000_000_000;

/// The command line of `lock`.
#[derive(Debug, Clone, Args)]
#[command(after_help = HELP)]
pub struct LockOptions {
    /// Name of the lock
    name: String,

    /// Hold this lock too, in the same mode. All are granted together. Such requests cannot deadlock each other, but can
    /// deadlock with commands that nest the same locks. Repeatable
    #[arg(long, value_name = "NAME")]
    and: Vec<String>,

    #[command(flatten)]
    share: ShareOptions,

    /// After SIGTERM, let a running command finish for this long before it is stopped. A wait still ends at once
    /// [default: stop it at once]
    #[arg(long, value_name = "DURATION", value_parser = duration::parse, requires = "command")]
    pub(super) drain: Option<Duration>,

    #[command(flatten)]
    once: OnceOptions,

    #[command(flatten)]
    pub(super) hold_options: HoldOptions,
}

/// The options that let a lock have several holders.
#[derive(Debug, Clone, Args)]
pub struct ShareOptions {
    /// Share the lock with others that pass this flag, as readers do
    #[arg(long, conflicts_with_all = ["limit", "weight"])]
    shared: bool,

    /// Share the lock with others while the weights of all holders add up to at most N
    #[arg(long, value_name = "N", value_parser = value_parser!(u32).range(1..))]
    limit: Option<u32>,

    /// How much of --limit this command takes [default: 1]
    #[arg(long, value_name = "N", requires = "limit", value_parser = value_parser!(u32).range(1..))]
    weight: Option<u32>,
}

impl ShareOptions {
    /// # Errors
    ///
    /// If the request can never be granted.
    pub fn mode(&self) -> Result<Mode, String> {
        match (self.limit, self.weight.unwrap_or(1)) {
            (Some(limit), weight) if weight > limit => Err(format!(
                "--weight {weight} is above --limit {limit}, so it can never be granted"
            )),
            (Some(limit), weight) => Ok(Mode::Semaphore { weight, limit }),
            (None, _) if self.shared => Ok(Mode::Shared),
            (None, _) => Ok(Mode::Exclusive),
        }
    }
}

/// The command line of `elect`.
#[derive(Debug, Clone, Args)]
#[command(after_help = HELP)]
pub struct ElectOptions {
    /// Name of the election
    name: String,
    /// Value that the leader proclaims
    value: String,
    #[command(flatten)]
    pub(super) hold_options: HoldOptions,
}

/// What a command asks the cluster for.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Wanted {
    /// NAME, and then those of `--and`.
    pub names: Vec<String>,
    pub mode: Mode,
    /// With `--once`: how often the job must succeed.
    pub max_age: Option<Duration>,
    /// Empty if there is none.
    pub label: String,
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Mode {
    Exclusive,
    Shared,
    Semaphore { weight: u32, limit: u32 },
    Leader { value: String },
    Once(Plan),
}

impl Wanted {
    /// The names, for people.
    pub fn text(&self) -> String {
        self.names.join(" and ")
    }
}

impl Mode {
    /// The weight and the limit of each place.
    pub fn share(&self) -> (u32, u32) {
        match *self {
            Mode::Exclusive | Mode::Leader { .. } | Mode::Once(_) => (1, 1),
            Mode::Shared => (1, SHARED_LIMIT),
            Mode::Semaphore { weight, limit } => (weight, limit),
        }
    }
}

impl LockOptions {
    /// # Errors
    ///
    /// What is wrong with a combination of flags that can never be granted.
    pub fn wanted(&self) -> Result<Wanted, String> {
        let names: Vec<String> = std::iter::once(&self.name).chain(&self.and).cloned().collect();
        let label = self.hold_options.label.text();
        if let Some(plan) = self.once.plan(&self.name) {
            self.check_flags_for_once()?;
            plan.check().map_err(|error| format!("--once: {error}"))?;
            template::check_expanded(&plan.id)?;
            let max_age = self.once.max_age(&plan)?;
            return Ok(Wanted { names, mode: Mode::Once(plan), max_age, label });
        }
        if names.len() > MAX_NAMES {
            return Err(format!(
                "--and is given {} times, {} is the limit",
                self.and.len(),
                MAX_NAMES - 1
            ));
        }
        if let Some((_, name)) = names.iter().enumerate().find(|(at, it)| names[..*at].contains(it))
        {
            return Err(format!("the name {} is given twice", escaped(name.as_bytes())));
        }
        Ok(Wanted { names, mode: self.share.mode()?, max_age: None, label })
    }

    fn check_flags_for_once(&self) -> Result<(), String> {
        let hold = &self.hold_options;
        let exclusive = "attempts must not overlap, so the lock is exclusive";
        let loud = "a run that is done is skipped silently with 0, and a wait that runs out must be noticed";
        let conflicts = [
            ("--shared", self.share.shared, exclusive),
            ("--limit", self.share.limit.is_some(), exclusive),
            ("--and", !self.and.is_empty(), "a run has one name; let the command take other locks"),
            ("--try", hold.only_try, "each machine waits as a standby; --wait limits that"),
            (
                "--hold-at-least",
                hold.hold_at_least.is_some(),
                "the record already prevents a second run",
            ),
            ("--quiet", hold.quiet, loud),
            ("--busy-exit-code 0", hold.busy_exit_code == 0, loud),
        ];
        match conflicts.iter().find(|(_, is_given, _)| *is_given) {
            Some((flag, _, reason)) => Err(format!("--once cannot be used with {flag}: {reason}")),
            None => Ok(()),
        }
    }
}

impl ElectOptions {
    pub fn wanted(&self) -> Wanted {
        Wanted {
            names: vec![self.name.clone()],
            mode: Mode::Leader { value: self.value.clone() },
            max_age: None,
            label: self.hold_options.label.text(),
        }
    }
}

const HELP: &str = "\
Examples:
  holdfast lock deploy -- ./deploy.sh              wait for the lock, then run
  holdfast lock deploy --try -- ./deploy.sh        fail at once if the lock is held
  holdfast lock daily --once $(date -I) --max-time 1h --retry-pause 1m -- ./report
                                                   run once today, on any machine with this line
  holdfast lock db --shared -- ./dump              run along with other readers, but no writer
  holdfast lock gpu --limit 4 -- ./train           run at most 4 at a time
  holdfast lock db --and cache -- ./migrate        hold both locks
  holdfast elect primary 10.0.0.7:5432 -- ./serve  run while leading

The command receives these variables:
  ETCD_LOCK_KEY, ETCD_LOCK_REV  the key, and the revision of the grant
  HOLDFAST_TOKEN                the fencing token
  HOLDFAST_FENCE                NAME=TOKEN
  HOLDFAST_FLOOR                the oldest token that may still hold the lock
  HOLDFAST_SLOT                 with --limit: a number from 0 that no other holder has
  HOLDFAST_FENCE_HEADER         fences a write by all names: curl -H \"$HOLDFAST_FENCE_HEADER\" ...
  HOLDFAST_ONCE_ID              with --once: the id
  HOLDFAST_ONCE_ATTEMPT         with --once: the number of this attempt, from 1
The names of --and have HOLDFAST_FENCE_2, HOLDFAST_FLOOR_2, HOLDFAST_SLOT_2, and so on.
ETCDCTL_USER, ETCDCTL_PASSWORD and HOLDFAST_PASSWORD_FILE are removed, unless you pass --keep-login.

Signals are passed on to the command. Stopping a process means SIGTERM, then SIGKILL after --grace.
  The command succeeds         The lock is released, and processes that it has left continue.
  The command fails            Its other processes get --grace to finish, and are then stopped.
                               A daemon that has left by setsid continues, unless --once allows another attempt.
  A signal ends the command    All other processes are stopped.
  SIGTERM, --max-time, yield   The command gets SIGTERM, and may stop its own workers. They get SIGTERM
                               when it ends, or shortly before --grace is over. lock --drain delays that.
  The lock is lost             All processes are stopped at once, as when holdfast is killed or paused.
Start a server with exec in a script, and set KillMode=mixed in a systemd unit. Work on another server,
as by docker, ssh or psql, gets no signal.

The command has the terminal, and Ctrl-Z does not suspend it. If its input or output is redirected, it
gets the terminal only when it uses it. Ansible then skips its questions, so put a pipe inside the job:
-- bash -o pipefail -c 'ansible-playbook site.yml | tee log'

Exit codes: the command's own (128 + N if signal N killed it), 74 lost or transferred,
75 not acquired, 76 cluster unreachable, 124 stopped by --max-time, 126 and 127 the command
cannot be run, 1 refused, 2 wrong usage. With --once: 0 done here or elsewhere, 77 no attempt
left, 78 the result may not be recorded.";

/// The options that `lock` and `elect` have in common.
#[derive(Debug, Clone, Args)]
pub struct HoldOptions {
    /// Maximum time to wait, including the first connection, as in 500ms, 30s, 5m [default: unlimited; for
    /// lock --once, enough for all attempts]
    #[arg(long, value_parser = duration::parse)]
    wait: Option<Duration>,

    /// Fail at once if it is not available
    #[arg(long = "try", conflicts_with = "wait")]
    only_try: bool,

    /// Time after which others can take over if this process or its network fails, in whole seconds
    /// [default: the cluster's, which is 30s unless it sets another; 60s for lock --once]
    #[arg(long, value_parser = whole_ttl)]
    ttl: Option<Duration>,

    /// How to stop the command if the lock is lost, or may be lost
    #[arg(long, value_enum, default_value = "term")]
    on_lost: OnLost,

    /// Time between SIGTERM and SIGKILL; shorter if the lease may expire earlier
    #[arg(long, default_value = "5s", value_parser = duration::parse)]
    grace: Duration,

    /// Keep the lock for this long after the grant, even if the command exits earlier
    #[arg(long, value_name = "DURATION", value_parser = duration::parse, requires = "command")]
    pub hold_at_least: Option<Duration>,

    /// Stop the command after this time, with SIGTERM and after --grace with SIGKILL, and exit with 124
    #[arg(long, value_name = "DURATION", value_parser = duration::parse, requires = "command")]
    pub max_time: Option<Duration>,

    /// Print nothing if others have the lock, or wait long for it. Errors are still printed
    #[arg(short, long)]
    pub quiet: bool,

    /// The exit code if others have the lock
    #[arg(long, value_name = "CODE", default_value_t = super::EXIT_NOT_ACQUIRED)]
    pub busy_exit_code: u8,

    /// Pass ETCDCTL_USER, ETCDCTL_PASSWORD and HOLDFAST_PASSWORD_FILE on to the command. Flags are never passed on
    #[arg(long)]
    pub keep_login: bool,

    #[command(flatten)]
    pub cluster: ClusterOptions,

    #[command(flatten)]
    pub output: OutputOptions,

    /// Name of this client, shown to others [default: HOST:PID]
    #[arg(long)]
    pub owner: Option<String>,

    #[command(flatten)]
    label: LabelOption,

    /// Command to run. Without one, print the key and NAME=TOKEN, and hold until a signal
    #[arg(last = true)]
    pub command: Vec<OsString>,
}

impl HoldOptions {
    /// `None`: without a limit. Zero: do not wait.
    pub fn wait(&self, mode: &Mode) -> Option<Duration> {
        match (self.wait, mode) {
            _ if self.only_try => Some(Duration::ZERO),
            (None, Mode::Once(plan)) => {
                Some(plan.default_wait(self.max_time, self.ttl.unwrap_or(once::DEFAULT_TTL)))
            }
            (wait, _) => wait,
        }
    }

    pub fn has_chosen_wait(&self) -> bool {
        self.wait.is_some()
    }

    /// `None` leaves the choice to the cluster.
    pub fn ttl(&self, mode: &Mode) -> Option<Duration> {
        self.ttl.or(matches!(mode, Mode::Once(_)).then_some(once::DEFAULT_TTL))
    }

    pub fn policy(&self) -> StopPolicy {
        StopPolicy { on_lost: self.on_lost, grace: self.grace }
    }
}

pub fn whole_ttl(text: &str) -> Result<Duration, String> {
    let ttl = duration::parse(text)?;
    let seconds = ttl.as_secs() + u64::from(ttl.subsec_nanos() > 0);
    match seconds {
        1..=MAX_TTL_SECONDS => Ok(Duration::from_secs(seconds)),
        _ => Err(format!("it is not between 1s and {MAX_TTL_SECONDS}s")),
    }
}

#[cfg(test)]
mod tests {
    use clap::Parser;

    use super::*;
    use crate::cli::tests::parse_without_variables;

    #[derive(Parser)]
    struct LockLine {
        #[command(flatten)]
        options: LockOptions,
    }

    #[derive(Parser)]
    struct ElectLine {
        #[command(flatten)]
        options: ElectOptions,
    }

    fn lock(arguments: &[&str]) -> Result<LockOptions, clap::Error> {
        let arguments = std::iter::once(&"lock").chain(arguments);
        parse_without_variables::<LockLine>(arguments).map(|line| line.options)
    }

    #[test]
    fn everything_after_the_dashes_is_the_command() {
        let options = lock(&["jobs", "--ttl", "30s", "--", "sh", "--try", "-c"]).unwrap();
        assert_eq!(options.name, "jobs");
        assert_eq!(options.hold_options.ttl(&Mode::Exclusive), Some(Duration::from_secs(30)));
        assert!(!options.hold_options.only_try);
        assert_eq!(options.hold_options.command, ["sh", "--try", "-c"]);
        assert!(lock(&["jobs", "sh"]).is_err());
        assert!(lock(&["jobs"]).unwrap().hold_options.command.is_empty());
    }

    #[test]
    fn try_and_wait_are_mutually_exclusive() {
        assert!(lock(&["jobs", "--try"]).unwrap().hold_options.only_try);
        let waits = lock(&["jobs", "--wait", "1.5s"]).unwrap().hold_options.wait;
        assert_eq!(waits, Some(Duration::from_millis(1500)));
        assert!(lock(&["jobs", "--try", "--wait", "1s"]).is_err());
    }

    #[test]
    fn a_request_that_can_never_be_granted_is_a_wrong_usage() {
        let wanted = |line: &str| {
            let options = lock(&line.split(' ').collect::<Vec<_>>());
            options.map_err(|error| error.to_string())?.wanted()
        };
        let many = |count| (0..count).fold("a".to_owned(), |line, at| format!("{line} --and {at}"));
        assert_eq!(wanted(&many(15)).unwrap().names.len(), MAX_NAMES);
        assert_eq!(wanted("a --limit 3 --weight 3").unwrap().mode.share(), (3, 3));
        for (line, cause) in [
            ("a --shared --limit 2", "cannot be used with"),
            ("a --shared --weight 2", "cannot be used with"),
            ("a --weight 2", "--limit"),
            ("a --limit 0", "0 is not in 1.."),
            ("a --limit 2 --weight 0", "0 is not in 1.."),
            ("a --limit 2 --weight 3", "--weight 3 is above --limit 2"),
            ("a --and b --and a", "the name a is given twice"),
            (&many(16), "15 is the limit"),
        ] {
            assert!(wanted(line).is_err_and(|error| error.contains(cause)), "{line}");
        }
    }

    #[test]
    fn an_election_has_a_value() {
        let line = ["elect", "db", "host:1", "--on-lost", "kill", "--", "true"];
        let options = parse_without_variables::<ElectLine>(line).map(|line| line.options).unwrap();
        assert_eq!((options.name.as_str(), options.value.as_str()), ("db", "host:1"));
        assert_eq!(options.hold_options.on_lost, OnLost::Kill);
        assert!(parse_without_variables::<ElectLine>(["elect", "db", "--", "true"]).is_err());
    }

    #[test]
    fn a_ttl_is_rounded_up_to_whole_seconds() {
        assert_eq!(whole_ttl("1500ms"), Ok(Duration::from_secs(2)));
        assert!(whole_ttl("0").is_err());
        assert!(whole_ttl("10000000000s").is_err());
    }
}
