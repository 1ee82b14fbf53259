//! Durations in Go's notation.

use std::time::Duration;

use jiff::SignedDuration;

/// Parses `1h30m`, `1.5s` or `-3ms`, within Go's range of 64-bit nanoseconds.
pub fn parse(text: &str) -> Option<SignedDuration> {
    let total = match text.strip_prefix('-') {
        Some(rest) => -nanoseconds(rest)?,
        None => nanoseconds(text.strip_prefix('+').unwrap_or(text))?,
    };
    i64::try_from(total).ok().map(SignedDuration::from_nanos)
}

/// Parses a duration without a sign, within the range of [`Duration`].
pub fn parse_unsigned(text: &str) -> Option<Duration> {
    let total = nanoseconds(text)?;
    Some(Duration::new(u64::try_from(total / 1_000_000_000).ok()?, u32::try_from(total % 1_000_000_000).ok()?))
}

fn nanoseconds(mut rest: &str) -> Option<i128> {
    if rest == "0" {
        return Some(0);
    }
    if rest.is_empty() {
        return None;
    }
    let mut total: i128 = 0;
    while !rest.is_empty() {
        let end = rest.find(|c: char| !c.is_ascii_digit() && c != '.')?;
        let (number, after) = rest.split_at(end);
        let (unit, nanos) = [
            ("ns", 1),
            ("us", 1_000),
            ("µs", 1_000),
            ("ms", 1_000_000),
            ("s", 1_000_000_000),
            ("m", 60_000_000_000),
            ("h", 3_600_000_000_000_i128),
        ]
        .into_iter()
        .find(|(unit, _)| after.starts_with(unit))?;
        let (whole, fraction) = number.split_once('.').unwrap_or((number, ""));
        if whole.is_empty() && fraction.is_empty() {
            return None;
        }
        let whole: i128 = if whole.is_empty() { 0 } else { whole.parse().ok()? };
        total = total.checked_add(whole.checked_mul(nanos)?)?;
        let digits = fraction.get(..fraction.len().min(18))?;
        if !digits.is_empty() {
            total = total
                .checked_add(digits.parse::<i128>().ok()? * nanos / 10_i128.pow(u32::try_from(digits.len()).ok()?))?;
        }
        rest = &after[unit.len()..];
    }
    Some(total)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn durations_are_parsed_as_in_go() {
        for (text, nanos) in [("1h30m", 5_400_000_000_000), ("1.5s", 1_500_000_000), ("-3ms", -3_000_000), ("0", 0)] {
            assert_eq!(parse(text), Some(SignedDuration::from_nanos(nanos)), "{text}");
        }
        for text in ["", "1", "s", "1x", ".s", "9999999999999h"] {
            assert_eq!(parse(text), None, "{text}");
        }
    }

    #[test]
    fn unsigned_durations_reject_a_sign_and_have_a_wider_range() {
        assert_eq!(parse_unsigned("1m0.5s"), Some(Duration::from_millis(60_500)));
        assert_eq!(parse_unsigned("10000000000s"), Some(Duration::from_secs(10_000_000_000)));
        assert_eq!([parse_unsigned("+1s"), parse_unsigned("-1s")], [None; 2]);
        assert_eq!(parse("10000000000s"), None);
    }
}
