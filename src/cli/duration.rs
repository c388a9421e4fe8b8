//! Parses durations on the command line of a client.

use std::time::Duration;

use holdfast_server::config::go_duration;

/// Parses `500ms`, `1m30s` or `1d12h`. A number without a unit means seconds.
///
/// # Errors
///
/// A text for the user that shows the expected format.
pub fn parse(text: &str) -> Result<Duration, String> {
    match text.parse() {
        Ok(seconds) => Duration::try_from_secs_f64(seconds).map_err(|error| error.to_string()),
        Err(_) => with_units(text)
            .ok_or_else(|| "expected a duration such as 500ms, 30s, 1m30s or 7d".to_owned()),
    }
}

/// Go's format, after an optional number of days of 24 hours.
fn with_units(text: &str) -> Option<Duration> {
    let Some((days, rest)) = text.split_once('d') else { return go_duration(text) };
    let is_number = days.bytes().all(|byte| byte.is_ascii_digit() || byte == b'.');
    // Go's parser adds the parts up, and applies its maximum to the sum.
    is_number.then(|| go_duration(&(format!("{days}h").repeat(24) + rest)))?
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn durations_have_units() {
        for (text, ms) in [
            ("250ms", 250),
            ("30s", 30_000),
            ("7", 7_000),
            ("1.5", 1_500),
            ("1m30s", 90_000),
            ("1h", 3_600_000),
            ("7d", 604_800_000),
            ("0.5d", 43_200_000),
            ("1d1s", 86_401_000),
        ] {
            assert_eq!(parse(text), Ok(Duration::from_millis(ms)), "{text}");
        }
        for wrong in [
            "", "s", "-1s", "-1", "d", "-1d", "1h1d", "1d1d", "1d5", "999999d", "1 s", "infs",
            "inf",
        ] {
            assert!(parse(wrong).is_err(), "{wrong}");
        }
    }
}
