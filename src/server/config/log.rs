//! Flags for the log: its level, format and outputs.

use serde::Deserialize;

use super::args::flag;
use super::value::{choice, switch};
use super::{ConfigError, urls};
use crate::telemetry::{LogOutput, LogSettings, Rotation};

/// All values are text, as in [`super::ServerArgs`].
#[derive(Debug, Clone, Default, clap::Args)]
pub struct LogArgs {
    /// Minimum level of logged events: debug, info, warn, error, panic or fatal. Only debug builds have debug events [default: info]
    #[arg(long, value_name = "LEVEL")]
    log_level: Option<String>,

    /// Format of log lines: json or console [default: console on a terminal, otherwise json]
    #[arg(long, value_name = "FORMAT")]
    log_format: Option<String>,

    /// Outputs of the log: stderr, stdout or paths of files, comma-separated [default: stderr]
    #[arg(long, value_name = "OUTPUTS")]
    log_outputs: Option<String>,

    /// Start a new log file when the one in --log-outputs is full [default: false]
    #[arg(
        long,
        value_name = "BOOL",
        num_args(0..=1),
        require_equals = true,
        default_missing_value = "true"
    )]
    enable_log_rotation: Option<String>,

    /// Size limit of a log file in megabytes, and which old files to keep: {"maxsize": 100, "maxage": DAYS,
    /// "maxbackups": COUNT}, 0 for all
    #[arg(long, value_name = "JSON")]
    log_rotation_config_json: Option<String>,
}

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

impl LogArgs {
    pub(super) fn settings(&mut self) -> [(&'static str, &mut Option<String>); 5] {
        [
            (flag::LOG_LEVEL, &mut self.log_level),
            (flag::LOG_FORMAT, &mut self.log_format),
            (flag::LOG_OUTPUTS, &mut self.log_outputs),
            (flag::LOG_ROTATION, &mut self.enable_log_rotation),
            (flag::LOG_ROTATION_JSON, &mut self.log_rotation_config_json),
        ]
    }

    /// # Errors
    ///
    /// The first invalid flag.
    pub(super) fn check(self, warnings: &mut Vec<String>) -> Result<LogSettings, ConfigError> {
        let level =
            choice(flag::LOG_LEVEL, self.log_level, "debug, info, warn, error, panic, fatal")?;
        let format = self.log_format.filter(|text| !text.is_empty()).map(|value| {
            let (flag, choices) = (flag::LOG_FORMAT, "json, console");
            value.parse().map_err(|()| ConfigError::NotAChoice { flag, value, choices })
        });
        let format = format.transpose()?;
        let mut outputs: Vec<LogOutput> = Vec::new();
        for output in urls::split(self.log_outputs.as_deref().unwrap_or_default()) {
            let output = match output {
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
        if switch(flag::LOG_ROTATION, self.enable_log_rotation, false)? {
            if outputs.iter().filter(|output| matches!(output, LogOutput::File(_))).count() == 1 {
                rotation = Some(parse(self.log_rotation_config_json, warnings)?);
            } else {
                let reason = "it needs exactly one file in --log-outputs";
                warnings.push(format!("--{} has no effect: {reason}", flag::LOG_ROTATION));
            }
        }
        Ok(LogSettings { level, format, outputs, rotation })
    }
}

fn parse(json: Option<String>, warnings: &mut Vec<String>) -> Result<Rotation, ConfigError> {
    let json = json.filter(|json| !json.trim().is_empty()).unwrap_or_else(|| "{}".to_owned());
    let config: RotationJson = serde_json::from_str(&json)
        .map_err(|error| ConfigError::Rotation { json, problem: error.to_string() })?;
    for (key, is_on) in [("localtime", config.localtime), ("compress", config.compress)] {
        if is_on {
            let reason = "old files are named in UTC, and not compressed";
            warnings.push(format!("--{}: {key} has no effect: {reason}", flag::LOG_ROTATION_JSON));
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
