//! The types of flags: each function turns the text of one into its value, or says how to write it.

use std::time::Duration;

use super::flag::Spec;
use super::{ConfigError, ListenUrl, go_duration, urls};
use crate::api::metrics::jobs::WatchedJobs;
use holdfast_lock::service::MAX_TTL_SECONDS;
use holdfast_state_machine::PasswordHash;

const DEFAULT_QUOTA_BYTES: u64 = 2 << 30;

/// Returns `true` or `false` for a switch in any spelling of Go or YAML 1.1, in any case. Returns other text
/// unchanged.
pub(super) fn normalize_bool(value: &str) -> &str {
    match value.trim().to_ascii_lowercase().as_str() {
        "1" | "t" | "true" | "y" | "yes" | "on" => "true",
        "0" | "f" | "false" | "n" | "no" | "off" => "false",
        _ => value,
    }
}

/// Parses numbers such as `8589934592`, `8_589_934_592` and `0x200000000`, and `8.589934592e+09`, which is how
/// Helm prints it. `None` for other text. A leading zero does not make a number octal.
pub(super) fn whole_number(text: &str) -> Option<i128> {
    let text = text.trim();
    let is_negative = text.starts_with('-');
    let digits = text.strip_prefix(['-', '+']).unwrap_or(text);
    let lower = digits.to_ascii_lowercase();
    let (base, digits) = match lower.as_str().split_at_checked(2) {
        Some(("0x", rest)) => (16, rest),
        Some(("0o", rest)) => (8, rest),
        Some(("0b", rest)) => (2, rest),
        _ => (10, lower.as_str()),
    };
    if digits.split('_').any(str::is_empty) || digits.starts_with(['+', '-']) {
        return None;
    }
    let digits = digits.replace('_', "");
    let number =
        if base == 10 { decimal(&digits)? } else { i128::from_str_radix(&digits, base).ok()? };
    Some(if is_negative { -number } else { number })
}

/// The exact value of digits with an optional fraction and exponent. `None` if it is not whole.
fn decimal(text: &str) -> Option<i128> {
    let (mantissa, exponent) = text.split_once('e').unwrap_or((text, "0"));
    let (whole, fraction) = mantissa.split_once('.').unwrap_or((mantissa, ""));
    let digits = format!("{whole}{fraction}");
    let digits: i128 = digits.parse().ok().filter(|_| !digits.starts_with(['+', '-']))?;
    let exponent = exponent.parse::<i32>().ok()?.checked_sub(fraction.len().try_into().ok()?)?;
    let scale = 10_i128.checked_pow(exponent.unsigned_abs())?;
    if exponent >= 0 {
        digits.checked_mul(scale)
    } else {
        (digits % scale == 0).then(|| digits / scale)
    }
}

/// The range must fit into a `T`.
pub(super) fn number<T: TryFrom<u64>, const MIN: u64, const MAX: u64>(
    flag: &Spec,
    text: &str,
) -> Result<T, ConfigError> {
    let (example, flag) = (flag.default.parse().unwrap_or(MIN), flag.name);
    let value = whole_number(text).and_then(|value| u64::try_from(value).ok());
    let value =
        value.ok_or_else(|| ConfigError::NotANumber { flag, value: text.to_owned(), example })?;
    let fitting = T::try_from(value).ok().filter(|_| (MIN..=MAX).contains(&value));
    fitting.ok_or(ConfigError::OutOfRange { flag, value, min: MIN, max: MAX })
}

/// A number for which zero means the default, as in etcd.
pub(super) fn nonzero<const MAX: u64>(flag: &Spec, text: &str) -> Result<u64, ConfigError> {
    match number::<_, 0, MAX>(flag, text)? {
        0 => number::<_, 0, MAX>(flag, flag.default),
        number => Ok(number),
    }
}

pub(super) fn duration(flag: &Spec, text: &str) -> Result<Duration, ConfigError> {
    let (value, example) =
        (text.trim().to_owned(), if flag.default.is_empty() { "90s" } else { flag.default });
    go_duration(&value).ok_or(ConfigError::NotADuration { flag: flag.name, value, example })
}

pub(super) fn switch(flag: &Spec, text: &str) -> Result<bool, ConfigError> {
    let choices = "true, false".to_owned();
    let refusal = |_| ConfigError::NotAChoice { flag: flag.name, value: text.to_owned(), choices };
    normalize_bool(text).parse().map_err(refusal)
}

/// The value may be in any case. An empty one means the default.
pub(super) fn choose<T: Copy>(
    flag: &Spec,
    text: &str,
    choices: &[(&str, T)],
) -> Result<T, ConfigError> {
    let wanted = if text.is_empty() { flag.default } else { text.trim() };
    let found = choices.iter().find(|(name, _)| name.eq_ignore_ascii_case(wanted));
    found.map(|(_, value)| *value).ok_or_else(|| {
        let choices = Vec::from_iter(choices.iter().map(|(name, _)| *name)).join(", ");
        ConfigError::NotAChoice { flag: flag.name, value: text.to_owned(), choices }
    })
}

pub(super) fn text(_: &Spec, text: &str) -> Result<String, ConfigError> {
    Ok(text.to_owned())
}

/// As in etcd, an empty value counts as not given.
pub(super) fn optional<T: From<String>>(_: &Spec, text: &str) -> Result<Option<T>, ConfigError> {
    Ok((!text.is_empty()).then(|| text.to_owned().into()))
}

pub(super) fn list(_: &Spec, text: &str) -> Result<Vec<String>, ConfigError> {
    Ok(urls::split(text).map(str::to_owned).collect())
}

