//! Percent-decoding as in Go's `net/url`, where a malformed escape is an error.

use std::borrow::Cow;

use percent_encoding::percent_decode_str;

/// Decodes `%XX`. `None` if a `%` is not followed by two hexadecimal digits.
pub fn decode_bytes(text: &str) -> Option<Cow<'_, [u8]>> {
    let starts_with_digits =
        |rest: &str| rest.as_bytes().get(..2).is_some_and(|pair| pair.iter().all(u8::is_ascii_hexdigit));
    text.split('%').skip(1).all(starts_with_digits).then(|| percent_decode_str(text).into())
}

/// As [`decode_bytes`], and also `None` if the result is not UTF-8.
pub fn decode(text: &str) -> Option<Cow<'_, str>> {
    match decode_bytes(text)? {
        Cow::Borrowed(_) => Some(Cow::Borrowed(text)),
        Cow::Owned(bytes) => String::from_utf8(bytes).ok().map(Cow::Owned),
    }
}

/// The keys and values of a query string, in order and still encoded. A key without `=` has the empty value.
pub fn query_pairs(query: &str) -> impl Iterator<Item = (&str, &str)> {
    query.split('&').filter(|pair| !pair.is_empty()).map(|pair| pair.split_once('=').unwrap_or((pair, "")))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn malformed_escapes_are_rejected() {
        assert_eq!(decode("a%2fb+%C3%BC%25").as_deref(), Some("a/b+ü%"));
        for text in ["%", "%2", "%zz", "%%20", "%+5"] {
            assert_eq!(decode_bytes(text), None, "{text}");
        }
        assert_eq!(decode("%ff"), None);
    }
}
