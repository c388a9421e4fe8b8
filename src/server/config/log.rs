//! Flags for the log: its level, format and outputs.

use serde::Deserialize;

use super::{ConfigError, ServerArgs, flags};
use crate::telemetry::{LogOutput, LogSettings, Rotation};

/// The JSON format of etcd.
#[derive(Deserialize)]
#[serde(default)]
struct RotationJson {
    maxsize: u64,
    maxage: u64,
    maxbackups: usize,
    localtime: bool,
    compress: bool,
}

impl Default for RotationJson {
    fn default() -> RotationJson {
        RotationJson { maxsize: 100, maxage: 0, maxbackups: 0, localtime: false, compress: false }
    }
}

/// # Errors
///
/// The first invalid flag.
pub(super) fn check(
    args: &ServerArgs,
    warnings: &mut Vec<String>,
) -> Result<LogSettings, ConfigError> {
    let (level, format) = (args.get(flags::LOG_LEVEL)?, args.if_given(flags::LOG_FORMAT)?);
    let mut outputs: Vec<LogOutput> = Vec::new();
    for output in args.get(flags::LOG_OUTPUTS)? {
        let output = match output.as_str() {
            // systemd stores the standard error of a service in its journal.
            "default" | "stderr" | "systemd/journal" => LogOutput::Stderr,
            "stdout" => LogOutput::Stdout,
            path => LogOutput::File(path.into()),
        };
        if !outputs.contains(&output) {
            outputs.push(output);
        }
    }
    if outputs.is_empty() {
        outputs.push(LogOutput::Stderr);
    }
    let mut rotation = None;
    if args.get(flags::ENABLE_LOG_ROTATION)? {
        if outputs.iter().filter(|output| matches!(output, LogOutput::File(_))).count() == 1 {
            rotation = Some(parse(args.get(flags::LOG_ROTATION_CONFIG_JSON)?, warnings)?);
        } else {
            let reason = "it needs exactly one file in --log-outputs";
            warnings
                .push(format!("--{} has no effect: {reason}", flags::ENABLE_LOG_ROTATION.name()));
        }
    }
    Ok(LogSettings { level, format, outputs, rotation })
}

fn parse(json: String, warnings: &mut Vec<String>) -> Result<Rotation, ConfigError> {
    let json = if json.trim().is_empty() { "{}".to_owned() } else { json };
    let config: RotationJson = serde_json::from_str(&json)
        .map_err(|error| ConfigError::Rotation { json, problem: error.to_string() })?;
    for (key, is_on) in [("localtime", config.localtime), ("compress", config.compress)] {
        if is_on {
            let reason = "old files are named in UTC, and not compressed";
            warnings.push(format!(
                "--{}: {key} has no effect: {reason}",
                flags::LOG_ROTATION_CONFIG_JSON.name()
            ));
        }
    }
    // As in etcd, zero means the default.
    let megabytes = if config.maxsize == 0 { 100 } else { config.maxsize };
    Ok(Rotation {
        max_bytes: megabytes.saturating_mul(1 << 20),
        max_age_days: config.maxage,
        max_backups: config.maxbackups,
    })
}
