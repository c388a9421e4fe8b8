//! Parses durations on the command line of a client.

use std::time::Duration;

use crate::config::go_duration;

/// Parses `500ms`, `30s` or `1m30s`. A number without a unit means seconds.
///
/// # Errors
///
/// A text for the user that shows the expected format.
pub fn parse(text: &str) -> Result<Duration, String> {
    match text.parse() {
        Ok(seconds) => Duration::try_from_secs_f64(seconds).map_err(|error| error.to_string()),
        Err(_) => go_duration(text)
            .ok_or_else(|| "expected a duration such as 500ms, 30s or 1m30s".to_owned()),
    }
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
        ] {
            assert_eq!(parse(text), Ok(Duration::from_millis(ms)), "{text}");
        }
        for wrong in ["", "s", "-1s", "-1", "1d", "1 s", "infs", "inf"] {
            assert!(parse(wrong).is_err(), "{wrong}");
        }
    }
}
