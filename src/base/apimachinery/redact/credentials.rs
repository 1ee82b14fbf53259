//! Finds what has the form of a credential, also in text that nobody has marked.

use std::ops::Range;

use super::end_of_run;

/// Bytes of a private key in PEM, with the prefixes that a log adds to its lines.
const MAX_PEM: usize = 32 << 10;
/// The ends of names whose value is hidden in `NAME=VALUE` and `"NAME":"VALUE"`, without case and separators.
const SECRET_NAMES: [&str; 10] = [
    "accesskey",
    "apikey",
    "credential",
    "passphrase",
    "passwd",
    "password",
    "privatekey",
    "secret",
    "secretkey",
    "token",
];

/// Where a text of any number of lines has keys, tokens and passwords. The ranges may overlap.
#[must_use]
pub fn credentials(text: &str) -> Vec<Range<usize>> {
    let mut secrets = in_urls(text);
    find_keys(text, &mut secrets);
    find_tokens(text, &mut secrets);
    find_named(text, &mut secrets);
    secrets
}

/// Where the URLs in a text have a user, a password or a query.
#[must_use]
pub fn in_urls(text: &str) -> Vec<Range<usize>> {
    let (mut found, mut url_end) = (Vec::new(), 0);
    for start in text.match_indices("://").map(|(position, _)| position + 3) {
        let rest = &text[start..];
        // Without this limit a long line of URLs would take quadratic time.
        let rest = &rest[..rest.floor_char_boundary(if start < url_end { 256 } else { rest.len() })];
        let url =
            &rest[..rest.find(|next: char| next.is_whitespace() || "\"\\`<>".contains(next)).unwrap_or(rest.len())];
        url_end = url_end.max(start + url.len());
        let authority = url.split('/').next().unwrap_or_default();
        found.extend(authority.rfind('@').map(|end| start..start + end));
        found.extend(url.find('?').map(|query| start + query + 1..start + url.len()));
    }
    found
}

fn is_base64(character: char) -> bool {
    character.is_ascii_alphanumeric() || "+/=".contains(character)
}

/// Private keys in PEM (RFC 7468), also those of which a limit has cut off either end.
fn find_keys(text: &str, secrets: &mut Vec<Range<usize>>) {
    let is_body = |next: char| is_base64(next) || next.is_ascii_whitespace() || next == '\\';
    let mut open = None;
    for (label, name) in text.match_indices("PRIVATE KEY-----") {
        let head = text[..label].trim_end_matches(|next: char| next.is_ascii_uppercase() || next == ' ');
        let (word, before, end) = (&text[head.len()..], head.trim_end_matches('-'), label + name.len());
        if word.starts_with("BEGIN") {
            secrets.push(end..end_of_run(text, end, &is_body));
            open = Some(end);
        } else if word.starts_with("END") {
            let start = match open.take().filter(|start| label.saturating_sub(*start) <= MAX_PEM) {
                Some(start) => start,
                None if label <= MAX_PEM => 0,
                None => before.trim_end_matches(is_body).len(),
            };
            secrets.push(start..before.len());
        }
    }
}

/// JWTs, PEM in base64, join and bootstrap tokens, AWS key IDs, and the values of `Authorization` headers.
fn find_tokens(text: &str, secrets: &mut Vec<Range<usize>>) {
    let is_word = |next: char| next.is_ascii_alphanumeric() || "._-".contains(next);
    let is_value = |next: char| !next.is_whitespace() && !"\"'\\`".contains(next);
    let mut position = 0;
    while position < text.len() {
        let start = end_of_run(text, position, &|next| !is_word(next));
        position = end_of_run(text, start, &is_word);
        let (word, rest) = (text[start..position].trim_end_matches('.'), &text[position..]);
        let is_plain = |part: &str| part.bytes().all(|byte| byte.is_ascii_lowercase() || byte.is_ascii_digit());
        let is_bootstrap =
            |(id, secret): (&str, &str)| id.len() == 6 && secret.len() == 16 && is_plain(id) && is_plain(secret);
        if word.contains("LS0tLS1CRUdJTi") {
            position = end_of_run(text, position, &is_base64);
        } else if word.contains("K10") && word.len() >= 67 && rest.starts_with("::") {
            position = end_of_run(text, position, &is_value);
        } else if matches!(word, "Bearer" | "bearer" | "Basic") && rest.starts_with(' ') {
            // Shorter words are prose, as in "bearer token".
            let end = end_of_run(text, position + 1, &is_value);
            secrets.extend((end - position > 12).then_some(position + 1..end));
            continue;
        } else if !(word.contains("eyJ") && word.contains('.')
            || word.len() == 20 && (word.starts_with("AKIA") || word.starts_with("ASIA"))
            || word.split_once('.').is_some_and(is_bootstrap))
        {
            continue;
        }
        secrets.push(start..position);
    }
}

/// The values in `password=VALUE` and `"password": "VALUE"`.
fn find_named(text: &str, secrets: &mut Vec<Range<usize>>) {
    let mut done = 0;
    for (position, separator) in text.match_indices(['=', ':']) {
        let head = text[..position].trim_end_matches(['"', '\\']);
        if position < done || (separator == ":" && head.len() == position) {
            continue;
        }
        let tail = &head[head.ceil_char_boundary(head.len().saturating_sub(16))..];
        let name = tail.to_ascii_lowercase().replace(['-', '_'], "");
        if !SECRET_NAMES.iter().any(|known| name.ends_with(known)) {
            continue;
        }
        let opening = end_of_run(text, position + 1, &|next| next == '\\' || (next == ' ' && separator == ":"));
        let quote = text[opening..].chars().next().filter(|next| "\"'".contains(*next));
        let start = opening + usize::from(quote.is_some());
        done = match quote {
            Some(quote) => end_of_run(text, start, &|next| next != quote && next != '\n'),
            None => end_of_run(text, start, &|next| !next.is_whitespace() && next != '"'),
        };
        secrets.push(start..start + text[start..done].trim_end_matches('\\').len());
    }
}
