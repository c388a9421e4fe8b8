//! The flags of etcd that have no effect here.
//!
//! Operators who migrate from etcd keep their unit files. A flag is accepted with a warning if ignoring it
//! breaks no promise. A flag that asks for protection, a limit or a location that Holdfast does not provide is
//! rejected: a member that admits everyone where the operator restricted access is worse than one that does not
//! start.

use super::args::variable;
use super::flag::Spec;
use super::value::normalize_bool;
use super::{ConfigError, ServerArgs};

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
    spec: Spec,
    /// Values that match the behaviour of Holdfast. They cause no warning.
    harmless: &'static [&'static str],
}

const fn value(name: &'static str) -> EtcdFlag {
    EtcdFlag { spec: Spec::new(name, Some("VALUE")), harmless: &[""] }
}

const fn switch(name: &'static str) -> EtcdFlag {
    EtcdFlag { spec: Spec::new(name, None), harmless: &["false"] }
}

impl EtcdFlag {
    const fn harmless_if(self, harmless: &'static [&'static str]) -> EtcdFlag {
        EtcdFlag { harmless, ..self }
    }

    /// Marks a flag whose prefix `experimental-` was dropped after etcd 3.5. Both names are accepted.
    const fn formerly_experimental(mut self) -> EtcdFlag {
        self.spec.old_name = Some(self.spec.name);
        self.spec.name = self.spec.name.split_at("experimental-".len()).1;
        self
    }

    const fn key(mut self, section: &'static str, key: &'static str) -> EtcdFlag {
        self.spec.key = Some((section, key));
        self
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
            .key("client-transport-security", "skip-client-san-verification")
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

pub(super) fn all() -> impl Iterator<Item = &'static Spec> {
    GROUPS.iter().flat_map(|group| group.flags).map(|flag| &flag.spec)
}

/// Returns one warning for each given flag that can be ignored and is not harmless.
///
/// # Errors
///
/// The first flag that cannot be ignored.
pub(super) fn check(args: &ServerArgs) -> Result<Vec<String>, ConfigError> {
    let mut warnings = Vec::new();
    for Group { policy, reason, flags } in GROUPS {
        for EtcdFlag { spec, harmless } in *flags {
            let Some(value) = args.given.get(spec.name) else { continue };
            let value = if spec.value_name.is_none() { normalize_bool(value) } else { value };
            let flag = spec.name;
            match policy {
                _ if harmless.contains(&value) => {}
                Policy::Ignore => warnings.push(format!("--{flag} has no effect: {reason}")),
                Policy::Refuse => {
                    return Err(ConfigError::NotSupported {
                        flag,
                        variable: variable(flag),
                        reason,
                    });
                }
            }
        }
    }
    Ok(warnings)
}
