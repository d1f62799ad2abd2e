//! Recognizes RFC 3339 timestamps in metadata strings. The generated SQL accepts the same syntax,
//! which is stricter than that of `jiff`.

use jiff::civil::Date;

/// Returns the nanoseconds since the Unix epoch, or `None` if `text` is not an RFC 3339 timestamp
/// with at most 9 fractional digits. A leap second counts as the first second of the next minute.
pub fn parse_instant(text: &str) -> Option<i128> {
    let (local, offset_minutes) = split_offset(text)?;
    let (local, fraction) = local.split_once('.').unwrap_or((local, "0"));
    let [_, _, _, _, b'-', _, _, b'-', _, _, b'T' | b't' | b' ', _, _, _, _, _, b':', _, _] = local.as_bytes() else {
        return None;
    };

    let date = Date::new(digits(&local[..4])?, digits(&local[5..7])?, digits(&local[8..10])?).ok()?;
    let minutes = clock_minutes(&local[11..16])? - offset_minutes;
    let seconds = digits::<i128>(&local[17..]).filter(|seconds| *seconds <= 60)?;

    let missing_digits = 9_u32.checked_sub(u32::try_from(fraction.len()).ok()?)?;
    let nanos = digits::<i128>(fraction)? * 10_i128.pow(missing_digits);

    let midnight_nanos = date.duration_since(jiff::civil::date(1970, 1, 1)).as_nanos();
    Some(midnight_nanos + (minutes * 60 + seconds) * 1_000_000_000 + nanos)
}

/// Splits a timestamp into its local time and its offset from UTC in minutes.
fn split_offset(text: &str) -> Option<(&str, i128)> {
    if let Some(local) = text.strip_suffix(['Z', 'z']) {
        return Some((local, 0));
    }

    let offset_start = text.len().checked_sub("+00:00".len())?;
    let (local, offset) = text.split_at_checked(offset_start)?;
    let minutes = clock_minutes(offset.strip_prefix(['+', '-'])?)?;
    Some((local, if offset.starts_with('-') { -minutes } else { minutes }))
}

/// Converts `HH:MM` to minutes.
fn clock_minutes(text: &str) -> Option<i128> {
    let [_, _, b':', _, _] = text.as_bytes() else { return None };

    let hours = digits::<i128>(&text[..2])?;
    let minutes = digits::<i128>(&text[3..])?;
    (hours < 24 && minutes < 60).then_some(hours * 60 + minutes)
}

/// Parses a number without a sign.
fn digits<T: std::str::FromStr>(text: &str) -> Option<T> {
    text.parse().ok().filter(|_| text.bytes().all(|byte| byte.is_ascii_digit()))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn timestamps_agree_with_jiff() {
        for text in ["2026-06-09T21:30:00-07:00", "0000-02-29t00:00:00.5z", "1969-12-31 23:59:59.999999999+05:45"] {
            let expected = text.parse::<jiff::Timestamp>().expect("valid timestamp").as_nanosecond();
            assert_eq!(parse_instant(text), Some(expected), "{text}");
        }
        assert!(parse_instant("9999-12-31T23:59:60-23:59").is_some());
    }

    #[test]
    fn other_strings_are_not_instants() {
        for text in [
            "",
            "ééééé",
            "2026-06-09",
            "2026-06-09T21:30:00",
            "2026-06-09T21:30Z",
            "2026-02-31T00:00:00Z",
            "2026-06-09T24:00:00Z",
            "2026-06-09T21:30:00.Z",
            "2026-06-09T21:30:00+0700",
            "2026-+6-09T21:30:00Z",
        ] {
            assert_eq!(parse_instant(text), None, "{text}");
        }
    }
}
