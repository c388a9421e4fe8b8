//! Parses values of flags, variables and YAML files: switches, whole numbers, durations, choices.

use std::ops::RangeInclusive;
use std::str::FromStr;
use std::time::Duration;

use super::{ConfigError, go_duration};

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

pub(super) fn number(
    flag: &'static str,
    given: Option<String>,
    default: u64,
    range: RangeInclusive<u64>,
) -> Result<u64, ConfigError> {
    let Some(text) = given else { return Ok(default) };
    let value = whole_number(&text).and_then(|value| u64::try_from(value).ok());
    let Some(value) = value else {
        return Err(ConfigError::NotANumber { flag, value: text, example: default });
    };
    if !range.contains(&value) {
        let (min, max) = range.into_inner();
        return Err(ConfigError::OutOfRange { flag, value, min, max });
    }
    Ok(value)
}

/// `default` also serves as the example in the error.
pub(super) fn duration(
    flag: &'static str,
    given: Option<String>,
    default: &'static str,
) -> Result<Duration, ConfigError> {
    let text = given.as_deref().map_or(default, str::trim);
    go_duration(text).ok_or_else(|| ConfigError::NotADuration {
        flag,
        value: text.to_owned(),
        example: default,
    })
}

pub(super) fn switch(
    flag: &'static str,
    given: Option<String>,
    default: bool,
) -> Result<bool, ConfigError> {
    let Some(text) = given else { return Ok(default) };
    match normalize_bool(&text) {
        "true" => Ok(true),
        "false" => Ok(false),
        _ => Err(ConfigError::NotAChoice { flag, value: text, choices: "true, false" }),
    }
}

/// All choices are in lower case. The value may be in any case. An empty one means the default.
pub(super) fn choice<T: FromStr + Default>(
    flag: &'static str,
    given: Option<String>,
    choices: &'static str,
) -> Result<T, ConfigError> {
    let Some(text) = given.filter(|text| !text.is_empty()) else { return Ok(T::default()) };
    let lower = text.trim().to_ascii_lowercase();
    lower.parse().map_err(|_| ConfigError::NotAChoice { flag, value: text, choices })
}

pub(super) fn bounded_usize(value: u64) -> usize {
    usize::try_from(value).expect("the flag's range fits into 32 bits")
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
