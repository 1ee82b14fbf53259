//! Query strings.

use coracle_apimachinery::percent;
use percent_encoding::percent_decode_str;

/// The pairs of a query string, decoded, in order.
#[derive(Debug, Clone, Default)]
pub struct Query {
    pairs: Vec<(String, String)>,
}

impl Query {
    /// Reads `a=1&b=2`; what is not well escaped stays as it is.
    pub fn parse(text: &str) -> Self {
        let pairs = percent::query_pairs(text).map(|(key, value)| (unescape(key), unescape(value)));
        Self { pairs: pairs.collect() }
    }

    /// The first value.
    pub fn get(&self, key: &str) -> Option<&str> {
        self.pairs.iter().find(|(name, _)| name == key).map(|(_, value)| value.as_str())
    }

    /// All values.
    pub fn all<'a>(&'a self, key: &'a str) -> impl Iterator<Item = &'a str> {
        self.pairs.iter().filter(move |(name, _)| name == key).map(|(_, value)| value.as_str())
    }

    /// `1` and `true` are yes.
    pub fn is_set(&self, key: &str) -> bool {
        matches!(self.get(key), Some("1" | "true" | "True" | "t" | "T" | "TRUE"))
    }
}

/// Decodes `%XX`, and `+` as a space.
pub(crate) fn unescape(text: &str) -> String {
    percent_decode_str(&text.replace('+', " ")).decode_utf8_lossy().into_owned()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn values_are_decoded_and_repeat() {
        let query = Query::parse("command=sh&command=-c&command=echo+%22a%26b%22&tty=1&bad=%zz");
        assert_eq!(query.all("command").collect::<Vec<_>>(), ["sh", "-c", "echo \"a&b\""]);
        assert!(query.is_set("tty"));
        assert_eq!(query.get("bad"), Some("%zz"));
    }
}
