//! Formats of strings (`kube-openapi/pkg/validation/strfmt`).

use std::net::{IpAddr, Ipv6Addr};

use coracle_apimachinery::regexp;

/// A format that values are held against.
#[derive(Clone, Copy, Debug)]
pub enum Format {
    Any(&'static str),
    Pattern(&'static str, usize),
    Check(&'static str, fn(&str) -> bool),
}

/// Formats without an entry in [`CHECKS`]: name, pattern.
const PATTERNS: [(&str, &str); 11] = [
    ("uuid", r"(?i)^[0-9a-f]{8}-?[0-9a-f]{4}-?[0-9a-f]{4}-?[0-9a-f]{4}-?[0-9a-f]{12}$"),
    ("uuid3", r"(?i)^[0-9a-f]{8}-?[0-9a-f]{4}-?3[0-9a-f]{3}-?[0-9a-f]{4}-?[0-9a-f]{12}$"),
    ("uuid4", r"(?i)^[0-9a-f]{8}-?[0-9a-f]{4}-?4[0-9a-f]{3}-?[89ab][0-9a-f]{3}-?[0-9a-f]{12}$"),
    ("uuid5", r"(?i)^[0-9a-f]{8}-?[0-9a-f]{4}-?5[0-9a-f]{3}-?[89ab][0-9a-f]{3}-?[0-9a-f]{12}$"),
    ("bsonobjectid", r"^[0-9a-fA-F]{24}$"),
    ("hexcolor", r"^#?([0-9a-fA-F]{3}|[0-9a-fA-F]{6})$"),
    (
        "rgbcolor",
        r"^rgb\(\s*(0|[1-9]\d?|1\d\d?|2[0-4]\d|25[0-5])(\s*,\s*(0|[1-9]\d?|1\d\d?|2[0-4]\d|25[0-5])){2}\s*\)$",
    ),
    ("ssn", r"^\d{3}[- ]\d{2}[- ]\d{4}$"),
    ("k8s-short-name", r"^[a-z0-9]([-a-z0-9]{0,61}[a-z0-9])?$"),
    ("date-time", r"(?i)^\d{4}-\d\d-\d\dt([01]\d|2[0-3]):[0-5]\d:[0-5]\d(.\d+)?(z|[+-]\d\d:\d\d)$"),
    ("email", r#"^(?:[^<>@]*<)?(?:[\w.!#$%&'*+/=?^`{|}~-]+|"[^"]+")@(?:[\w-]+(?:\.[\w-]+)*|\[[0-9a-fA-F.:]+\])>?$"#),
];

type Check = fn(&str) -> bool;

/// Formats that take more than a pattern.
const CHECKS: [(&str, Check); 13] = [
    ("byte", is_base64),
    ("uri", is_uri),
    ("hostname", is_hostname),
    ("ipv4", |text| text.contains('.') && text.split('.').count() == 4 && text.split('.').all(is_octet)),
    ("ipv6", |text| text.parse::<Ipv6Addr>().is_ok()),
    ("cidr", is_cidr),
    ("mac", is_mac),
    ("isbn", |text| is_isbn10(text) || is_isbn13(text)),
    ("isbn10", is_isbn10),
    ("isbn13", is_isbn13),
    ("creditcard", is_credit_card),
    ("date", is_date),
    ("duration", is_duration),
];

impl Format {
    /// A format by its name; none for those that mean nothing to validation. Dashes do not count.
    pub fn parse(name: &str) -> Option<Format> {
        let name = name.replace('-', "");
        let pattern = PATTERNS.iter().position(|(known, _)| known.replace('-', "") == name);
        let check = CHECKS.iter().find(|(known, _)| *known == name);
        match (pattern, check, name.as_str()) {
            (Some(at), ..) => Some(Format::Pattern(PATTERNS[at].0, at)),
            (_, Some((name, check)), _) => Some(Format::Check(name, *check)),
            (.., "password") => Some(Format::Any("password")),
            (.., "k8slongname") => Some(Format::Check("k8slongname", is_long_name)),
            _ => None,
        }
    }

    /// The name as the documentation writes it.
    pub fn name(self) -> &'static str {
        match self {
            Format::Any(name) | Format::Pattern(name, _) | Format::Check(name, _) => name,
        }
    }

    /// Whether a string has the format.
    pub fn matches(self, text: &str) -> bool {
        match self {
            Format::Any(_) => true,
            Format::Pattern("date-time", at) => is_date(text.get(..10).unwrap_or_default()) && is_match(at, text),
            Format::Pattern(_, at) => is_match(at, text),
            Format::Check(_, check) => check(text),
        }
    }
}

fn is_match(at: usize, text: &str) -> bool {
    regexp::matches_constant(PATTERNS[at].1, text)
}

fn is_base64(text: &str) -> bool {
    let digits = text.trim_end_matches('=');
    let is_padded = !text.is_empty() && text.len().is_multiple_of(4) && text.len() - digits.len() <= 2;
    is_padded && digits.bytes().all(|byte| byte.is_ascii_alphanumeric() || matches!(byte, b'+' | b'/'))
}

fn is_octet(text: &str) -> bool {
    !text.is_empty() && text.len() <= 3 && text.bytes().all(|b| b.is_ascii_digit()) && text.parse::<u8>().is_ok()
}

fn is_uri(text: &str) -> bool {
    if text.is_empty() || text.bytes().any(|b| b < 0x20 || b == 0x7f) {
        return false;
    }
    let path = text.split('?').next().unwrap_or_default();
    let mut bytes = path.bytes();
    while let Some(byte) = bytes.next() {
        let hex = |byte: Option<u8>| byte.is_some_and(|byte| byte.is_ascii_hexdigit());
        if byte == b'%' && !(hex(bytes.next()) && hex(bytes.next())) {
            return false;
        }
    }
    let is_scheme = |scheme: &str| {
        scheme.starts_with(|c: char| c.is_ascii_alphabetic())
            && scheme.bytes().all(|b| b.is_ascii_alphanumeric() || matches!(b, b'+' | b'-' | b'.'))
    };
    match text.split_once(':') {
        _ if text.starts_with('/') => true,
        Some((scheme, rest)) if is_scheme(scheme) => match rest.strip_prefix("//") {
            Some(rest) => is_authority(rest.split(['/', '?', '#']).next().unwrap_or_default()),
            None => true,
        },
        _ => false,
    }
}

fn is_authority(text: &str) -> bool {
    let host = text.rsplit('@').next().unwrap_or_default();
    let port = match host.strip_prefix('[') {
        Some(rest) => match rest.split_once(']') {
            Some((address, port)) if address.split('%').next().is_some_and(|a| a.parse::<Ipv6Addr>().is_ok()) => port,
            _ => return false,
        },
        None if host.contains([' ', '<', '>', '"', '^', '\\', '`', '{', '}', '|']) => return false,
        None => host.find(':').map_or("", |at| &host[at..]),
    };
    port.is_empty() || port.strip_prefix(':').is_some_and(|port| port.bytes().all(|b| b.is_ascii_digit()))
}

fn is_hostname(text: &str) -> bool {
    let label = |label: &str| {
        !label.is_empty()
            && label.len() <= 63
            && !label.starts_with('-')
            && !label.ends_with('-')
            && label.chars().all(|c| c == '-' || c.is_alphanumeric())
    };
    let is_top = |top: &str| top.chars().count() >= 2 && top.chars().all(char::is_alphabetic);
    text.len() <= 255 && text.split('.').all(label) && text.rsplit_once('.').is_none_or(|(_, top)| is_top(top))
}

fn is_long_name(text: &str) -> bool {
    let c = |c: u8| c.is_ascii_lowercase() || c.is_ascii_digit();
    let label = |label: &str| {
        label.bytes().next().is_some_and(c)
            && label.bytes().last().is_some_and(c)
            && label.bytes().all(|b| b == b'-' || c(b))
    };
    text.len() <= 253 && text.split('.').all(label)
}

fn is_cidr(text: &str) -> bool {
    let Some((address, length)) = text.split_once('/') else { return false };
    let most = match address.parse::<IpAddr>() {
        Ok(IpAddr::V6(_)) => 128,
        Ok(IpAddr::V4(_)) => 32,
        Err(_) if address.split('.').count() == 4 && address.split('.').all(is_octet) => 32,
        Err(_) => return false,
    };
    length.len() <= 3 && length.bytes().all(|b| b.is_ascii_digit()) && length.parse::<u8>().is_ok_and(|l| l <= most)
}

fn is_mac(text: &str) -> bool {
    let groups = |separator: char, digits: usize, counts: [usize; 3]| {
        let parts: Vec<&str> = text.split(separator).collect();
        let hex = |part: &&str| part.len() == digits && part.bytes().all(|b| b.is_ascii_hexdigit());
        counts.contains(&parts.len()) && parts.iter().all(hex)
    };
    groups(':', 2, [6, 8, 20]) || groups('-', 2, [6, 8, 20]) || groups('.', 4, [3, 4, 10])
}

fn digits(text: &str) -> String {
    text.chars().filter(|c| !c.is_whitespace() && *c != '-').collect()
}

fn is_isbn10(text: &str) -> bool {
    let text = digits(text);
    let value = |(at, c): (usize, char)| match c {
        'X' if at == 9 => Some(10 * 10),
        c => c.to_digit(10).map(|digit| digit * (at as u32 + 1)),
    };
    let sum: Option<u32> = text.chars().take(11).enumerate().map(value).sum();
    text.len() == 10 && sum.is_some_and(|sum| sum % 11 == 0)
}

fn is_isbn13(text: &str) -> bool {
    let text = digits(text);
    let value = |(at, c): (usize, char)| c.to_digit(10).map(|digit| digit * if at % 2 == 0 { 1 } else { 3 });
    let sum: Option<u32> = text.chars().take(14).enumerate().map(value).sum();
    text.len() == 13 && sum.is_some_and(|sum| sum % 10 == 0)
}

fn is_credit_card(text: &str) -> bool {
    let number: String = text.chars().filter(char::is_ascii_digit).collect();
    let begins = |with: &[&str]| with.iter().any(|start| number.starts_with(start));
    let known = match number.len() {
        13 => begins(&["4"]),
        14 => begins(&["300", "301", "302", "303", "304", "305", "36", "38"]),
        15 => begins(&["34", "37", "2131", "1800"]),
        16 => begins(&["4", "51", "52", "53", "54", "55", "6011", "65", "35"]),
        _ => false,
    };
    let digits = number.chars().rev().filter_map(|c| c.to_digit(10)).enumerate();
    let value = |(at, digit): (usize, u32)| if at % 2 == 0 { digit } else { digit * 2 / 10 + digit * 2 % 10 };
    known && digits.map(value).sum::<u32>() % 10 == 0
}

fn is_date(text: &str) -> bool {
    text.len() == 10 && coracle_apimachinery::time::canonical(&format!("{text}T00:00:00Z")).is_ok()
}

/// Go's notation, or numbers with units spelled out: `3 days`.
fn is_duration(text: &str) -> bool {
    const UNITS: [&str; 9] = ["ns", "us", "µs", "ms", "s", "m", "h", "d", "w"];
    const WORDS: [&str; 10] = ["nano", "micro", "milli", "sec", "min", "hr", "hour", "day", "wk", "week"];
    let text = text.trim_start_matches(['-', '+']);
    if text == "0" {
        return true;
    }
    let mut rest = text;
    let mut found = false;
    while let Some(start) = rest.find(|c: char| c.is_ascii_digit()) {
        let number = &rest[start..];
        let unit = number.trim_start_matches(|c: char| c.is_ascii_digit() || c == '.').trim_start();
        let end = unit.find(|c: char| !c.is_alphabetic()).unwrap_or(unit.len());
        let name = unit[..end].to_lowercase();
        found |= UNITS.contains(&name.as_str()) || WORDS.iter().any(|word| name.starts_with(word));
        rest = &unit[end..];
    }
    found
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn formats_hold_what_their_names_say() {
        for (name, good, bad) in [
            ("date-time", "2014-12-15T19:30:20.000Z", "2014-13-15T19:30:20Z"),
            ("date", "2006-01-02", "2006-1-2"),
            ("duration", "1h30m", "soon"),
            ("duration", "22 ns", "22"),
            ("uri", "https://example.com:8080/a?b", "example.com"),
            ("uri", "/path", "http://[::1"),
            ("email", "a.b@example.com", "a.b"),
            ("hostname", "www.example.com", "-a.b"),
            ("ipv4", "10.0.0.1", "10.0.0.256"),
            ("ipv6", "fe80::1", "10.0.0.1"),
            ("cidr", "10.0.0.0/8", "10.0.0.0/33"),
            ("mac", "01:23:45:67:89:ab", "01:23"),
            ("uuid", "6BA7B810-9DAD-11D1-80B4-00C04FD430C8", "6ba7"),
            ("isbn", "978-0321751041", "978-0321751042"),
            ("isbn10", "0321751043", "0321751044"),
            ("creditcard", "4111-1111-1111-1111", "4111-1111-1111-1112"),
            ("byte", "YWJj", "YWJ"),
            ("k8s-short-name", "web-1", "Web"),
            ("k8s-long-name", "a.b-c", "a..b"),
        ] {
            let format = Format::parse(name).unwrap();
            assert!(format.matches(good) && !format.matches(bad), "{name}: {good}, {bad}");
        }
        assert!(Format::parse("int32").is_none() && Format::parse("password").unwrap().matches(""));
    }
}
