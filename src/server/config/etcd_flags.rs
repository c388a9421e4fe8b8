//! The flags of etcd that have no effect here.
//!
//! Operators who migrate from etcd keep their unit files. A flag is accepted with a warning if ignoring it
//! breaks no promise. A flag that asks for protection, a limit or a location that Holdfast does not provide is
//! rejected: a member that admits everyone where the operator restricted access is worse than one that does not
//! start.

use std::collections::BTreeMap;

use clap::builder::ValueParser;
use clap::{Arg, ArgAction, ArgMatches, Args, Command, FromArgMatches};

use super::ConfigError;
use super::args::variable;
use super::value::normalize_bool;

/// Flags that share a reason.
struct Group {
    policy: Policy,
    /// Completes the text "has no effect: " or "is not supported: ".
    reason: &'static str,
    flags: &'static [EtcdFlag],
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Policy {
    Ignore,
    Refuse,
}

#[derive(Debug, Clone, Copy)]
struct EtcdFlag {
    name: &'static str,
    /// The flag without a value means `true`.
    is_switch: bool,
    /// Values that match the behaviour of Holdfast. They cause no warning.
    harmless: &'static [&'static str],
    /// The name in etcd 3.5, if it begins with `experimental-`.
    old_name: Option<&'static str>,
}

const fn value(name: &'static str) -> EtcdFlag {
    EtcdFlag { name, is_switch: false, harmless: &[""], old_name: None }
}

const fn switch(name: &'static str) -> EtcdFlag {
    EtcdFlag { name, is_switch: true, harmless: &["false"], old_name: None }
}

impl EtcdFlag {
    const fn harmless_if(self, harmless: &'static [&'static str]) -> EtcdFlag {
        EtcdFlag { harmless, ..self }
    }

    /// Marks a flag whose prefix `experimental-` was dropped after etcd 3.5. Both names are accepted.
    const fn formerly_experimental(self) -> EtcdFlag {
        let (_, name) = self.name.split_at("experimental-".len());
        EtcdFlag { name, old_name: Some(self.name), ..self }
    }
}

const GROUPS: &[Group] = &[
    Group {
        policy: Policy::Refuse,
        reason: "it belongs to version 2 of the API; use --discovery-token and --discovery-endpoints, or --initial-cluster",
        flags: &[
            value("discovery"),
            value("discovery-fallback").harmless_if(&["", "proxy", "exit"]),
            value("discovery-proxy"),
            value("proxy").harmless_if(&["", "off"]),
        ],
    },
    Group {
        policy: Policy::Ignore,
        reason: "members never connect to their own client port",
        flags: &[value("client-cert-file"), value("client-key-file")],
    },
    Group {
        policy: Policy::Ignore,
        reason: "a peer's source address is never checked against its certificate",
        flags: &[switch("experimental-peer-skip-client-san-verification")
            .formerly_experimental()
            .harmless_if(&["true"])],
    },
    Group {
        policy: Policy::Ignore,
        reason: "pre-vote is always enabled",
        flags: &[switch("pre-vote").harmless_if(&["true"])],
    },
    Group {
        policy: Policy::Ignore,
        reason: "there is only one logger, and it never drops messages",
        flags: &[
            value("logger").harmless_if(&["", "zap"]),
            switch("disable-log-sampling").harmless_if(&["true", "false"]),
        ],
    },
    Group {
        policy: Policy::Ignore,
        reason: "there is no proxy for the API of etcd 2",
        flags: &[
            value("proxy-failure-wait"),
            value("proxy-refresh-interval"),
            value("proxy-dial-timeout"),
            value("proxy-write-timeout"),
            value("proxy-read-timeout"),
            value("experimental-enable-v2v3"),
        ],
    },
    Group {
        policy: Policy::Ignore,
        reason: "the HTTP interface is fixed",
        flags: &[
            switch("enable-v2"),
            value("v2-deprecation"),
            switch("enable-pprof"),
            switch("experimental-enable-distributed-tracing").formerly_experimental(),
            value("experimental-distributed-tracing-address").formerly_experimental(),
            value("experimental-distributed-tracing-service-name").formerly_experimental(),
            value("experimental-distributed-tracing-instance-id").formerly_experimental(),
            value("experimental-distributed-tracing-sampling-rate").formerly_experimental(),
        ],
    },
    Group {
        policy: Policy::Ignore,
        reason: "members always check their state for divergence, at startup and while running",
        flags: &[
            switch("experimental-initial-corrupt-check")
                .formerly_experimental()
                .harmless_if(&["true", "false"]),
            value("experimental-corrupt-check-time").formerly_experimental(),
            switch("experimental-compact-hash-check-enabled")
                .formerly_experimental()
                .harmless_if(&["true", "false"]),
            value("experimental-compact-hash-check-time").formerly_experimental(),
        ],
    },
    Group {
        policy: Policy::Ignore,
        reason: "it tunes a part of etcd that has no counterpart here or cannot be tuned",
        flags: &[
            value("grpc-keepalive-min-time"),
            value("discovery-keepalive-time"),
            value("discovery-keepalive-timeout"),
            switch("socket-reuse-port"),
            switch("socket-reuse-address"),
            value("max-snapshots"),
            value("max-wals"),
            value("backend-bbolt-freelist-type"),
            value("backend-batch-interval"),
            value("backend-batch-limit"),
            value("raft-read-timeout"),
            value("raft-write-timeout"),
            switch("initial-election-tick-advance").harmless_if(&["true"]),
            value("experimental-snapshot-catchup-entries").formerly_experimental(),
            value("experimental-compaction-batch-limit").formerly_experimental(),
            value("experimental-compaction-sleep-interval").formerly_experimental(),
            value("experimental-warning-unary-request-duration").formerly_experimental(),
            value("experimental-downgrade-check-time").formerly_experimental(),
            value("experimental-bootstrap-defrag-threshold-megabytes").formerly_experimental(),
            switch("experimental-memory-mlock").formerly_experimental(),
            switch("experimental-enable-lease-checkpoint").formerly_experimental(),
            switch("experimental-enable-lease-checkpoint-persist").formerly_experimental(),
            switch("experimental-txn-mode-write-with-shared-buffer").formerly_experimental(),
            switch("experimental-stop-grpc-service-on-defrag").formerly_experimental(),
            switch("experimental-set-member-localaddr").formerly_experimental(),
            value("feature-gates"),
        ],
    },
];

