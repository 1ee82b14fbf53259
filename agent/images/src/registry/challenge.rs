//! What a registry wants to see before it answers: the `WWW-Authenticate` header (RFC 9110, the distribution project's
//! token specification).

use std::collections::BTreeMap;

use http::HeaderMap;
use http::header::WWW_AUTHENTICATE;

/// How to authorize a request.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Challenge {
    /// User name and password with every request.
    Basic,
    /// A token that another service hands out.
    Bearer {
        /// URL of that service.
        realm: String,
        service: Option<String>,
        scope: Option<String>,
    },
}

impl Challenge {
    /// The challenge of an answer that can be met; a token is better than a password.
    pub fn of(headers: &HeaderMap) -> Option<Self> {
        let values = headers.get_all(WWW_AUTHENTICATE);
        let mut basic = None;
        for (scheme, mut parameters) in
            values.iter().flat_map(|value| parse(&String::from_utf8_lossy(value.as_bytes())))
        {
            if scheme == "bearer"
                && let Some(realm) = parameters.remove("realm")
            {
                let mut optional = |name: &str| parameters.remove(name).filter(|value| !value.is_empty());
                return Some(Self::Bearer { realm, service: optional("service"), scope: optional("scope") });
            }
            if scheme == "basic" {
                basic = Some(Self::Basic);
            }
        }
        basic
    }
}

/// Schemes with their parameters, all names in lower case. More lenient than RFC 9110, because registries leave URLs and scopes
/// unquoted and commas out.
fn parse(mut rest: &str) -> Vec<(String, BTreeMap<String, String>)> {
    const SEPARATORS: [char; 3] = [' ', '\t', ','];
    let mut challenges: Vec<(String, BTreeMap<String, String>)> = Vec::new();
    loop {
        rest = rest.trim_start_matches(SEPARATORS);
        if rest.is_empty() {
            return challenges;
        }
        let (name, after) = rest.split_at(rest.find([' ', '\t', ',', '=']).unwrap_or(rest.len()));
        let Some(after) = after.trim_start().strip_prefix('=').map(str::trim_start) else {
            challenges.push((name.to_lowercase(), BTreeMap::new()));
            rest = after;
            continue;
        };
        let value;
        (value, rest) = after.strip_prefix('"').map(unquote).unwrap_or_else(|| {
            let (value, rest) = after.split_at(after.find(SEPARATORS).unwrap_or(after.len()));
            (value.to_owned(), rest)
        });
        if let Some((_, parameters)) = challenges.last_mut() {
            parameters.insert(name.to_lowercase(), value);
        }
    }
}

/// The text up to the closing quote, and what follows it.
fn unquote(text: &str) -> (String, &str) {
    let (mut value, mut letters) = (String::new(), text.chars());
    while let Some(letter) = letters.next().filter(|letter| *letter != '"') {
        value.extend(if letter == '\\' { letters.next() } else { Some(letter) });
    }
    (value, letters.as_str())
}

#[cfg(test)]
mod tests {
    use super::*;

    fn challenge(values: &[&str]) -> Option<Challenge> {
        let mut headers = HeaderMap::new();
        for value in values {
            headers.append(WWW_AUTHENTICATE, http::HeaderValue::from_bytes(value.as_bytes()).unwrap());
        }
        Challenge::of(&headers)
    }

    #[test]
    fn tokens_are_preferred_to_passwords() {
        let bearer =
            r#"Bearer realm="https://auth.docker.io/token",service="registry.docker.io",scope="repository:a/b:pull""#;
        let expected = Challenge::Bearer {
            realm: "https://auth.docker.io/token".to_owned(),
            service: Some("registry.docker.io".to_owned()),
            scope: Some("repository:a/b:pull".to_owned()),
        };
        assert_eq!(challenge(&[bearer]), Some(expected.clone()));
        for unusual in [
            "bearer REALM=https://auth.docker.io/token,service=registry.docker.io,scope=repository:a/b:pull",
            r#"Basic realm="a, b", Bearer realm = "https://auth.docker.io/token" error="\"ü\"" service="registry.docker.io", scope="repository:a/b:pull","#,
        ] {
            assert_eq!(challenge(&[unusual]), Some(expected.clone()), "{unusual}");
        }
        assert_eq!(challenge(&["Basic realm=\"x\"", bearer]), Some(expected));
        assert_eq!(challenge(&["Basic realm=\"Registry Realm\""]), Some(Challenge::Basic));
        for other in ["", "Negotiate", "Bearer x=1", "Digest realm=\"x\""] {
            assert_eq!(challenge(&[other]), None, "{other}");
        }
    }
}
