//! The request target for `httpGet.path`. Upstream parses the field as a URL with Go's `net/url` and keeps path and query.

use coracle_apimachinery::percent;
use percent_encoding::percent_encode_byte;

/// What Go leaves alone when it escapes a path, beside letters and digits.
const UNESCAPED: &[u8] = b"-_.~$&+,/:;=@";
/// What a path may also contain and still be sent as it was written.
const TOLERATED: &[u8] = b"!'()*[]%";

/// Path and query, escaped.
pub(super) fn of(field: &str) -> String {
    // What is no URL is a path as a whole, question marks included.
    let target = parse(field).unwrap_or_else(|| escape(field.as_bytes(), is_unescaped));
    if target.starts_with('/') { target } else { format!("/{target}") }
}

fn parse(field: &str) -> Option<String> {
    let url = field.split('#').next().filter(|url| !url.bytes().any(|byte| byte.is_ascii_control()))?;
    let (path, query) = url.split_once('?').map_or((url, None), |(path, query)| (path, Some(query)));
    let path = without_authority(path);
    let decoded = percent::decode_bytes(path)?;
    let is_escaped = path.bytes().all(|byte| is_unescaped(byte) || TOLERATED.contains(&byte));
    let path = if is_escaped { path.to_owned() } else { escape(&decoded, is_unescaped) };
    // Go sends the query as it is. What a request line cannot hold is escaped here.
    let query = query.map(|query| escape(query.as_bytes(), |byte| byte.is_ascii_graphic() && !b"\"<>".contains(&byte)));
    Some(query.map_or_else(|| path.clone(), |query| format!("{path}?{query}")))
}

/// `http://host/path` and `//host/path` lose all before the path.
fn without_authority(url: &str) -> &str {
    let rest = url.strip_prefix("http:").or_else(|| url.strip_prefix("https:")).unwrap_or(url);
    match rest.strip_prefix("//").filter(|rest| !rest.starts_with('/')) {
        Some(authority) => authority.find('/').map_or("", |at| &authority[at..]),
        None => url,
    }
}

fn is_unescaped(byte: u8) -> bool {
    byte.is_ascii_alphanumeric() || UNESCAPED.contains(&byte)
}

fn escape(bytes: &[u8], keep: impl Fn(u8) -> bool) -> String {
    bytes.iter().fold(String::new(), |mut text, byte| {
        if keep(*byte) {
            text.push(char::from(*byte));
        } else {
            text.push_str(percent_encode_byte(*byte));
        }
        text
    })
}

#[cfg(test)]
mod tests {
    #[test]
    fn paths_are_escaped_as_go_escapes_them() {
        for (field, target) in [
            ("", "/"),
            ("healthz", "/healthz"),
            ("?a=1", "/?a=1"),
            ("/a b", "/a%20b"),
            ("/a%2Fb", "/a%2Fb"),
            ("/a%2F b", "/a/%20b"),
            ("/é?x=%zz&y={1}#part", "/%C3%A9?x=%zz&y={1}"),
            ("/a?q=b c", "/a?q=b%20c"),
            ("/100%?a", "/100%25%3Fa"),
            ("/a/../b", "/a/../b"),
            ("/a\n", "/a%0A"),
            ("http://other:1/ready?full", "/ready?full"),
            ("//healthz", "/"),
        ] {
            assert_eq!(super::of(field), target, "{field:?}");
        }
    }
}
