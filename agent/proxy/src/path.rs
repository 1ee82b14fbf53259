//! The path of a request as rules see it, and as backends might read it instead.
//!
//! Rules match the decoded path without dot segments and repeated slashes. Backends get the path without dot segments, but with its
//! reserved escapes and slashes, on which applications and signatures depend.

use std::borrow::Cow;
use std::fmt::Write;

use percent_encoding::{AsciiSet, CONTROLS, utf8_percent_encode};

/// In bytes, without the query. Each reading of a path is matched against the rules.
pub(crate) const MAX_LENGTH: usize = 8 << 10;
/// What a URL cannot contain literally.
const UNSAFE: &AsciiSet =
    &CONTROLS.add(b' ').add(b'"').add(b'<').add(b'>').add(b'\\').add(b'^').add(b'`').add(b'{').add(b'|').add(b'}');

/// Whether every reading of the path is the same.
pub(crate) fn is_plain(path: &str) -> bool {
    let mut previous = 0;
    let is_special = |byte: u8| match (std::mem::replace(&mut previous, byte), byte) {
        (_, b'%' | b';' | b'\\') | (b'/', b'/' | b'.') => true,
        (_, byte) => !byte.is_ascii(),
    };
    path.starts_with('/') && !path.bytes().any(is_special)
}

/// The path for the backend (RFC 3986, 6.2.2). `None` if it is malformed, or hides a `..` that only some backends would follow.
pub(crate) fn normalize(path: &str) -> Option<String> {
    if !path.starts_with('/') || coracle_apimachinery::percent::decode_bytes(path)?.contains(&0) {
        return None;
    }
    let unreserved = unescape(path, |byte| byte.is_ascii_alphanumeric() || b"-._~".contains(&byte));
    let normalized = remove_dots(&String::from_utf8(unreserved).ok()?);
    (!has_parent_segment(&normalized)).then_some(normalized)
}

/// Whether a `..` has no segment to remove.
pub(crate) fn leaves_root(path: &str) -> bool {
    let step = |depth: usize, segment: &[u8]| match segment {
        b"" | b"." => Some(depth),
        b".." => depth.checked_sub(1),
        _ => Some(depth + 1),
    };
    !is_plain(path) && unescape(path, |_| true).split(|byte| *byte == b'/').try_fold(0, step).is_none()
}

/// Whether any reading has a segment `..`.
pub(crate) fn has_parent_segment(path: &str) -> bool {
    let decoded = unescape(path, |_| true);
    decoded.split(|byte| b"/\\".contains(byte)).any(|segment| segment == b".." || segment.starts_with(b"..;"))
}

/// What rules match. `/`, `%`, `?`, `#`, control characters and invalid UTF-8 stay escaped, so that [`encode`] is its inverse.
pub(crate) fn decode(path: &str) -> Cow<'_, str> {
    if is_plain(path) { Cow::Borrowed(path) } else { Cow::Owned(merge_slashes(&decode_escapes(path))) }
}

/// Makes a decoded path, or a URL that contains one, fit for a request line or `Location`.
pub(crate) fn encode(text: &str) -> Cow<'_, str> {
    utf8_percent_encode(text, UNSAFE).into()
}

/// The other paths that backends may take a normalized one for: with `%2F` or a backslash as separator, without `;parameters`, and
/// with its repeated slashes.
pub(crate) fn readings(path: &str) -> Vec<String> {
    let without_parameters = |path: &str| {
        path.split('/').map(|segment| segment.split(';').next().unwrap_or(segment)).collect::<Vec<_>>().join("/")
    };
    let mut all = vec![decode_escapes(path)];
    let changes: [&dyn Fn(&str) -> String; 6] = [
        &without_parameters,
        &|path| path.replace("%2F", "/"),
        &|path| path.replace('\\', "/"),
        &without_parameters,
        &remove_dots,
        &merge_slashes,
    ];
    for change in changes {
        for index in 0..all.len() {
            let changed = change(&all[index]);
            if !all.contains(&changed) {
                all.push(changed);
            }
        }
    }
    all
}

fn decode_escapes(path: &str) -> String {
    let bytes = unescape(path, |byte| !byte.is_ascii_control() && !b"/%?#".contains(&byte));
    let mut text = String::with_capacity(bytes.len());
    for chunk in bytes.utf8_chunks() {
        text.push_str(chunk.valid());
        for byte in chunk.invalid() {
            let _ = write!(text, "%{byte:02X}");
        }
    }
    if text.contains("%2f") { text.replace("%2f", "%2F") } else { text }
}

fn unescape(path: &str, wanted: impl Fn(u8) -> bool) -> Vec<u8> {
    let digit = |byte: u8| char::from(byte).to_digit(16).and_then(|digit| u8::try_from(digit).ok());
    let (mut rest, mut result) = (path.as_bytes(), Vec::with_capacity(path.len()));
    while let [first, after @ ..] = rest {
        let escaped = match rest {
            [b'%', high, low, ..] => digit(*high).zip(digit(*low)).map(|(high, low)| (high << 4) | low),
            _ => None,
        };
        let escaped = escaped.filter(|byte| wanted(*byte));
        result.push(escaped.unwrap_or(*first));
        rest = if escaped.is_some() { &after[2..] } else { after };
    }
    result
}