pub(super) fn optional_urls(
    flag: &Spec,
    text: &str,
    example: &'static str,
) -> Result<Vec<ListenUrl>, ConfigError> {
    let flag = Spec { default: example, ..*flag };
    if text.is_empty() { Ok(Vec::new()) } else { urls::listen_urls(&flag, text) }
}

/// The name is used in `--initial-cluster`, which is split at commas and equals signs, and trimmed.
pub(super) fn member_name(_: &Spec, name: &str) -> Result<String, ConfigError> {
    let is_bad = |character: char| matches!(character, ',' | '=') || character.is_control();
    if name.trim().is_empty() || name.trim() != name || name.contains(is_bad) {
        return Err(ConfigError::Name(name.to_owned()));
    }
    Ok(name.to_owned())
}

/// As in etcd, zero means the default and a negative number means no quota.
pub(super) fn quota(flag: &Spec, text: &str) -> Result<Option<u64>, ConfigError> {
    match whole_number(text).and_then(|bytes| i64::try_from(bytes).ok()) {
        Some(0) => Ok(Some(DEFAULT_QUOTA_BYTES)),
        Some(bytes) => Ok(u64::try_from(bytes).ok()),
        None => Err(ConfigError::NotANumber {
            flag: flag.name,
            value: text.to_owned(),
            example: DEFAULT_QUOTA_BYTES,
        }),
    }
}

/// `None` for all hosts, which an empty list and `*` allow, as in etcd.
pub(super) fn allowed_hosts(flag: &Spec, text: &str) -> Result<Option<Vec<String>>, ConfigError> {
    let hosts = list(flag, &text.to_ascii_lowercase())?;
    Ok(Some(hosts).filter(|hosts| !hosts.is_empty() && !hosts.iter().any(|host| host == "*")))
}

pub(super) fn password_hash(_: &Spec, text: &str) -> Result<PasswordHash, ConfigError> {
    text.trim().parse::<bcrypt::HashParts>().map_err(|_| ConfigError::NotAHash)?;
    Ok(PasswordHash(text.trim().to_owned()))
}

pub(super) fn session_ttl_seconds(flag: &Spec, text: &str) -> Result<i64, ConfigError> {
    /// What libraries ask for by default. They check an application's grace against it.
    const MIN_SECONDS: i64 = 10;
    let ttl = duration(flag, text)?;
    let seconds = ttl.as_secs().cast_signed();
    let is_in_range = (MIN_SECONDS..=MAX_TTL_SECONDS).contains(&seconds);
    if !is_in_range || ttl.subsec_nanos() != 0 {
        let choices = format!("the whole seconds from {MIN_SECONDS}s to {MAX_TTL_SECONDS}s");
        return Err(ConfigError::NotAChoice { flag: flag.name, value: text.to_owned(), choices });
    }
    Ok(seconds)
}

pub(super) fn lock_prefixes(flag: &Spec, text: &str) -> Result<Vec<String>, ConfigError> {
    /// Each prefix adds about 40 series to the metrics.
    const MAX_PREFIXES: usize = 32;
    let prefixes = list(flag, text)?;
    match prefixes.len() {
        ..=MAX_PREFIXES => Ok(prefixes),
        count => Err(ConfigError::TooMany { flag: flag.name, count, max: MAX_PREFIXES }),
    }
}

pub(super) fn watched_jobs(flag: &Spec, text: &str) -> Result<WatchedJobs, ConfigError> {
    /// Each job adds three series to the metrics.
    const MAX_JOBS: usize = 256;
    let (flag, mut jobs) = (flag.name, WatchedJobs::new());
    for entry in urls::split(text) {
        let (name, age) = entry.rsplit_once('=').unwrap_or((entry, ""));
        if holdfast_common::once::check_name(name).is_err() {
            let choices = "the whole names of jobs, which `holdfast runs` lists".to_owned();
            return Err(ConfigError::NotAChoice { flag, value: name.to_owned(), choices });
        }
        let Some(age) = go_duration(age) else {
            let example = "billing/nightly=26h";
            return Err(ConfigError::NotADuration { flag, value: entry.to_owned(), example });
        };
        jobs.insert(name.to_owned(), age);
    }
    match jobs.len() {
        ..=MAX_JOBS => Ok(jobs),
        count => Err(ConfigError::TooMany { flag, count, max: MAX_JOBS }),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn switches_are_read_as_go_and_yaml_write_them() {
        for (text, meant) in
            [("yes", "true"), ("On", "true"), ("T", "true"), ("OFF", "false"), ("n", "false")]
        {
            assert_eq!(normalize_bool(text), meant, "{text}");
        }
        assert_eq!(normalize_bool("maybe"), "maybe");
    }

    #[test]
    fn numbers_may_have_separators_and_a_base() {
        for (text, number) in [
            ("8_589_934_592", 8 << 30),
            ("0x80000000", 2 << 30),
            ("0o17", 15),
            ("0b11", 3),
            ("010", 10),
            (" -5 ", -5),
            ("+5", 5),
            ("4e+09", 4_000_000_000),
            ("1.572864E+06", 1_572_864),
            ("9.007199254740993e15", (1 << 53) + 1),
            ("-1.0", -1),
            ("100e-2", 1),
        ] {
            assert_eq!(whole_number(text), Some(number), "{text}");
        }
        for text in ["", "-", "_1", "1__0", "0x", "0x-1", "+-1", "--1", "8,589", "2GB"] {
            assert_eq!(whole_number(text), None, "{text}");
        }
        for text in [".", "e3", "1e", "1.5", "1e-1", "1e99", ".-10", "1.0.0", "1.0e-2147483648"] {
            assert_eq!(whole_number(text), None, "{text}");
        }
    }
}
