//! The query of a URL: decoded pairs, and Go's reading of booleans and numbers.

use coracle_apimachinery::client::query_escape;
use coracle_apimachinery::percent;
use coracle_apimachinery::status::Status;
use std::borrow::Cow;

/// Decoded `key=value` pairs in their order.
#[derive(Clone, Debug, Default)]
pub struct Query<'a>(Vec<(Cow<'a, str>, Cow<'a, str>)>);

impl<'a> Query<'a> {
    /// Parses what follows the `?`. Pairs that do not decode are left out, as Go does.
    pub fn parse(query: Option<&'a str>) -> Query<'a> {
        let pairs = percent::query_pairs(query.unwrap_or_default());
        Query(pairs.filter_map(|(key, value)| Some((decode(key, true)?, decode(value, true)?))).collect())
    }

    /// The first value of a key.
    pub fn get(&self, key: &str) -> Option<&str> {
        self.0.iter().find(|(k, _)| k == key).map(|(_, v)| v.as_ref())
    }

    /// All values of a key.
    pub fn all<'q>(&'q self, key: &'q str) -> impl Iterator<Item = &'q str> {
        self.0.iter().filter(move |(k, _)| k == key).map(|(_, v)| v.as_ref())
    }

    /// All pairs.
    pub fn pairs(&self) -> impl Iterator<Item = (&str, &str)> {
        self.0.iter().map(|(k, v)| (k.as_ref(), v.as_ref()))
    }

    /// The pairs as a URL has them, with the `?`; empty without any.
    pub fn to_text(&self) -> String {
        let pairs: Vec<String> =
            self.pairs().map(|(key, value)| format!("{}={}", query_escape(key), query_escape(value))).collect();
        if pairs.is_empty() { String::new() } else { format!("?{}", pairs.join("&")) }
    }

    /// Absent, `0` and `false` are false, everything else is true (also the empty value).
    pub fn bool(&self, key: &str) -> bool {
        self.optional_bool(key).unwrap_or(false)
    }

    /// As [`Query::bool`], telling absent from false.
    pub fn optional_bool(&self, key: &str) -> Option<bool> {
        self.get(key).map(|value| value != "0" && !value.eq_ignore_ascii_case("false"))
    }

    /// A whole number.
    ///
    /// # Errors
    /// 400 with Go's text when it is none.
    pub fn int(&self, key: &str) -> Result<Option<i64>, Status> {
        let Some(value) = self.get(key) else { return Ok(None) };
        match value.parse::<i64>() {
            Ok(number) => Ok(Some(number)),
            Err(error) => {
                let why = match error.kind() {
                    std::num::IntErrorKind::PosOverflow | std::num::IntErrorKind::NegOverflow => "value out of range",
                    _ => "invalid syntax",
                };
                let quoted = coracle_apimachinery::field::quote(value);
                Err(Status::bad_request(format!("strconv.ParseInt: parsing {quoted}: {why}")))
            }
        }
    }
}

/// Percent-decodes; none when an escape is broken or the result is not UTF-8. `plus` reads `+` as a blank.
pub fn decode(text: &str, plus: bool) -> Option<Cow<'_, str>> {
    if plus && text.contains('+') {
        return percent::decode(&text.replace('+', " ")).map(|decoded| Cow::Owned(decoded.into_owned()));
    }
    percent::decode(text)
}

/// Percent-encodes each segment of a path.
pub fn encode_path(path: &str) -> String {
    path.split('/').map(query_escape).collect::<Vec<_>>().join("/")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn decoding() {
        let query = Query::parse(Some("a=b%3Dc&watch&x=1+2&bad=%zz&limit=q&f=False"));
        assert_eq!(query.get("a"), Some("b=c"));
        assert!(query.bool("watch"));
        assert!(!query.bool("f"));
        assert_eq!(query.get("x"), Some("1 2"));
        assert_eq!(query.get("bad"), None);
        assert_eq!(query.int("limit").unwrap_err().message(), r#"strconv.ParseInt: parsing "q": invalid syntax"#);
        assert_eq!(query_escape("a b/ü"), "a%20b%2F%C3%BC");
        assert_eq!(encode_path("/a b/c"), "/a%20b/c");
        assert_eq!(query.to_text(), "?a=b%3Dc&watch=&x=1%202&limit=q&f=False");
    }
}