/// The flags that were given, with their values.
#[derive(Debug, Clone, Default)]
pub struct EtcdFlags {
    pub(super) given: BTreeMap<&'static str, String>,
}

impl EtcdFlags {
    /// Removes the environment variables of these flags from `variables`, and uses them for flags that were not
    /// given.
    pub(super) fn fill_from(&mut self, variables: &mut BTreeMap<String, String>) {
        for flag in all() {
            let old = flag.old_name.and_then(|old_name| variables.remove(&variable(old_name)));
            if let Some(env_value) = variables.remove(&variable(flag.name)).or(old) {
                self.given.entry(flag.name).or_insert(env_value);
            }
        }
    }

    /// Returns one warning for each given flag that can be ignored and is not harmless.
    ///
    /// # Errors
    ///
    /// The first flag that cannot be ignored.
    pub(super) fn check(&self) -> Result<Vec<String>, ConfigError> {
        let mut warnings = Vec::new();
        for Group { policy, reason, flags } in GROUPS {
            for flag in *flags {
                let Some(value) = self.given.get(flag.name) else { continue };
                let value = if flag.is_switch { normalize_bool(value) } else { value };
                if flag.harmless.contains(&value) {
                    continue;
                }
                match policy {
                    Policy::Ignore => {
                        warnings.push(format!("--{} has no effect: {reason}", flag.name));
                    }
                    Policy::Refuse => {
                        return Err(ConfigError::NotSupported {
                            flag: flag.name,
                            variable: variable(flag.name),
                            reason,
                        });
                    }
                }
            }
        }
        Ok(warnings)
    }
}

fn all() -> impl Iterator<Item = &'static EtcdFlag> {
    GROUPS.iter().flat_map(|group| group.flags)
}

impl Args for EtcdFlags {
    fn augment_args(command: Command) -> Command {
        command.args(all().map(|flag| {
            let arg = Arg::new(flag.name)
                .long(flag.name)
                .hide(true)
                .action(ArgAction::Set)
                .value_parser(ValueParser::string())
                .allow_hyphen_values(!flag.is_switch);
            let arg = arg.aliases(flag.old_name);
            if flag.is_switch {
                arg.num_args(0..=1).require_equals(true).default_missing_value("true")
            } else {
                arg
            }
        }))
    }

    fn augment_args_for_update(command: Command) -> Command {
        EtcdFlags::augment_args(command)
    }
}

impl FromArgMatches for EtcdFlags {
    fn from_arg_matches(matches: &ArgMatches) -> Result<EtcdFlags, clap::Error> {
        let mut flags = EtcdFlags::default();
        flags.update_from_arg_matches(matches)?;
        Ok(flags)
    }

    fn update_from_arg_matches(&mut self, matches: &ArgMatches) -> Result<(), clap::Error> {
        for flag in all() {
            if let Some(value) = matches.get_one::<String>(flag.name) {
                self.given.insert(flag.name, value.clone());
            }
        }
        Ok(())
    }
}