/// RFC 3986, 5.2.4, except that `..` skips empty segments, as in Traefik and nginx.
fn remove_dots(path: &str) -> String {
    let mut kept = Vec::new();
    for segment in path.split('/').skip(1) {
        match segment {
            "." => {}
            ".." => while kept.pop() == Some("") {},
            _ => kept.push(segment),
        }
    }
    if path.ends_with("/.") || path.ends_with("/..") {
        kept.push("");
    }
    format!("/{}", kept.join("/"))
}

/// With escapes in upper case (RFC 3986, 6.2.2.1) and without repeated slashes.
pub(crate) fn canonical(path: &str) -> String {
    let mut text = merge_slashes(path);
    for at in 0..text.len() {
        if text.as_bytes()[at] == b'%'
            && let Some(digits) = text.get_mut(at + 1..at + 3)
        {
            digits.make_ascii_uppercase();
        }
    }
    text
}

fn merge_slashes(path: &str) -> String {
    let mut previous = ' ';
    path.chars().filter(|&letter| std::mem::replace(&mut previous, letter) != '/' || letter != '/').collect()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::tests::mutation::variations;

    #[test]
    fn backends_get_no_dot_segments_and_rules_no_escapes() {
        for (path, forwarded, matched) in [
            ("/a/../b", "/b", "/b"),
            ("/a//../b", "/b", "/b"),
            ("/../../b/.", "/b/", "/b/"),
            ("/a/%2e%2E/%61dmin", "/admin", "/admin"),
            ("//a///b", "//a///b", "/a/b"),
            ("/group%2fproject%3F%252F", "/group%2fproject%3F%252F", "/group%2Fproject%3F%252F"),
            ("/caf%C3%A9%20%40%ff%0a", "/caf%C3%A9%20%40%ff%0a", "/café @%FF%0a"),
            ("/.well-known/a..b/...", "/.well-known/a..b/...", "/.well-known/a..b/..."),
        ] {
            assert!(!is_plain(path), "{path}");
            assert_eq!(normalize(path).as_deref(), Some(forwarded));
            assert_eq!(decode(forwarded), matched);
            assert_eq!(decode(&encode(matched)), matched);
        }
    }

    #[test]
    fn malformed_paths_and_hidden_parents_are_refused() {
        for path in
            ["*", "/%", "/%zz", "/%%32e", "/a%00", "/a/..%2fb", "/a%2F%2e./b", "/a/..;x/b", "/a\\..\\b", "/..%5cb"]
        {
            assert!(!is_plain(path), "{path}");
            assert_eq!(normalize(path), None, "{path}");
        }
    }

    #[test]
    fn readings_cover_separators_and_parameters() {
        for path in
            ["/admin%2fx", "/admin%5Cx", "/admin;a/x", "/;a/admin/x", "/.%2Fadmin/x", "/admin;a%2Fb/x", "/.;/admin/x"]
        {
            assert!(readings(path).iter().any(|reading| reading == "/admin/x"), "{path}");
        }
    }

    #[test]
    fn normalizing_twice_changes_nothing() {
        let parts = ["/", ".", "%2e", "%2f", "%25", "%", "2", "e", ";", "\\", "é"];
        for number in 0..parts.len().pow(4) {
            let part = |position: u32| parts[number / parts.len().pow(position) % parts.len()];
            let path = format!("/{}", (0..4).map(part).collect::<String>());
            if let Some(once) = normalize(&path) {
                assert_eq!(normalize(&once).as_ref(), Some(&once), "{path}");
                assert!(!is_plain(&path) || readings(&once) == [path.clone()], "{path}");
            }
        }
    }

    /// The segments for a backend that decodes everything. A lenient one also splits at backslashes and drops parameters and dots.
    fn segments(path: &str, is_lenient: bool) -> Vec<Vec<u8>> {
        let decoded: Vec<u8> = percent_encoding::percent_decode_str(path).collect();
        let all = decoded.split(|byte| *byte == b'/' || (is_lenient && *byte == b'\\'));
        let names = all.map(|segment| -> Vec<u8> {
            segment.iter().copied().take_while(|byte| !is_lenient || *byte != b';').collect()
        });
        names.filter(|name| !(name.is_empty() || (is_lenient && name.as_slice() == b"."))).collect()
    }

    #[test]
    fn a_mutated_path_is_refused_or_has_no_unchecked_reading() {
        let inputs = ["admin/x", "a/../b/./c//d", "a%2Fb;c=d/%2e%2E/e", "caf%C3%A9%ff\\%252f"].map(str::as_bytes);
        let words = ["/", ".", "..", "/../", "%2e", "%2f", "%5C", "%3b", "%25", "%00", "%0a", ";", "\\", "é"];
        let mut accepted = 0;
        for data in variations(&inputs, &words, 48) {
            let mut path = format!("/{}", String::from_utf8_lossy(&data));
            path.retain(|letter| !letter.is_control() && !"?#".contains(letter));
            let normalized = normalize(&path);
            assert!(!is_plain(&path) || normalized.as_ref() == Some(&path), "{path}");
            let Some(normalized) = normalized else { continue };
            accepted += 1;
            assert_eq!(normalize(&normalized).as_ref(), Some(&normalized), "{path}");
            let (matched, all, lenient) = (decode(&normalized), readings(&normalized), segments(&normalized, true));
            assert!(matched.starts_with('/') && !matched.contains("//"), "{path}");
            assert_eq!(decode(&encode(&matched)), matched, "{path}");
            assert!(lenient.iter().all(|name| name.as_slice() != b".."), "{path}");
            assert!(all.iter().any(|reading| segments(reading, false) == lenient), "{path}");
        }
        assert!(accepted > 100, "{accepted}");
    }
}
