//! Durations as Go and systemd write them: `500ms`, `10s`, `1.5s`, `1h30m`, `2min 30s`, `7d`.

use std::time::Duration;

use humantime::DurationError;

/// The longest duration, and the value of `infinity`. Requests count in milliseconds.
const LONGEST: Duration = Duration::from_millis(u64::MAX);
const TOO_LONG: &str = "is too long, or has too many decimal places";

/// Parses numbers with units, and adds them. Only 0 needs no unit.
pub fn parse(text: &str) -> Result<Duration, String> {
    add_parts(text.trim()).map_err(|cause| {
        format!("{text:?} {cause}; write numbers with units, as in 500ms, 10s, 1.5s, 2m, 1h30m or 7d")
    })
}

fn add_parts(text: &str) -> Result<Duration, &'static str> {
    match text {
        "" => return Err("is not a duration"),
        "infinity" => return Ok(LONGEST),
        _ if text.starts_with('-') => return Err("is negative"),
        _ if text.bytes().all(|byte| byte == b'0') => return Ok(Duration::ZERO),
        _ => {}
    }
    let (mut rest, mut sum) =
        (text.strip_prefix('+').filter(|rest| !rest.is_empty()).unwrap_or(text), Duration::ZERO);
    // One part at a time: humantime would read "1 5s" as 15 s, and panics if a sum overflows.
    while !rest.is_empty() {
        let (number, tail) = split_while(rest, |c| c.is_ascii_digit() || c == '.');
        let (unit, tail) = split_while(tail.trim_start(), char::is_alphabetic);
        if tail.starts_with(',') {
            return Err("has a comma");
        }
        sum = sum.checked_add(parse_part(number, unit)?).filter(|sum| *sum <= LONGEST).ok_or(TOO_LONG)?;
        rest = tail.trim_start();
    }
    Ok(sum)
}

fn parse_part(number: &str, unit: &str) -> Result<Duration, &'static str> {
    if !number.contains(|c: char| c.is_ascii_digit()) {
        return Err("is not a duration");
    }
    match (number.parse(), unit) {
        (_, "") => Err("has a number with no unit"),
        // humantime counts them in nanoseconds, which overflow earlier.
        (Ok(milliseconds), "ms") => Ok(Duration::from_millis(milliseconds)),
        _ => {
            // Go also accepts ".5s", "1.s" and the Greek letter for the micro sign.
            let part =
                format!("0{}{}", number.strip_suffix('.').unwrap_or(number), unit.replace('\u{3bc}', "u"));
            humantime::parse_duration(&part).map_err(|error| match error {
                DurationError::NumberOverflow => TOO_LONG,
                DurationError::UnknownUnit { .. } => "has an unknown unit",
                _ => "is not a duration",
            })
        }
    }
}

fn split_while(text: &str, keep: impl Fn(char) -> bool) -> (&str, &str) {
    text.split_at(text.find(|c| !keep(c)).unwrap_or(text.len()))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn whole_number_with_a_unit_has_its_value_up_to_the_longest() {
        for (unit, ms) in [("ms", 1), ("s", 1_000), ("m", 60_000), ("h", 3_600_000), ("d", 86_400_000)] {
            for number in [0, 1, 7, 500, 1_000, 100_000, u64::MAX / ms] {
                assert_eq!(
                    parse(&format!("{number}{unit}")),
                    Ok(Duration::from_millis(number * ms)),
                    "{unit}"
                );
            }
            assert!(parse(&format!("{}{unit}", u128::from(u64::MAX / ms) + 1)).is_err(), "{unit}");
        }
        assert_eq!(["0", "00", "010s"].map(|text| parse(text).unwrap().as_secs()), [0, 0, 10]);
    }

    #[test]
    fn parses_durations_of_go_and_systemd() {
        for (text, ms) in [
            ("1h30m", 5_400_000),
            ("1h0m0s", 3_600_000),
            ("1m30.5s", 90_500),
            ("1.5h", 5_400_000),
            ("1.5d", 129_600_000),
            (".5s", 500),
            ("1.s", 1_000),
            ("+5s", 5_000),
            ("2000us", 2),
            ("2000\u{b5}s", 2),
            ("2000\u{3bc}s", 2),
            ("10 s", 10_000),
            (" 10s\r", 10_000),
            ("2min", 120_000),
            ("5min 20sec", 320_000),
            ("2 hours", 7_200_000),
            ("300ms20s 5day", 432_020_300),
            ("1w", 604_800_000),
            ("infinity", u64::MAX),
        ] {
            assert_eq!(parse(text), Ok(Duration::from_millis(ms)), "{text}");
        }
    }

    #[test]
    fn error_names_the_cause() {
        for (text, cause) in [
            ("", "not a duration"),
            ("+", "not a duration"),
            ("s", "not a duration"),
            ("1.2.3s", "not a duration"),
            ("10", "no unit"),
            ("1h30", "no unit"),
            ("1 5s", "no unit"),
            ("1,5s", "comma"),
            ("-1s", "negative"),
            ("10x", "unknown unit"),
            ("99999999999999999999s", "too long"),
            ("18446744073709551615s 1000ms", "too long"),
        ] {
            assert!(parse(text).unwrap_err().contains(cause), "{text}: {:?}", parse(text));
        }
    }
}
